//! The notes with which a gateway tells a replica of a lock or election call that the gateway runs itself.
//!
//! A gateway knows no users and has no audit log. So one note asks whether the call may begin, and who makes it. A
//! second one, perhaps to another replica, says how it has ended. Both carry the client's headers, and change nothing.
//!
//! Notes have a path of their own, which no gateway forwards. So a client can't pass one off as a node's.

use bytes::Bytes;
use http::HeaderName;

/// The gRPC path. Its request is a [`CallNote`], and its response a [`Noted`].
pub const PATH: &str = "/tailwater.notes.v1.Notes/Call";
/// On the answer to a node's health check: the replica handles notes.
/// Gateways of 0.6.0 send no notes without it.
pub const TAKES_NOTES: HeaderName = HeaderName::from_static("tailwater-takes-call-notes");
/// A note may exceed the limit for a client's message by this much.
pub const ADDED_BYTES_MAX: usize = 64 << 10;
/// A note has this much of a response, which is enough for its header.
pub const RESPONSE_START_BYTES: usize = 64;

/// Tells a replica that a call begins or has ended at a gateway.
#[derive(Clone, prost::Message)]
pub struct CallNote {
    /// The path of the client's call.
    #[prost(string, tag = "1")]
    pub method: String,
    /// The client's request, encoded.
    #[prost(bytes = "bytes", tag = "2")]
    pub request: Bytes,
    /// Absent if the call is about to begin.
    #[prost(message, optional, tag = "3")]
    pub end: Option<CallEnd>,
}

/// How a call has ended.
#[derive(Clone, prost::Message)]
pub struct CallEnd {
    /// From the answer to the first note, because the token may have expired since.
    #[prost(string, tag = "1")]
    pub user: String,
    /// The gRPC status code.
    #[prost(int32, tag = "2")]
    pub code: i32,
    /// The status message.
    #[prost(string, tag = "3")]
    pub text: String,
    /// The first bytes of the response.
    #[prost(bytes = "bytes", tag = "4")]
    pub response_start: Bytes,
    /// The size of the whole response.
    #[prost(uint64, tag = "5")]
    pub response_bytes: u64,
    /// How long the call took.
    #[prost(uint64, tag = "6")]
    pub took_micros: u64,
}

/// The replica's answer to a note.
#[derive(Clone, prost::Message)]
pub struct Noted {
    /// The user who makes the call. Empty if there is none.
    #[prost(string, tag = "1")]
    pub user: String,
}
