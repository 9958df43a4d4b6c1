//! Converts responses to JSON as the client reads them.
//!
//! A response is read in the same chunks (*pieces*) that a gRPC client would receive, and each piece is converted once
//! there is room for it. So a stalled JSON client uses the same memory as any slow client, plus one piece of text.
//!
//! An error after the first piece can't change the HTTP status. The response is aborted instead, so that no client
//! mistakes it for a complete one. With HTTP/1.1 the connection closes without the final chunk. With HTTP/2 the stream
//! is reset.

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use futures_util::Stream;
use http::{HeaderValue, Response};
use tailwater_api::grpc::{PREFIX_BYTES, message_len};
use tailwater_fanout::TextMemory;

use super::messages::Codec;
use super::writer::{Malformed, Room, Turn, Writer};
use super::{error_line, fault_response, stream_refusal, success};
use crate::answers::Answers;
use crate::status::{Code, Fault};

/// Lines up to this size are sent as a single chunk, even if they contain many events. This is enough for a txn of the
/// default maximum size, including all previous values.
const LINE_BYTES: usize = 4 << 20;
/// Extra capacity for the field names and numbers around short values.
const MARGIN_BYTES: usize = 256;

/// Builds a unary response. A short response has a content length header. For a long one, the headers are sent before
/// the whole message has been read.
pub(super) async fn unary(answers: Result<Answers, Fault>, codec: Codec, memory: TextMemory) -> Response<Body> {
    let begin = async {
        let mut text = Text::new(answers?, codec, memory, false);
        let first = text.next().await?.ok_or(Fault::Stopped)?;
        Ok::<_, Fault>((text, first))
    };
    match begin.await {
        Ok((text, first)) if text.message.is_none() => success(Body::from(first)),
        Ok((text, first)) => success(Body::from_stream(text.rest(first))),
        Err(fault) => fault_response(&fault),
    }
}

/// Builds a streaming response with one line per message. The headers are delayed until the first message arrives, so
/// that the HTTP status can report an early error.
pub(super) async fn stream(answers: Result<Answers, Fault>, codec: Codec, memory: TextMemory) -> Response<Body> {
    let begin = async {
        let mut text = Text::new(answers?, codec, memory, true);
        let first = text.next().await?;
        Ok::<_, Fault>((text, first))
    };
    match begin.await {
        Ok((text, Some(first))) => {
            let mut response = success(Body::from_stream(text.rest(first)));
            // By default, nginx holds a response back until its buffer is full.
            response.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
            response
        }
        // The stream ended without a message, so there is no content for headers to describe.
        Ok((_, None)) => Response::new(Body::empty()),
        Err(fault) => stream_refusal(&fault),
    }
}

/// Produces the JSON text of a response, piece by piece.
struct Text {
    answers: Answers,
    /// Bytes that have been read but not yet converted.
    input: Bytes,
    codec: Codec,
    memory: TextMemory,
    has_lines: bool,
    /// The writer for the message in progress.
    message: Option<Writer>,
}

impl Text {
    fn new(answers: Answers, codec: Codec, memory: TextMemory, has_lines: bool) -> Self {
        Self { answers, input: Bytes::new(), codec, memory, has_lines, message: None }
    }

    /// Returns a stream of `first` followed by the rest of the JSON text.
    fn rest(self, first: Bytes) -> impl Stream<Item = Result<Bytes, String>> {
        futures_util::stream::unfold((Some(first), Some(self)), |(first, text)| async move {
            if let Some(first) = first {
                return Some((Ok(first), (None, text)));
            }
            let mut text = text?;
            if !text.has_lines && text.message.is_none() {
                return None;
            }
            let is_within = text.message.is_some();
            match text.next().await {
                Ok(piece) => Some((Ok(piece?), (None, Some(text)))),
                Err(fault) if text.has_lines && !is_within => Some((Ok(error_line(&fault)), (None, None))),
                Err(fault) => {
                    let reason = fault.status().1.to_owned();
                    tracing::debug!(reason, "aborted a JSON response");
                    Some((Err(reason), (None, None)))
                }
            }
        })
    }

    /// Returns the next chunk of text once the client has room for it, or `None` after the last message. The last chunk
    /// of a unary response is held back until the call has succeeded.
    async fn next(&mut self) -> Result<Option<Bytes>, Fault> {
        std::future::poll_fn(|cx| self.memory.poll_room(cx)).await;
        let mut out = BytesMut::new();
        let mut writer = match self.message.take() {
            Some(writer) => writer,
            None => match self.begin(&mut out).await? {
                Some(writer) => writer,
                None => return Ok(None),
            },
        };
        let mut room = self.memory.chunk_bytes();
        loop {
            let at_item = if self.has_lines { LINE_BYTES } else { room };
            let turn = writer.write(&mut self.input, &mut out, Room { at_item, anywhere: room })?;
            self.memory.set_written(out.len());
            match turn {
                Turn::Hungry => self.read().await?.then_some(()).ok_or(Malformed::CUT)?,
                Turn::Full if self.may_grow(&writer, out.len()) => room = 2 * out.len(),
                Turn::Full => {
                    self.message = Some(writer);
                    break;
                }
                Turn::Done if self.has_lines => {
                    out.extend_from_slice(b"}\n");
                    break;
                }
                Turn::Done => {
                    self.answers.end().await?;
                    break;
                }
            }
        }
        Ok(Some(self.memory.hand_out(out.freeze())))
    }

    /// Whether the current line may continue in the same chunk. Some clients treat each HTTP chunk as an event, so an
    /// event is only split if slow clients have left too little memory to hold all of it.
    fn may_grow(&self, writer: &Writer, len: usize) -> bool {
        let is_cut_well = len >= LINE_BYTES && writer.is_after_item();
        self.has_lines && !is_cut_well && self.memory.may_grow_to(2 * len)
    }

    /// Reads the next message's prefix and starts its writer. Returns `None` at the end.
    async fn begin(&mut self, out: &mut BytesMut) -> Result<Option<Writer>, Fault> {
        let mut prefix = [0; PREFIX_BYTES];
        let mut read = 0;
        while read < PREFIX_BYTES {
            if self.input.is_empty() && !self.read().await? {
                return if read == 0 { Ok(None) } else { Err(Malformed::CUT.into()) };
            }
            let part = self.input.split_to(self.input.len().min(PREFIX_BYTES - read));
            prefix[read..read + part.len()].copy_from_slice(&part);
            read += part.len();
        }
        let len = message_len(prefix)?;
        out.reserve(len.saturating_mul(2).min(self.memory.chunk_bytes()) + MARGIN_BYTES);
        if self.has_lines {
            out.extend_from_slice(b"{\"result\":");
        }
        Ok(Some(self.codec.begin_answer(len, out)))
    }

    /// Reads more input after the previous input has been converted. Returns false at the end.
    async fn read(&mut self) -> Result<bool, Fault> {
        // Drop the previous piece first, because it counts as in flight until then.
        self.input = Bytes::new();
        while self.input.is_empty() {
            let Some(piece) = self.answers.next_piece().await? else { return Ok(false) };
            self.input = piece;
        }
        Ok(true)
    }
}

impl From<Malformed> for Fault {
    fn from(error: Malformed) -> Self {
        Self::Other(Code::Internal, error.to_string())
    }
}

#[cfg(test)]
mod tests;
