//! Ensures that the term in an endpoint's response headers never decreases.
//!
//! Cells have different terms, and replicas learn of an election at different times. Patroni drops any response whose
//! term is lower than the highest it has seen. So a node that routes calls raises the term in each header to the
//! highest term it has forwarded.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use axum::body::Body;
use bytes::{Buf as _, Bytes};
use http::Response;
use http_body::{Body as _, Frame};
use prost::Message as _;
use tailwater_api::etcdserverpb::ResponseHeader;
use tailwater_api::{grpc, wire};

use crate::methods::{HeaderAt, Method};

/// The protobuf tag of field 1 when that field is a message.
const FIRST_FIELD: u8 = 0x0a;
/// A header holds just four numbers. Anything longer than this is passed on unchanged.
const HEADER_BYTES_MAX: usize = 127;
const VARINT_BYTES_MAX: usize = 10;

/// The highest term that an endpoint has reported. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct HighestTerm(Arc<AtomicU64>);

impl HighestTerm {
    /// Records a term, and returns the highest so far.
    pub fn raise(&self, term: u64) -> u64 {
        // All threads share this value, so only write it when it increases.
        let highest = self.0.load(Ordering::Relaxed);
        if term > highest { self.0.fetch_max(term, Ordering::Relaxed).max(term) } else { highest }
    }

    /// Raises the term in each message of a response.
    pub fn apply(&self, method: Method, response: Response<Body>) -> Response<Body> {
        let is_nested = match method.header_at() {
            _ if response.body().is_end_stream() => return response,
            HeaderAt::Nowhere => return response,
            HeaderAt::First => false,
            HeaderAt::Nested => true,
        };
        let editor = Editor { highest: self.clone(), is_nested, unread: Bytes::new(), rest: 0 };
        response.map(|body| Body::new(Raised { body, editor }))
    }
}

struct Raised {
    body: Body,
    editor: Editor,
}

impl http_body::Body for Raised {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        loop {
            if let Some(piece) = self.editor.next() {
                return Poll::Ready(Some(Ok(Frame::data(piece))));
            }
            match ready!(Pin::new(&mut self.body).poll_frame(cx)).map(|frame| frame.map(Frame::into_data)) {
                Some(Ok(Ok(data))) => self.editor.push(data),
                Some(Ok(Err(trailers))) => return Poll::Ready(Some(Ok(trailers))),
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => return Poll::Ready(None),
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.editor.unread.is_empty() && self.body.is_end_stream()
    }
}

/// Edits framed messages that arrive in chunks of any size. Only the headers that it changes are copied.
struct Editor {
    highest: HighestTerm,
    is_nested: bool,
    unread: Bytes,
    /// The number of bytes left before the next message.
    rest: usize,
}

/// The result of inspecting the start of a message.
enum Start {
    Incomplete,
    /// The message is unchanged. It has this many bytes, including its prefix.
    Kept(usize),
    /// `new` replaces the first `old` bytes of the message, which has `len` bytes.
    Changed {
        new: Bytes,
        old: usize,
        len: usize,
    },
}

impl Editor {
    /// Adds more input. Call this only after [`Editor::next`] has returned `None`.
    fn push(&mut self, data: Bytes) {
        self.unread = if self.unread.is_empty() { data } else { [&self.unread[..], &data].concat().into() };
    }

    fn next(&mut self) -> Option<Bytes> {
        while self.rest < self.unread.len() {
            match self.start(&self.unread[self.rest..]) {
                Start::Kept(len) => self.rest += len,
                _ if self.rest > 0 => return Some(self.unread.split_to(std::mem::take(&mut self.rest))),
                Start::Incomplete => {
                    // Copy the remainder, because the sender may wait for its chunk to be dropped before producing the
                    // next one.
                    self.unread = Bytes::copy_from_slice(&self.unread);
                    return None;
                }
                Start::Changed { new, old, len } => {
                    self.unread.advance(old);
                    self.rest = len - old;
                    return Some(new);
                }
            }
        }
        self.rest -= self.unread.len();
        Some(std::mem::take(&mut self.unread)).filter(|piece| !piece.is_empty())
    }

    fn start(&self, bytes: &[u8]) -> Start {
        let Some((&[_, len @ ..], message)) = bytes.split_first_chunk::<{ grpc::PREFIX_BYTES }>() else {
            return Start::Incomplete;
        };
        let len = u32::from_be_bytes(len) as usize;
        let kept = Start::Kept(grpc::PREFIX_BYTES + len);
        let Lengths { outer_len, header_len, end } =
            match find_header(&message[..len.min(message.len())], self.is_nested) {
                Ok(lengths) => lengths,
                Err(NoHeader::Yet) if message.len() < len => return Start::Incomplete,
                Err(_) => return kept,
            };
        let Ok(header) = ResponseHeader::decode(&message[end - header_len..end]) else { return kept };
        let raft_term = self.highest.raise(header.raft_term);
        // A header with no term is only meant to carry a revision, so leave it unchanged.
        if header.raft_term == 0 || header.raft_term == raft_term {
            return kept;
        }
        let header = ResponseHeader { raft_term, ..header }.encode_to_vec();
        let mut fields = Vec::new();
        if self.is_nested {
            wire::put_bytes_header(&mut fields, 1, outer_len.saturating_sub(header_len).saturating_add(header.len()));
        }
        wire::put_bytes_field(&mut fields, 1, &header);
        let mut new = Vec::with_capacity(grpc::PREFIX_BYTES + fields.len());
        grpc::put_prefix(&mut new, len - end + fields.len());
        new.extend(fields);
        Start::Changed { new: new.into(), old: grpc::PREFIX_BYTES + end, len: grpc::PREFIX_BYTES + len }
    }
}

struct Lengths {
    /// The length of the field that encloses a nested header.
    outer_len: usize,
    header_len: usize,
    /// The offset in the message at which the header ends.
    end: usize,
}

enum NoHeader {
    /// More bytes are needed.
    Yet,
    AtAll,
}

fn find_header(message: &[u8], is_nested: bool) -> Result<Lengths, NoHeader> {
    let mut rest = message;
    let outer_len = if is_nested { enter_first_field(&mut rest)? } else { 0 };
    match enter_first_field(&mut rest)? {
        header_len if header_len > HEADER_BYTES_MAX => Err(NoHeader::AtAll),
        header_len if header_len > rest.len() => Err(NoHeader::Yet),
        header_len => Ok(Lengths { outer_len, header_len, end: message.len() - rest.len() + header_len }),
    }
}

/// Skips field 1's tag and length, and returns the length.
fn enter_first_field(rest: &mut &[u8]) -> Result<usize, NoHeader> {
    if *rest.split_off_first().ok_or(NoHeader::Yet)? != FIRST_FIELD {
        return Err(NoHeader::AtAll);
    }
    let failure = if rest.len() < VARINT_BYTES_MAX { NoHeader::Yet } else { NoHeader::AtAll };
    prost::decode_length_delimiter(rest).map_err(|_| failure)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tailwater_api::etcdserverpb::{RangeResponse, RangeStreamResponse};
    use tailwater_api::mvccpb::KeyValue;

    use super::*;
    use crate::call::with_prefix;

    fn message(term: Option<u64>, value_bytes: usize, is_nested: bool) -> Bytes {
        let header = term.map(|raft_term| ResponseHeader { cluster_id: 7, member_id: 8, revision: 9, raft_term });
        let kv = KeyValue { value: vec![FIRST_FIELD; value_bytes].into(), ..KeyValue::default() };
        let list = RangeResponse { header, kvs: vec![kv; value_bytes.min(1)], ..RangeResponse::default() };
        if is_nested {
            return with_prefix(&RangeStreamResponse { range_response: Some(list) }.encode_to_vec());
        }
        with_prefix(&list.encode_to_vec())
    }

    fn edit(bytes: &[u8], piece_bytes: usize, is_nested: bool) -> Vec<u8> {
        let mut editor = Editor { highest: HighestTerm::default(), is_nested, unread: Bytes::new(), rest: 0 };
        let mut out = Vec::new();
        for piece in bytes.chunks(piece_bytes) {
            editor.push(Bytes::copy_from_slice(piece));
            out.extend(std::iter::from_fn(|| editor.next()).flatten());
        }
        out
    }

    proptest! {
        #[test]
        fn only_terms_change_and_none_falls(
            messages in prop::collection::vec((prop::option::of(0..20_000_u64), 0..150_usize), 0..8),
            piece_bytes in 1..400_usize,
            is_nested: bool,
        ) {
            let (mut sent, mut expected, mut highest) = (Vec::new(), Vec::new(), 0);
            for (term, value_bytes) in messages {
                highest = highest.max(term.unwrap_or(0));
                sent.extend(message(term, value_bytes, is_nested));
                expected.extend(message(term.map(|term| if term == 0 { 0 } else { highest }), value_bytes, is_nested));
            }
            prop_assert_eq!(edit(&sent, piece_bytes, is_nested), expected);
        }

        #[test]
        fn other_bytes_cause_no_panic(message in prop::collection::vec(prop_oneof![Just(FIRST_FIELD), 0..6_u8, any::<u8>()], 0..40), is_nested: bool) {
            let sent = with_prefix(&message);
            prop_assert_eq!(edit(&sent, 3, is_nested), sent);
        }
    }
}
