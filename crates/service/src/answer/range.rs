//! Assembles a range response from pre-encoded events.
//!
//! The bytes of a put event are already a valid `RangeResponse.kvs` field, so no `mvccpb` message is built. The body is
//! the header, the concatenated events and the trailing fields. The total length is known before the first byte is
//! sent.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;
use tailwater_api::{etcdserverpb as pb, grpc, wire};
use tailwater_fanout::{ListPermit, RangeAnswer};
use tailwater_model::Event;
use tailwater_rpc::status::Fault;

use crate::answer::check_len;

mod kvs;

use kvs::Kvs;

/// Small events are batched into chunks of about this size, so that one write carries many events.
pub(crate) const CHUNK_BYTES: usize = 48 * 1024;
/// Events of at least this size are sent by reference instead of being copied.
const SHARED_BYTES_MIN: usize = 16 * 1024;
/// Field numbers of `RangeResponse`.
const FIELD_HEADER: u32 = 1;
const FIELD_KVS: u32 = 2;
const FIELD_MORE: u32 = 3;
const FIELD_COUNT: u32 = 4;
/// The field number of `RangeStreamResponse`'s only field.
const FIELD_RANGE_RESPONSE: u32 = 1;

/// A `RangeResponse` that is not encoded yet.
pub(crate) struct RangeMessage {
    /// The response header. In a `KV.RangeStream` call, only the last message has one.
    header: Option<pb::ResponseHeader>,
    kvs: Kvs,
    more: bool,
    count: i64,
    permit: Option<Arc<ListPermit>>,
}

impl RangeMessage {
    pub(crate) fn new(header: pb::ResponseHeader, answer: RangeAnswer, keys_only: bool) -> Self {
        Self {
            header: Some(header),
            kvs: Kvs::new(answer.events, keys_only),
            more: answer.more,
            count: answer.count,
            permit: Some(answer.permit),
        }
    }

    /// Creates a message of a `KV.RangeStream` call. The last one has an `end`: the header, `more` and `count`.
    pub(crate) fn streamed(
        events: Vec<Arc<Event>>,
        keys_only: bool,
        end: Option<(pb::ResponseHeader, bool, i64)>,
    ) -> Self {
        let (header, more, count) = end.map_or((None, false, 0), |(header, more, count)| (Some(header), more, count));
        Self { header, kvs: Kvs::new(events, keys_only), more, count, permit: None }
    }

    /// The encoded size of the message, in bytes.
    pub(crate) fn encoded_len(&self) -> usize {
        let kvs: usize = self.kvs.iter().map(Bytes::len).sum();
        let header = self.header.as_ref();
        header.map_or(0, |header| wire::bytes_field_len(FIELD_HEADER, header.encoded_len()))
            + kvs
            + wire::uint_field_len(FIELD_MORE, u64::from(self.more))
            + wire::int_field_len(FIELD_COUNT, self.count)
    }

    /// Converts the message into response chunks.
    ///
    /// # Errors
    /// Fails if the message exceeds gRPC's size limit.
    pub(crate) fn into_chunks(self) -> Result<RangeChunks, Fault> {
        self.framed(false)
    }

    /// Like `into_chunks`, but wraps the message in a `RangeStreamResponse`.
    ///
    /// # Errors
    /// See [`RangeMessage::into_chunks`].
    pub(crate) fn into_wrapped_chunks(self) -> Result<RangeChunks, Fault> {
        self.framed(true)
    }

    fn framed(self, is_wrapped: bool) -> Result<RangeChunks, Fault> {
        let inner = self.encoded_len();
        let len = if is_wrapped { wire::bytes_field_len(FIELD_RANGE_RESPONSE, inner) } else { inner };
        check_len(len)?;
        Ok(self.chunks(len, if is_wrapped { Lead::Wrapped(inner) } else { Lead::Framed }))
    }

    /// Converts the message into chunks that start with `lead` instead of a gRPC prefix.
    pub(crate) fn into_chunks_behind(self, lead: BytesMut) -> RangeChunks {
        let len = self.encoded_len();
        self.chunks(len, Lead::Bytes(lead))
    }

    fn chunks(self, len: usize, lead: Lead) -> RangeChunks {
        // A fully buffered list, which has a permit, is encoded in chunks. A streamed list's messages are small, so
        // each is encoded whole; otherwise a partly sent message would keep its key versions in memory.
        let piece_bytes = if self.permit.is_some() { CHUNK_BYTES } else { usize::MAX };
        RangeChunks { message: self, len, lead, piece_bytes, state: ChunkState::Head }
    }

    fn write_head(&self, out: &mut BytesMut) {
        if let Some(header) = &self.header {
            wire::put_bytes_header(out, FIELD_HEADER, header.encoded_len());
            // Encode the header by hand, because prost would write these large numbers one byte at a time.
            let pb::ResponseHeader { cluster_id, member_id, revision, raft_term } = *header;
            for (field, number) in (1..).zip([cluster_id, member_id, revision.cast_unsigned(), raft_term]) {
                wire::put_uint_field(out, field, number);
            }
        }
    }

    fn write_end(&self, out: &mut BytesMut) {
        wire::put_uint_field(out, FIELD_MORE, u64::from(self.more));
        wire::put_int_field(out, FIELD_COUNT, self.count);
    }
}

/// A range response that is being sent to a client. Chunks are built when the transport asks for them, and events are
/// released once they are sent.
pub struct RangeChunks {
    message: RangeMessage,
    len: usize,
    lead: Lead,
    /// Target size of a chunk of copied events.
    piece_bytes: usize,
    state: ChunkState,
}

/// The bytes that precede a `RangeResponse`.
enum Lead {
    /// The gRPC message prefix.
    Framed,
    /// The gRPC prefix, followed by the tag and length of a `RangeStreamResponse` field of this size.
    Wrapped(usize),
    /// Bytes provided by the caller.
    Bytes(BytesMut),
}

#[derive(PartialEq, Eq)]
enum ChunkState {
    Head,
    Events,
    Ended,
}

impl RangeChunks {
    pub(crate) fn list_bytes(&self) -> usize {
        self.message.permit.as_ref().map_or(0, |permit| permit.bytes())
    }

    /// Returns the encoded fields that precede the keys. Only meaningful for the first list of a response.
    pub(crate) fn start(&self) -> Bytes {
        let mut out = BytesMut::new();
        match &self.lead {
            Lead::Bytes(lead) => out.put_slice(lead.get(grpc::PREFIX_BYTES..).unwrap_or_default()),
            Lead::Framed | Lead::Wrapped(_) => self.message.write_head(&mut out),
        }
        out.freeze()
    }

    /// Returns the next chunk of the framed message.
    pub(crate) fn next_chunk(&mut self) -> Option<Bytes> {
        if self.state == ChunkState::Ended {
            return None;
        }
        if self.state == ChunkState::Events
            && let Some(part) = self.message.kvs.first().filter(|part| part.len() >= SHARED_BYTES_MIN).cloned()
        {
            self.message.kvs.advance();
            return Some(part);
        }
        let mut out = BytesMut::with_capacity(self.capacity());
        if self.state == ChunkState::Head {
            match &self.lead {
                Lead::Framed => grpc::put_prefix(&mut out, self.len),
                Lead::Wrapped(inner) => {
                    grpc::put_prefix(&mut out, self.len);
                    wire::put_bytes_header(&mut out, FIELD_RANGE_RESPONSE, *inner);
                }
                Lead::Bytes(lead) => out.put_slice(lead),
            }
            self.message.write_head(&mut out);
            self.state = ChunkState::Events;
        }
        while let Some(part) = self.message.kvs.first() {
            if out.len() >= self.piece_bytes || part.len() >= SHARED_BYTES_MIN {
                return Some(out.freeze());
            }
            out.put_slice(part);
            self.message.kvs.advance();
        }
        self.message.write_end(&mut out);
        self.state = ChunkState::Ended;
        // `out` is empty if the last event was sent by reference and both `more` and `count` are omitted.
        (!out.is_empty()).then(|| out.freeze())
    }

    /// Returns an upper bound on the size of the next copied chunk, so that its buffer is only allocated once.
    fn capacity(&self) -> usize {
        let mut sum = 128;
        for part in self.message.kvs.iter() {
            if sum >= self.piece_bytes || part.len() >= SHARED_BYTES_MIN {
                break;
            }
            sum += part.len();
        }
        sum
    }
}

#[cfg(test)]
mod tests;
