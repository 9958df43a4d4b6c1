//! HTTP/2 for the client port. One task per connection serves many small calls and many busy streams.
//!
//! This crate is part of Tailwater's server. Other programs should use `tailwater-client`.
//!
//! The API server does very little work per call. With a general-purpose HTTP/2 server, most of a call's cost was
//! transport overhead: a task, a lock and several handoffs per stream, and a write per frame.
//!
//! In this crate, each connection's task polls all of its streams. Requests that arrive together are read together.
//! Responses that become ready together are sent in one write, for example when a batch of writes commits or an event
//! goes to many watches. Waking many streams wakes the task only once. An idle connection has no buffers.
//!
//! ```text
//!   socket → parse → streams ─ Call (the service's future) → Body (polled as the client reads) → Out → socket
//!                       ↑ Woken: slots of streams that need polling
//! ```
//!
//! The entry point is [`Connection`], a future that completes when the connection closes. Server push and CONNECT
//! aren't supported, and priorities and request trailers are ignored. Memory use is bounded:
//!
//! * Headers are limited by [`Config::headers_bytes_max`].
//! * Request bodies are limited by the stream and connection windows.
//! * Responses are limited by the client's windows and a 64 KiB write batch.
//! * Control frames are limited because reading pauses while 256 KiB are waiting to be written.
//!
//! The protocol follows RFC 9113 and RFC 7541. The ping limits and the graceful shutdown with two GOAWAYs follow
//! grpc-go.

mod body;
mod connection;
mod frame;
mod head;
mod hpack;
mod out;
mod pings;
mod postpone;
mod stream;
mod wake;

pub use body::{Abandoned, Incoming};
pub use connection::{Config, Connection, ConnectionError};
pub use frame::Reason;
pub use postpone::{await_request, send_back};
pub use stream::{Call, Service};

/// The connection preface, which every client sends first.
pub const PREFACE: &[u8] = frame::PREFACE;
