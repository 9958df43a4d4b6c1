//! Client reads served by members.

use bytes::Bytes;
use tailwater_fanout::{Fanout, RangeQuery, ReadError};
use tailwater_model::Revision;

use super::World;
use super::clients::State;
use crate::member::At;
use crate::operation::{Kind, Operation};
use crate::violation::{Checked, Guarantee, broken};

impl World {
    /// Whether a read might block until the fanout catches up. That happens if the fanout loads values on demand and
    /// its current revision has already been compacted. Such a read would block the simulator's only thread.
    pub(super) fn is_overtaken(&self, fanout: &Fanout) -> bool {
        self.plan.lacks_values() && fanout.snapshot().cursor.revision < self.oracle.truth.compacted()
    }

    /// Completes the reads whose position the member has reached.
    pub(super) fn reads(&mut self, at: At) -> Checked {
        for index in 0..self.clients.len() {
            let State::Reading { operation, gateway, position } = &self.clients[index].state else { continue };
            if *gateway != at || self.members[at.member].paused_until > self.now {
                continue;
            }
            let Some(running) = &self.members[at.member].running else { continue };
            let Some((fanout, _)) = &running.fanout else { continue };
            let cursor = fanout.snapshot().cursor;
            if cursor.position < *position || cursor.history.0 == 0 {
                continue;
            }
            if self.is_overtaken(fanout) {
                continue;
            }
            let operation = operation.clone();
            let Kind::Read { range, at: revision, limit, .. } = &operation.kind else { continue };
            let query = RangeQuery::first(range.clone(), *revision, *limit);
            let shown = running.shown;
            match fanout.range_here(query) {
                Ok(answer) => {
                    self.oracle.read(&operation, &answer, shown)?;
                    let revision = answer.header_revision;
                    self.trace.step(self.now, "read", &[index as u64, operation.id, revision.0.unsigned_abs()]);
                    for event in &answer.events {
                        let key = Bytes::copy_from_slice(event.key());
                        self.clients[index].seen.insert(key, event.revision());
                    }
                    if let Some(running) = &mut self.members[at.member].running {
                        running.shown = running.shown.max(revision);
                    }
                    self.finish(index, true);
                }
                Err(error) => {
                    self.read_failed(&operation, &error)?;
                    self.finish(index, false);
                }
            }
        }
        Ok(())
    }

    pub(super) fn read_failed(&self, operation: &Operation, error: &ReadError) -> Checked {
        let Kind::Read { at, serializable, .. } = &operation.kind else { return Ok(()) };
        let at = at.unwrap_or(Revision(0));
        let fits = match error {
            ReadError::Compacted => at < self.oracle.truth.compacted(),
            // For a linearizable read, the node must have every revision that the client could know of.
            ReadError::FutureRevision => *serializable || at > operation.floor,
            ReadError::History(_)
            | ReadError::OutOfScope
            | ReadError::TooManyRequests
            | ReadError::TooLarge(_)
            | ReadError::Stopped => false,
        };
        if fits { Ok(()) } else { broken(Guarantee::Linearizable, format!("{operation:?} failed: {error}")) }
    }
}
