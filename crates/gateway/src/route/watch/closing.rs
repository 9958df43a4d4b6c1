//! Ends a client's stream after one of its upstreams has ended.
//!
//! The client then resumes all its watchers, including those on the other upstreams. If this node or the replica is set
//! up to send progress before it ends a stream, those watchers get a progress notification first.

use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use tailwater_api::etcdserverpb as pb;
use tailwater_api::etcdserverpb::watch_request::RequestUnion;
use tailwater_rpc::marks::PROGRESS_ON_CLOSE;
use tailwater_rpc::status::Fault;
use tokio::time::{Sleep, sleep};

use super::{Lane, WatchBody};

/// How long to wait for progress from the other upstreams.
const PROGRESS_TIME: Duration = Duration::from_millis(250);

/// A stream that accepts no more requests and is about to end.
pub(super) struct Closing {
    fault: Fault,
    until: Pin<Box<Sleep>>,
}

impl Closing {
    /// Fails once the stream must end.
    pub(super) fn check(&mut self, cx: &mut Context<'_>) -> Result<(), Fault> {
        if self.until.as_mut().poll(cx).is_ready() { Err(self.fault.clone()) } else { Ok(()) }
    }
}

impl WatchBody {
    /// Fails if the client's stream must end immediately.
    pub(super) fn on_upstream_end(&mut self, at: usize, fault: Fault) -> Result<(), Fault> {
        self.upstreams[at].has_ended = true;
        if let Some(client) = self.cells.as_ref().filter(|_| fault == Fault::other_cell()) {
            client.note_refusal();
        }
        let is_replica_closing = match &self.upstreams[at].lane {
            Lane::Replica(_, shared) => shared.link.has_progress_on_close,
            Lane::Cells(merge) => merge.has_progress_on_close(),
        };
        let wants_progress = is_replica_closing || self.headers.contains_key(PROGRESS_ON_CLOSE);
        // Nothing else may be sent in the middle of a fragmented response.
        if self.unfinished == Some(at) || !wants_progress {
            return Err(fault);
        }
        self.tell_each(at);
        let is_running = |other: &usize| !self.upstreams[*other].has_ended && !self.upstreams[*other].ids.is_empty();
        let others: Vec<usize> = (0..self.upstreams.len()).filter(is_running).collect();
        if others.is_empty() {
            return Err(fault);
        }
        if self.closing.is_none() {
            self.closing = Some(Closing { fault, until: Box::pin(sleep(PROGRESS_TIME)) });
            self.progress.is_last = true;
            for other in others {
                self.send(other, RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
            }
        }
        Ok(())
    }
}
