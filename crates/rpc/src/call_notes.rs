//! The notes with which a gateway tells a replica of a lock or election call that the gateway runs itself.
//!
//! A gateway knows no users and has no audit log. So one note asks whether the call may begin, and who makes it. A
//! second one, perhaps to another replica, says how it has ended. Both carry the client's headers, and change nothing.
//!
//! Notes have a path of their own, which no gateway forwards. So a client can't pass one off as a node's, and an older
//! replica can't mistake one for the call itself.

use bytes::Bytes;
use http::HeaderName;

/// The gRPC path. Its request is a [`CallNote`], and its response a [`Noted`].
pub(crate) const PATH: &str = "/tailwater.notes.v1.Notes/Call";
/// On the answer to a node's health check: the replica handles notes.
pub(crate) const TAKES_NOTES: HeaderName = HeaderName::from_static("tailwater-takes-call-notes");
/// A note may exceed the limit for a client's message by this much.
pub(crate) const ADDED_BYTES_MAX: usize = 64 << 10;
/// A note has this much of a response, which is enough for its header.
pub(crate) const RESPONSE_START_BYTES: usize = 64;

#[derive(Clone, prost::Message)]
pub(crate) struct CallNote {
    /// The path of the client's call.
    #[prost(string, tag = "1")]
    pub(crate) method: String,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) request: Bytes,
    /// Absent if the call is about to begin.
    #[prost(message, optional, tag = "3")]
    pub(crate) end: Option<CallEnd>,
}

#[derive(Clone, prost::Message)]
pub(crate) struct CallEnd {
    /// From the answer to the first note, because the token may have expired since.
    #[prost(string, tag = "1")]
    pub(crate) user: String,
    /// The gRPC status and its message.
    #[prost(int32, tag = "2")]
    pub(crate) code: i32,
    #[prost(string, tag = "3")]
    pub(crate) text: String,
    #[prost(bytes = "bytes", tag = "4")]
    pub(crate) response_start: Bytes,
    #[prost(uint64, tag = "5")]
    pub(crate) response_bytes: u64,
    #[prost(uint64, tag = "6")]
    pub(crate) took_micros: u64,
}

#[derive(Clone, prost::Message)]
pub(crate) struct Noted {
    /// The user who makes the call. Empty if there is none.
    #[prost(string, tag = "1")]
    pub(crate) user: String,
}
