//! The body of every gRPC response: chunks of bytes produced on demand, followed by trailers.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::task::{Context, Poll, ready};

use axum::body::Body;
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use http::Response;
use http_body::Frame;
use http_body_util::StreamBody;
use prost::Message;
use tailwater_api::grpc;
use tailwater_fanout::{ANSWER_BYTES_MAX, ReadError};
use tailwater_rpc::call::mark_as_grpc;
use tailwater_rpc::status::Fault;

use crate::answer::range::{CHUNK_BYTES, RangeChunks};
use crate::answer::write_lists::WriteLists;

pub mod range;
pub(crate) mod write_lists;

/// Yields the framed messages of a response, in chunks of any size.
pub trait Chunks: Send {
    /// Polls for the next chunk, or `None` at the end. Only polled when the transport has room.
    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>>;

    /// Returns the gRPC status code and message. Called once, after the last chunk.
    fn status(&self) -> (i32, String);
}

/// The source of a response's chunks.
pub enum Answer {
    /// One encoded message with its prefix.
    Message(Bytes),
    /// Like `Message`, but the message holds a reservation of list memory.
    Counted(Bytes),
    /// A range response.
    Range(Box<RangeChunks>),
    /// One message made up of several range responses.
    Lists(VecDeque<RangeChunks>),
    /// A streaming response.
    Stream(Box<dyn Chunks>),
    /// Everything has been sent.
    Done,
}

impl Answer {
    /// Encodes a message.
    ///
    /// # Errors
    /// See [`check_len`].
    pub(crate) fn message(message: &impl Message) -> Result<Self, Fault> {
        Self::with_lists(message, WriteLists::default())
    }

    /// Encodes a message that may contain lists of keys. The memory in `lists` stays reserved until the message has
    /// been sent.
    ///
    /// # Errors
    /// See [`check_len`].
    pub(crate) fn with_lists(message: &impl Message, lists: WriteLists) -> Result<Self, Fault> {
        let len = message.encoded_len();
        check_len(len)?;
        Ok(lists.keep_for(framed_with_len(message, len)))
    }

    /// The amount of list memory reserved for the response.
    pub(crate) fn list_bytes(&self) -> usize {
        match self {
            Self::Counted(message) => message.len(),
            Self::Range(list) => list.list_bytes(),
            Self::Lists(lists) => lists.iter().map(RangeChunks::list_bytes).sum(),
            Self::Message(_) | Self::Stream(_) | Self::Done => 0,
        }
    }

    /// The start of an unsent message, without its prefix. Empty for a stream.
    pub fn start(&self) -> Bytes {
        match self {
            Self::Message(message) | Self::Counted(message) => message.slice(grpc::PREFIX_BYTES..),
            Self::Range(list) => list.start(),
            Self::Lists(lists) => lists.front().map(RangeChunks::start).unwrap_or_default(),
            Self::Stream(_) | Self::Done => Bytes::new(),
        }
    }

    /// Polls for the next chunk, or for the final status.
    pub fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Result<Bytes, (i32, String)>> {
        let end = match self {
            Self::Message(_) => {
                let Self::Message(bytes) = std::mem::replace(self, Self::Done) else { unreachable!("matched above") };
                return Poll::Ready(Ok(bytes));
            }
            // Send copies, so that the memory can be freed even if the client stops reading.
            Self::Counted(rest) if !rest.is_empty() => {
                return Poll::Ready(Ok(Bytes::copy_from_slice(&rest.split_to(rest.len().min(CHUNK_BYTES)))));
            }
            Self::Range(chunks) => match chunks.next_chunk() {
                Some(chunk) => return Poll::Ready(Ok(chunk)),
                None => (0, String::new()),
            },
            Self::Lists(lists) => loop {
                match lists.front_mut().map(RangeChunks::next_chunk) {
                    Some(Some(chunk)) => return Poll::Ready(Ok(chunk)),
                    // Free each list's memory as soon as it has been sent.
                    Some(None) => drop(lists.pop_front()),
                    None => break (0, String::new()),
                }
            },
            Self::Stream(chunks) => match ready!(chunks.poll_chunk(cx)) {
                Some(chunk) => return Poll::Ready(Ok(chunk)),
                None => chunks.status(),
            },
            Self::Counted(_) | Self::Done => (0, String::new()),
        };
        *self = Self::Done;
        Poll::Ready(Err(end))
    }
}

/// # Errors
/// Fails if the message exceeds gRPC's send limit, which is the same as in etcd.
pub fn check_len(len: usize) -> Result<(), Fault> {
    if len > ANSWER_BYTES_MAX { Err(ReadError::TooLarge(len).into()) } else { Ok(()) }
}

/// Encodes a message with its gRPC prefix.
pub fn framed(message: &impl Message) -> Bytes {
    framed_with_len(message, message.encoded_len())
}

fn framed_with_len(message: &impl Message, len: usize) -> Bytes {
    let mut out = Vec::with_capacity(grpc::PREFIX_BYTES + len);
    put_framed(&mut out, message, len);
    out.into()
}

/// Encodes messages back to back, each with its gRPC prefix.
pub(crate) fn framed_all(messages: impl Iterator<Item = impl Message>) -> Bytes {
    let mut out = Vec::new();
    for message in messages {
        put_framed(&mut out, &message, message.encoded_len());
    }
    out.into()
}

fn put_framed(out: &mut Vec<u8>, message: &impl Message, len: usize) {
    grpc::put_prefix(out, len);
    message.encode_raw(out);
}

/// Builds a response from framed messages. The first error ends it.
pub fn streaming(messages: impl Stream<Item = Result<Bytes, Fault>> + Send + 'static) -> Response<Body> {
    let frames = stream::unfold(Some(messages.boxed()), |messages| async {
        let mut messages = messages?;
        let (frame, messages) = match messages.next().await {
            Some(Ok(message)) => (Frame::data(message), Some(messages)),
            Some(Err(fault)) => (Frame::trailers(grpc::trailers(fault.status().0 as i32, fault.status().1)), None),
            None => (Frame::trailers(grpc::trailers(0, "")), None),
        };
        Some((Ok::<_, Infallible>(frame), messages))
    });
    let mut response = Response::new(Body::new(StreamBody::new(frames.fuse())));
    mark_as_grpc(response.headers_mut());
    response
}

#[cfg(test)]
mod tests {
    use tailwater_api::etcdserverpb as pb;
    use tailwater_api::mvccpb::KeyValue;

    use tailwater_rpc::status::Code;

    use super::*;

    #[test]
    fn a_response_above_4_gib_is_refused() {
        // All values share one buffer.
        let kv = KeyValue { value: Bytes::from(vec![0; 1 << 20]), ..Default::default() };
        let response = pb::RangeResponse { kvs: vec![kv; 4097], ..Default::default() };
        assert!(matches!(Answer::message(&response), Err(Fault::Other(Code::ResourceExhausted, _))));
    }
}
