//! Reads a gRPC response's messages and status.

use axum::body::Body;
use bytes::Bytes;
use http::{HeaderMap, Response};
use http_body_util::BodyExt as _;
use prost::Message;
use tailwater_api::grpc::{self, FrameDecoder};

use crate::status::{Code, Fault};

/// The stream of messages in a response.
pub struct Answers {
    body: Body,
    decoder: FrameDecoder,
    /// The final status, once the response has ended.
    ended: Option<Result<(), Fault>>,
}

impl Answers {
    /// # Errors
    /// Fails if the response consists only of an error status.
    pub fn of(response: Response<Body>) -> Result<Self, Fault> {
        let (head, body) = response.into_parts();
        if let Some(status) = status_of(&head.headers) {
            status?;
        }
        Ok(Self { body, decoder: FrameDecoder::new(usize::MAX), ended: None })
    }

    /// Returns the next message, or `None` at the end.
    ///
    /// # Errors
    /// Fails if the response ended with an error status.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Fault> {
        loop {
            if let Some(message) = self.decoder.next_message()? {
                return Ok(Some(message));
            }
            match self.next_piece().await? {
                Some(piece) => self.decoder.push(piece),
                None => return Ok(None),
            }
        }
    }

    /// Decodes the next message. Returns `None` at the end.
    ///
    /// # Errors
    /// Fails if the response ended with an error status.
    pub async fn decoded<A: Message + Default>(&mut self) -> Result<Option<A>, Fault> {
        let decoded = self.next().await?.map(A::decode).transpose();
        decoded.map_err(|error| Fault::Other(Code::Internal, error.to_string()))
    }

    /// Decodes the response of a unary call.
    ///
    /// # Errors
    /// Fails if the response ended with an error status.
    pub async fn only<A: Message + Default>(mut self) -> Result<A, Fault> {
        let answer = self.decoded().await?.ok_or(Fault::Stopped)?;
        self.end().await?;
        Ok(answer)
    }

    /// Returns the next raw chunk of the response, or `None` at the end. For callers that parse the framing themselves.
    /// The sender may wait for the previous chunk to be dropped before it produces the next.
    ///
    /// # Errors
    /// Fails if the response ended with an error status.
    pub(crate) async fn next_piece(&mut self) -> Result<Option<Bytes>, Fault> {
        loop {
            if let Some(ended) = &self.ended {
                return ended.clone().map(|()| None);
            }
            match self.body.frame().await {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => return Ok(Some(data)),
                    Err(frame) => self.ended = frame.trailers_ref().and_then(status_of),
                },
                Some(Err(error)) => self.ended = Some(Err(Fault::Other(Code::Unavailable, error.to_string()))),
                None => {
                    self.ended = Some(Err(Fault::Other(
                        Code::Internal,
                        "server closed the stream without sending trailers".to_owned(),
                    )));
                }
            }
        }
    }

    /// Waits for the response to end.
    ///
    /// # Errors
    /// Fails if the response ended with an error status.
    pub async fn end(&mut self) -> Result<(), Fault> {
        while self.next_piece().await?.is_some() {}
        Ok(())
    }
}

/// Reads the gRPC status from headers or trailers. Returns `None` if they have no status.
pub fn status_of(headers: &HeaderMap) -> Option<Result<(), Fault>> {
    let code = headers.get("grpc-status")?.to_str().ok().and_then(|code| code.parse().ok());
    if code == Some(0) {
        return Some(Ok(()));
    }
    let text = headers.get("grpc-message").map(|text| grpc::percent_decode(text.as_bytes())).unwrap_or_default();
    Some(Err(Fault::Other(code.map_or(Code::Unknown, Code::from_number), text)))
}
