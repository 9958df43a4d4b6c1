//! Tracks the format levels, URLs and election timeouts that members announce. An announcement is valid only while its
//! stream is open, because a member may restart with a different release or other flags.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tailwater_api::peer::Hello;
use tailwater_model::MemberId;
use tonic::Request;

/// gRPC metadata of a member's stream: its election timeout in milliseconds.
const ELECTION_TIMEOUT: &str = "tailwater-election-timeout";

/// Wraps a stream in a request that announces this election timeout.
pub(super) fn announcing_timeout<T>(stream: T, timeout: Option<Duration>) -> Request<T> {
    let mut request = Request::new(stream);
    if let Some(milliseconds) = timeout.and_then(|timeout| u64::try_from(timeout.as_millis()).ok()) {
        request.metadata_mut().insert(ELECTION_TIMEOUT, milliseconds.into());
    }
    request
}

/// Returns the election timeout that a request announces.
pub(super) fn timeout_of<T>(request: &Request<T>) -> Option<Duration> {
    request.metadata().get(ELECTION_TIMEOUT)?.to_str().ok()?.parse().ok().map(Duration::from_millis)
}

/// The format levels that members announce.
#[derive(Clone, Debug, Default)]
pub(super) struct Announced {
    streams: Arc<Mutex<Streams>>,
}

#[derive(Debug, Default)]
struct Streams {
    /// The open streams, oldest first.
    open: Vec<Open>,
    next: u64,
}

#[derive(Debug)]
struct Open {
    number: u64,
    from: MemberId,
    level: u32,
    own_urls: Vec<String>,
    election_timeout: Option<Duration>,
}

/// Represents an open stream. Dropped when the stream ends.
#[derive(Debug)]
pub(super) struct Announcement {
    streams: Arc<Mutex<Streams>>,
    number: u64,
}

impl Announced {
    /// Records a new stream from a member.
    pub(super) fn begin(&self, hello: Hello, election_timeout: Option<Duration>) -> Announcement {
        let mut streams = self.streams.lock();
        let number = streams.next;
        streams.next += 1;
        let Hello { from, format_level: level, own_urls, .. } = hello;
        streams.open.push(Open { number, from: MemberId(from), level, own_urls, election_timeout });
        Announcement { streams: Arc::clone(&self.streams), number }
    }

    /// Returns the members that have an open stream, sorted.
    pub(super) fn senders(&self) -> Vec<MemberId> {
        let mut senders: Vec<_> = self.streams.lock().open.iter().map(|open| open.from).collect();
        senders.sort_unstable();
        senders.dedup();
        senders
    }

    /// Returns the format level that a member most recently announced, or 1 if it has no open stream. Only the newest
    /// stream counts, because streams from a machine that lost power can take a long time to close.
    pub(super) fn level(&self, of: MemberId) -> u32 {
        let streams = self.streams.lock();
        streams.open.iter().rfind(|open| open.from == of).map_or(1, |open| open.level.max(1))
    }

    /// Returns the election timeout on a member's newest stream.
    pub(super) fn election_timeout(&self, of: MemberId) -> Option<Duration> {
        self.streams.lock().open.iter().rfind(|open| open.from == of)?.election_timeout
    }

    /// Returns the URLs that a member has announced on its open streams.
    pub(super) fn own_urls(&self, of: MemberId) -> BTreeSet<String> {
        let streams = self.streams.lock();
        streams.open.iter().filter(|open| open.from == of).flat_map(|open| open.own_urls.clone()).collect()
    }
}

impl Drop for Announcement {
    fn drop(&mut self) {
        self.streams.lock().open.retain(|open| open.number != self.number);
    }
}
