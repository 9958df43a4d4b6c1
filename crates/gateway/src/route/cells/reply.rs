//! Responses that a node assembles from several cells' responses.

use std::sync::atomic::Ordering;

use axum::body::Body;
use bytes::Bytes;
use futures_util::stream;
use http::Response;
use prost::Message;
use tailwater_rpc::status::{Code, Fault};
use tailwater_service::answer::{check_len, framed, streaming};

use super::Cells;

/// Maximum total size of the lists that span several cells. A list is never refused if it is small or is the only one
/// in progress.
const LIST_BYTES_MAX: usize = 256 << 20;
const SMALL_LIST_BYTES: usize = 64 << 10;

/// The memory reserved for one response's lists. Released on drop.
pub(super) struct Held {
    cells: Cells,
    bytes: usize,
    encoded: Bytes,
}

impl Held {
    pub(super) fn new(cells: &Cells) -> Self {
        Self { cells: cells.clone(), bytes: 0, encoded: Bytes::new() }
    }

    /// # Errors
    /// Fails if other responses are using too much memory.
    pub(super) fn grow(&mut self, bytes: usize) -> Result<(), Fault> {
        let all = self.cells.shared.list_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        self.bytes += bytes;
        if all > LIST_BYTES_MAX && all > self.bytes && self.bytes > SMALL_LIST_BYTES {
            return Err(Fault::Other(Code::ResourceExhausted, Fault::TooManyRequests.status().1.to_owned()));
        }
        Ok(())
    }

    /// Builds the response, which holds the memory until it has been sent.
    pub(super) fn reply(mut self, message: &impl Message) -> Result<Response<Body>, Fault> {
        check_len(message.encoded_len())?;
        self.encoded = framed(message);
        Ok(streaming(stream::iter([Ok(Bytes::from_owner(self))])))
    }
}

impl AsRef<[u8]> for Held {
    fn as_ref(&self) -> &[u8] {
        &self.encoded
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.cells.shared.list_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// Builds a response that consists of one small message.
pub(in crate::route) fn reply(message: &impl Message) -> Response<Body> {
    streaming(stream::iter([Ok(framed(message))]))
}
