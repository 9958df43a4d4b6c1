//! Decompresses gzip-compressed gRPC requests, so that later code only sees uncompressed messages.

use std::io::Read as _;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use flate2::read::MultiGzDecoder;
use http::{HeaderMap, HeaderName, HeaderValue, Request};
use http_body::Frame;
use tailwater_api::grpc::{PREFIX_BYTES, put_prefix};

use crate::status::{Code, Fault};

const ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
/// The header that advertises the supported encodings.
const ACCEPTED: (HeaderName, HeaderValue) =
    (HeaderName::from_static("grpc-accept-encoding"), HeaderValue::from_static("identity,gzip"));

/// Whether the request specifies an encoding, even if that is `identity`.
pub fn names_encoding(headers: &HeaderMap) -> bool {
    crate::headers::has(headers, &ENCODING)
}

/// Advertises the supported encodings to the client.
pub fn tell(headers: &mut HeaderMap) {
    headers.insert(ACCEPTED.0, ACCEPTED.1);
}

/// Returns the request with its messages decompressed. `message_bytes_max` limits the decompressed size of each
/// message.
///
/// # Errors
/// Fails if the request uses an unsupported encoding.
pub fn inflated(mut request: Request<Body>, message_bytes_max: usize) -> Result<Request<Body>, Fault> {
    let Some(encoding) = request.headers_mut().remove(ENCODING) else { return Ok(request) };
    match encoding.as_bytes() {
        b"" | b"identity" => Ok(request),
        b"gzip" => {
            let inflating = |body| Inflating { body, held: BytesMut::new(), message_bytes_max, is_plain: false };
            Ok(request.map(|body| Body::new(inflating(body))))
        }
        encoding => {
            let encoding = String::from_utf8_lossy(encoding);
            let text = format!("grpc: Decompressor is not installed for grpc-encoding {encoding:?}");
            Err(Fault::Other(Code::Unimplemented, text))
        }
    }
}

/// A body whose messages are inflated one by one.
struct Inflating {
    body: Body,
    /// The part of the next message that has arrived so far.
    held: BytesMut,
    message_bytes_max: usize,
    /// Set once invalid input is found. The rest is passed through unchanged, so that the reader reports the error.
    is_plain: bool,
}

impl Inflating {
    fn next(&mut self) -> Result<Option<Bytes>, axum::Error> {
        let Some([flag, len @ ..]) = self.held.first_chunk::<PREFIX_BYTES>().copied().filter(|_| !self.is_plain) else {
            return Ok((self.is_plain && !self.held.is_empty()).then(|| self.held.split().freeze()));
        };
        let len = u32::from_be_bytes(len) as usize;
        if flag > 1 || len > self.message_bytes_max {
            self.is_plain = true;
            // Clear the compression flag, so that an oversized message is reported as too long.
            self.held[0] &= !1;
            return self.next();
        }
        if self.held.len() < PREFIX_BYTES + len {
            return Ok(None);
        }
        let framed = self.held.split_to(PREFIX_BYTES + len).freeze();
        if flag == 0 {
            return Ok(Some(framed));
        }
        let mut message = Vec::new();
        // Allow one extra byte, so that the reader can detect an oversized message.
        let inflating = MultiGzDecoder::new(&framed[PREFIX_BYTES..]).take(self.message_bytes_max as u64 + 1);
        { inflating }.read_to_end(&mut message).map_err(axum::Error::new)?;
        let mut out = BytesMut::with_capacity(PREFIX_BYTES + message.len());
        put_prefix(&mut out, message.len());
        out.extend_from_slice(&message);
        Ok(Some(out.freeze()))
    }
}

impl http_body::Body for Inflating {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Self::Error>>> {
        loop {
            if let Some(message) = self.next()? {
                return Poll::Ready(Some(Ok(Frame::data(message))));
            }
            match ready!(Pin::new(&mut self.body).poll_frame(cx)?) {
                // Pass a truncated message through unchanged.
                None if !self.held.is_empty() => self.is_plain = true,
                None => return Poll::Ready(None),
                Some(frame) => match frame.into_data() {
                    Ok(piece) => self.held.extend_from_slice(&piece),
                    Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
                },
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use flate2::Compression;
    use flate2::write::GzEncoder;
    use tailwater_api::grpc::{FrameError, RequestStream};

    use super::*;

    fn framed(flag: u8, message: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        put_prefix(&mut out, message.len());
        out[0] = flag;
        [out, message.to_vec()].concat()
    }

    fn deflated(message: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        encoder.write_all(message).expect("written");
        framed(1, &encoder.finish().expect("written"))
    }

    async fn messages(sent: &[u8], piece: usize) -> Result<Vec<Bytes>, FrameError> {
        let pieces: Vec<_> = sent.chunks(piece).map(Bytes::copy_from_slice).map(Ok::<_, axum::Error>).collect();
        let body = Body::from_stream(futures_util::stream::iter(pieces));
        let request = Request::builder().header(ENCODING, "gzip").body(body).expect("a request");
        let request = inflated(request, 1000).expect("gzip is known");
        assert!(!names_encoding(request.headers()));
        let mut stream = RequestStream::new(request.into_body(), 1000);
        let mut found = Vec::new();
        while let Some(message) = stream.message().await? {
            found.push(message);
        }
        Ok(found)
    }

    #[tokio::test]
    async fn compressed_messages_are_read_however_they_are_cut() {
        let sent = [deflated(&[7; 1000]), framed(0, b"plain"), deflated(b""), deflated(b"last")].concat();
        for piece in [1, 3, 7, 1000] {
            assert_eq!(messages(&sent, piece).await.expect("whole"), [&[7; 1000][..], b"plain", b"", b"last"]);
        }
    }

    #[tokio::test]
    async fn oversized_or_corrupt_compressed_messages_are_rejected() {
        let too_long = FrameError::Oversize { len: 1001, max: 1000 };
        assert_eq!(messages(&deflated(&[7; 100_000]), 100).await, Err(too_long));
        let too_long = FrameError::Oversize { len: 1001, max: 1000 };
        assert_eq!(messages(&framed(1, &[7; 1001]), 100).await, Err(too_long));
        assert_eq!(messages(&framed(2, b"x"), 100).await, Err(FrameError::Flag(2)));
        assert_eq!(messages(&deflated(b"cut off")[..9], 100).await, Err(FrameError::Compressed));
        assert!(matches!(messages(&framed(1, b"no gzip"), 100).await, Err(FrameError::Transport(_))));
    }
}
