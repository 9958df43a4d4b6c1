//! gRPC framing, for reading requests and writing responses without a codec.
//!
//! A message is a five-byte prefix (a compression flag and a big-endian length) followed by the payload. It may be
//! split across HTTP/2 data frames at any point. A call ends with trailers. [`FrameDecoder`] finds the message
//! boundaries, [`RequestStream`] and [`collect_unary`] apply it to a body, and [`trailers`] builds the trailers.

mod encoded;

pub use encoded::Encoded;

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http::{HeaderMap, HeaderValue};
use http_body::Body;
use http_body_util::BodyExt as _;

/// Size of the prefix before each message: a compression flag and the big-endian length.
pub const PREFIX_BYTES: usize = 5;
/// Metadata that selects the member for Status, HashKV and Defragment. Its value is the member ID in hex.
pub const MEMBER: &str = "tailwater-member";
/// Metadata that makes MemberList return the members' own client URLs, even if none has any. Its value doesn't matter.
pub const OWN_URLS: &str = "tailwater-own-urls";
/// Metadata that makes Snapshot return something other than the cluster's current state: `stale`, `memory` or
/// `detached`.
pub const SNAPSHOT: &str = "tailwater-snapshot";
/// Metadata that marks the writes of a restore. If root sends it, they pass the quotas of prefixes.
pub const RESTORING: &str = "tailwater-restoring";

/// Appends the prefix of an uncompressed message of `len` bytes.
///
/// # Panics
/// If `len` doesn't fit in 32 bits, which is gRPC's limit.
pub fn put_prefix(out: &mut impl BufMut, len: usize) {
    out.put_u8(0);
    out.put_u32(u32::try_from(len).expect("a gRPC message has at most 4 GiB"));
}

/// Reads the message length from a prefix.
///
/// # Errors
/// Fails with `Compressed` if the compression flag is 1, and with `Flag` if it is neither 0 nor 1.
pub fn message_len(prefix: [u8; PREFIX_BYTES]) -> Result<usize, FrameError> {
    let [flag, len @ ..] = prefix;
    match flag {
        0 => Ok(u32::from_be_bytes(len) as usize),
        1 => Err(FrameError::Compressed),
        flag => Err(FrameError::Flag(flag)),
    }
}

/// Why a request can't be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// A message exceeds the size limit.
    #[error("message of {len} bytes exceeds the limit of {max}")]
    Oversize {
        /// The length in the message's prefix.
        len: usize,
        /// The limit.
        max: usize,
    },
    /// The compression flag is set, but no compression was negotiated.
    #[error("message is compressed, but no compression was negotiated")]
    Compressed,
    /// The flag byte is neither 0 nor 1.
    #[error("malformed gRPC message: invalid compression flag {0}")]
    Flag(u8),
    /// The client closed its side of the stream in the middle of a message.
    #[error("request ended in the middle of a message")]
    Truncated,
    /// A unary call carried no message.
    #[error("request has no message")]
    Missing,
    /// The transport failed, or the client reset the call.
    #[error("transport: {0}")]
    Transport(String),
}

/// Splits a byte stream into messages. A message that arrives in one buffer is not copied. If a message spans several
/// buffers, each is copied and dropped on arrival. A buffer counts as in flight until it is dropped, so keeping it
/// could stop a sender in the same process from sending the rest.
#[derive(Debug)]
pub struct FrameDecoder {
    /// Bytes that were copied, including prefixes. They precede `front`.
    partial: BytesMut,
    /// The most recently received bytes.
    front: Bytes,
    message_bytes_max: usize,
}

impl FrameDecoder {
    /// Creates a decoder that accepts messages of up to `message_bytes_max` bytes.
    #[must_use]
    pub fn new(message_bytes_max: usize) -> Self {
        Self { partial: BytesMut::new(), front: Bytes::new(), message_bytes_max }
    }

    /// Adds received bytes.
    pub fn push(&mut self, piece: Bytes) {
        if !piece.is_empty() {
            self.partial.extend_from_slice(&self.front);
            self.front = piece;
        }
    }

    /// Returns the next complete message, or `None` if more bytes are needed. After `None`, the decoder holds no
    /// reference to any buffer that was passed to `push`.
    ///
    /// # Errors
    /// Fails with `Oversize`, `Compressed` or `Flag` as soon as an invalid prefix arrives. The stream is unusable after
    /// an error.
    pub fn next_message(&mut self) -> Result<Option<Bytes>, FrameError> {
        let Some(prefix) = self.prefix() else {
            self.copy_up_to(PREFIX_BYTES);
            return Ok(None);
        };
        let len = message_len(prefix)?;
        if len > self.message_bytes_max {
            return Err(FrameError::Oversize { len, max: self.message_bytes_max });
        }
        let framed_len = PREFIX_BYTES + len;
        let mut framed = if self.partial.is_empty() && self.front.len() >= framed_len {
            self.front.split_to(framed_len)
        } else {
            self.copy_up_to(framed_len);
            match self.partial.len() {
                copied if copied < framed_len => return Ok(None),
                copied if copied == framed_len => std::mem::take(&mut self.partial).freeze(),
                _ => self.partial.split_to(framed_len).freeze(),
            }
        };
        framed.advance(PREFIX_BYTES);
        Ok(Some(framed))
    }

    /// Whether the stream could end now without cutting off a message.
    #[must_use]
    pub fn is_at_boundary(&self) -> bool {
        self.partial.is_empty() && self.front.is_empty()
    }

    fn prefix(&self) -> Option<[u8; PREFIX_BYTES]> {
        if self.partial.is_empty() {
            return self.front.first_chunk().copied();
        }
        let mut prefix = [0; PREFIX_BYTES];
        let mut bytes = self.partial.iter().chain(&self.front);
        for slot in &mut prefix {
            *slot = *bytes.next()?;
        }
        Some(prefix)
    }

    /// Moves bytes from `front` to `partial` until `partial` has `len` bytes or `front` is empty.
    fn copy_up_to(&mut self, len: usize) {
        let more = self.front.len().min(len.saturating_sub(self.partial.len()));
        let wanted = self.partial.len() + more;
        if self.partial.capacity() < wanted {
            // Size the buffer by the bytes received so far, not by the length in the prefix, and never exceed the
            // message size.
            let mut grown = BytesMut::with_capacity(len.min(2 * wanted));
            grown.extend_from_slice(&self.partial);
            self.partial = grown;
        }
        self.partial.extend_from_slice(&self.front[..more]);
        self.front.advance(more);
        if self.front.is_empty() {
            self.front = Bytes::new();
        }
    }
}

/// The messages of a request body. The caller polls for them, so no request is read until there is room for its
/// response.
#[derive(Debug)]
pub struct RequestStream<B> {
    body: B,
    decoder: FrameDecoder,
    ended: bool,
}

impl<B> RequestStream<B>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: std::fmt::Display,
{
    /// Reads messages of at most `message_bytes_max` bytes from `body`.
    pub fn new(body: B, message_bytes_max: usize) -> Self {
        Self { body, decoder: FrameDecoder::new(message_bytes_max), ended: false }
    }

    /// The body that the messages are read from.
    pub fn body_mut(&mut self) -> &mut B {
        &mut self.body
    }

    /// Polls for the next message. Always returns `None` once the client has closed its side.
    ///
    /// # Errors
    /// See [`FrameError`]. The stream is unusable after an error.
    pub fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, FrameError>> {
        loop {
            if let Some(message) = self.decoder.next_message()? {
                return Poll::Ready(Ok(Some(message)));
            }
            if self.ended {
                return Poll::Ready(if self.decoder.is_at_boundary() { Ok(None) } else { Err(FrameError::Truncated) });
            }
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                None => self.ended = true,
                Some(Err(error)) => return Poll::Ready(Err(FrameError::Transport(error.to_string()))),
                Some(Ok(frame)) => {
                    if let Ok(piece) = frame.into_data() {
                        self.decoder.push(piece);
                    }
                }
            }
        }
    }

    /// Like [`RequestStream::poll_message`], but async. Cancel safe.
    ///
    /// # Errors
    /// See [`FrameError`].
    pub async fn message(&mut self) -> Result<Option<Bytes>, FrameError> {
        std::future::poll_fn(|cx| self.poll_message(cx)).await
    }

    /// Discards the remaining input until the client closes its side.
    ///
    /// # Errors
    /// Fails with `Transport` if the body can't be read.
    async fn drain(&mut self) -> Result<(), FrameError> {
        std::future::poll_fn(|cx| {
            while !self.ended {
                match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                    None => self.ended = true,
                    Some(Err(error)) => return Poll::Ready(Err(FrameError::Transport(error.to_string()))),
                    Some(Ok(_)) => {}
                }
            }
            Poll::Ready(Ok(()))
        })
        .await
    }
}

/// Reads the message of a unary call. Any data after it is ignored, as in grpc-go. The body is still read to the end,
/// because the transport would otherwise reset a stream whose last frame hasn't arrived yet.
///
/// # Errors
/// See [`FrameError`].
pub async fn collect_unary<B>(body: B, message_bytes_max: usize) -> Result<Bytes, FrameError>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: std::fmt::Display,
{
    let mut requests = RequestStream::new(body, message_bytes_max);
    let message = requests.message().await?.ok_or(FrameError::Missing)?;
    requests.drain().await?;
    Ok(message)
}

/// The header or trailer that carries a call's status code.
pub const STATUS: http::HeaderName = http::HeaderName::from_static("grpc-status");

/// The trailers that end a call: `grpc-status`, and `grpc-message` unless it is empty.
///
/// # Panics
/// Never panics, because a percent-encoded string is always a valid header value.
#[must_use]
pub fn trailers(code: i32, message: &str) -> HeaderMap {
    let mut map = HeaderMap::with_capacity(2);
    map.insert(STATUS, status_value(code));
    if !message.is_empty() {
        let value = HeaderValue::from_str(&percent_encode(message)).expect("percent encoding leaves printable ASCII");
        map.insert("grpc-message", value);
    }
    map
}

fn status_value(code: i32) -> HeaderValue {
    const CODES: [&str; 17] =
        ["0", "1", "2", "3", "4", "5", "6", "7", "8", "9", "10", "11", "12", "13", "14", "15", "16"];
    let known = usize::try_from(code).ok().and_then(|code| CODES.get(code));
    known.map_or_else(|| HeaderValue::from(code), |code| HeaderValue::from_static(code))
}

/// Encodes a status message as gRPC requires: `%` and bytes outside printable ASCII become `%XX`.
#[must_use]
pub fn percent_encode(message: &str) -> String {
    const HEX: &[u8; 16] = b"0123456789ABCDEF";
    let mut out = String::with_capacity(message.len());
    for byte in message.bytes() {
        if (b' '..=b'~').contains(&byte) && byte != b'%' {
            out.push(char::from(byte));
        } else {
            out.push('%');
            out.push(char::from(HEX[usize::from(byte >> 4)]));
            out.push(char::from(HEX[usize::from(byte & 15)]));
        }
    }
    out
}

/// Reverses [`percent_encode`]. Anything that isn't a valid escape is left unchanged.
#[must_use]
pub fn percent_decode(message: &[u8]) -> String {
    let mut out = Vec::with_capacity(message.len());
    let mut rest = message;
    while let Some((&byte, behind)) = rest.split_first() {
        let digit = |at: usize| behind.get(at).and_then(|byte| char::from(*byte).to_digit(16));
        let escaped = (byte == b'%').then(|| Some(digit(0)? * 16 + digit(1)?)).flatten();
        match escaped.and_then(|byte| u8::try_from(byte).ok()) {
            Some(byte) => {
                out.push(byte);
                rest = &behind[2..];
            }
            None => {
                out.push(byte);
                rest = behind;
            }
        }
    }
    String::from_utf8_lossy(&out).into_owned()
}

/// Adds the size of each chunk of `body` to `bytes` as it is read, so that progress is visible within a large message.
#[must_use]
pub fn counted(body: tonic::body::Body, bytes: Arc<AtomicU64>) -> tonic::body::Body {
    tonic::body::Body::new(body.map_frame(move |piece| {
        bytes.fetch_add(piece.data_ref().map_or(0, |data| data.len() as u64), Ordering::Relaxed);
        piece
    }))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn framed(payload: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        put_prefix(&mut out, payload.len());
        out.extend_from_slice(payload);
        out
    }

    #[test]
    fn messages_are_found_however_the_bytes_are_cut() {
        let mut stream = framed(b"first");
        stream.extend(framed(b""));
        stream.extend(framed(&[7; 300]));
        for step in 1..=stream.len() {
            let mut decoder = FrameDecoder::new(300);
            let mut found = Vec::new();
            for piece in stream.chunks(step) {
                decoder.push(Bytes::copy_from_slice(piece));
                while let Some(message) = decoder.next_message().expect("well-formed") {
                    found.push(message);
                }
            }
            assert!(decoder.is_at_boundary(), "step {step}");
            assert_eq!(found, [&b"first"[..], b"", &[7; 300]], "step {step}");
        }
    }

    /// A sender in this process may wait until the buffers it has sent are dropped before it sends the rest of a
    /// message.
    #[test]
    fn no_piece_is_held_while_the_rest_of_a_message_is_awaited() {
        /// Bytes with a reference count that shows when they are dropped.
        struct Piece(Vec<u8>, #[expect(dead_code, reason = "counted")] Arc<()>);
        impl AsRef<[u8]> for Piece {
            fn as_ref(&self) -> &[u8] {
                &self.0
            }
        }
        let pieces = Arc::new(());
        let stream = [framed(b"first"), framed(&[7; 300]), framed(b"last")].concat();
        for step in 1..=stream.len() {
            let mut decoder = FrameDecoder::new(300);
            for part in stream.chunks(step) {
                decoder.push(Bytes::from_owner(Piece(part.to_vec(), pieces.clone())));
                while decoder.next_message().expect("well-formed").is_some() {}
                assert_eq!(Arc::strong_count(&pieces), 1, "step {step}");
            }
            assert!(decoder.is_at_boundary(), "step {step}");
        }
    }

    #[test]
    fn a_message_is_refused_by_its_prefix_alone() {
        let cases: [(&[u8], FrameError); 3] = [
            (&[0, 0, 0, 1, 1], FrameError::Oversize { len: 257, max: 256 }),
            (&[1, 0, 0, 0, 1], FrameError::Compressed),
            (&[9, 0, 0, 0, 1], FrameError::Flag(9)),
        ];
        for (bytes, error) in cases {
            let mut decoder = FrameDecoder::new(256);
            decoder.push(Bytes::copy_from_slice(bytes));
            assert_eq!(decoder.next_message(), Err(error));
        }
    }

    #[test]
    fn a_partial_prefix_is_not_a_boundary() {
        let mut decoder = FrameDecoder::new(256);
        decoder.push(Bytes::from_static(&[0, 0, 0]));
        assert_eq!(decoder.next_message(), Ok(None));
        assert!(!decoder.is_at_boundary());
    }

    #[test]
    fn any_text_can_be_a_status_message() {
        assert_eq!(percent_encode("etcdserver: no leader"), "etcdserver: no leader");
        assert_eq!(percent_encode("100%\n\u{e9}"), "100%25%0A%C3%A9");
        assert_eq!(percent_decode(b"100%25%0A%C3%A9"), "100%\n\u{e9}");
        assert_eq!(percent_decode(b"50% %zz %4"), "50% %zz %4");
        let map = trailers(14, "a\r\nb");
        assert_eq!(map["grpc-status"], "14");
        assert_eq!(map["grpc-message"], "a%0D%0Ab");
        assert!(!trailers(0, "").contains_key("grpc-message"));
    }
}
