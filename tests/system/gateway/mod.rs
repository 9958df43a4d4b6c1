//! A client can't tell a gateway from a member.
//!
//! * `proxies`: an HTTP/2 proxy between a gateway and its replicas loses answers, stalls, or answers in their place.
//! * `limits`: a limit on the streams of a connection doesn't limit a gateway's clients.
//! * `comparison`: the same random watches get the same events at a member and at a gateway.
//! * `tokens`: a running watch outlives its token, and gains no rights by that.
//! * `closing`: quiet watchers can resume after their connection has aged.
//! * `unasked`: with the flags of the chart, a watcher gets no response that it didn't ask for.
//! * `headers`: clients can rely on the revision and the term in a header.
//! * `overtaking`: a watch gets the writes that follow it on its connection.
//!
//! `ACCEPTANCE=1` opens 20,000 streams, and compares for five minutes.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod closing;
mod comparison;
mod headers;
mod limits;
mod overtaking;
mod proxies;
pub(crate) mod support;
mod tokens;
mod unasked;
