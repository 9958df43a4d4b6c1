//! The oracle checks a world's invariants.
//!
//! # Why the linearizability check is sound
//!
//! The log orders all writes, and a write's revision is its position in that order. [`Truth`] records the order as the
//! members report it, and all members must agree. Sort the writes by revision, and place each read directly after the
//! write that matches its header revision. The result is a valid linearization if and only if:
//!
//! 1. Each response matches its position in the order. The record at a write's revision is the write's effect on the
//!    preceding state, and a read returns the state at its header revision.
//! 2. The order respects real time. An operation that started after another had finished has at least the same
//!    revision, and a higher one if it changed something. `floor` is the highest revision that any client had seen.
//! 3. No operation appears twice, and none appears after failing with an error that guarantees no effect. An operation
//!    without a response may or may not appear.
//!
//! A lost acknowledged write violates rule 1, because its record differs or is missing once the world has settled. A
//! stale read violates rule 2. There are no false positives, because any linearization satisfies all three rules: an
//! acknowledged operation takes effect before its response, so it precedes every operation that starts later.

pub(crate) mod answers;
pub(crate) mod leases;
pub(crate) mod truth;

use std::collections::BTreeMap;
use std::sync::Arc;

use tailwater_model::{Event, EventKind, Fact, Frame, Revision};

use crate::operation::{Kind, Operation, writer};
use crate::violation::{Checked, Guarantee, broken, check};
use leases::Leases;
use truth::{Truth, show};

/// The outcome of an operation that writes values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// The request was sent and may have taken effect, even without a response.
    Open,
    /// The request failed with an error that guarantees it had no effect.
    Refused,
}

#[derive(Debug)]
struct Write {
    outcome: Outcome,
    /// The revision at which the write took effect.
    revision: Option<Revision>,
}

/// Everything that has been observed on members and clients.
#[derive(Debug, Default)]
pub(crate) struct Oracle {
    pub(crate) truth: Truth,
    pub(crate) leases: Leases,
    writes: BTreeMap<u64, Write>,
    /// The highest revision returned to any client.
    told: Revision,
    /// The highest acknowledged compaction.
    compacted: Revision,
}

/// The reference history's latest and compacted revisions at the time the disks were saved.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Moment {
    revision: Revision,
    compacted: Revision,
}

impl Moment {
    /// Returns the moment at the end of an uncompacted history whose last revision is `revision`.
    pub(crate) fn whole(revision: Revision) -> Self {
        Self { revision, compacted: Revision(0) }
    }

    pub(crate) fn revision(self) -> Revision {
        self.revision
    }
}

impl Oracle {
    /// Returns the reference history's latest and compacted revisions as of now. All members must have settled.
    pub(crate) fn moment(&self) -> Moment {
        Moment { revision: self.truth.revision(), compacted: self.truth.compacted() }
    }

    /// Forgets everything after `to`, because the disks were rolled back to that moment.
    pub(crate) fn go_back(&mut self, to: Moment) {
        self.truth.go_back(to.revision, to.compacted);
        self.writes.retain(|_, write| write.revision.is_none_or(|revision| revision <= to.revision));
        self.told = self.told.min(to.revision);
        self.compacted = self.compacted.min(to.compacted);
    }

    /// Returns the highest revision that any client has seen. New requests must not see a lower one.
    pub(crate) fn floor(&self) -> Revision {
        self.told
    }

    /// Creates an operation that starts now.
    pub(crate) fn asks(&self, id: u64, kind: Kind) -> Operation {
        Operation { id, kind, floor: self.told, compacted: self.compacted }
    }

    /// Records that a client has seen a revision.
    pub(crate) fn tell(&mut self, revision: Revision) {
        self.told = self.told.max(revision);
    }

    /// Records the start of an operation that writes values.
    pub(crate) fn asked(&mut self, id: u64) {
        self.writes.insert(id, Write { outcome: Outcome::Open, revision: None });
    }

    /// Records that an operation failed with an error that guarantees it had no effect, and verifies that guarantee.
    pub(crate) fn refused(&mut self, id: u64, why: &str) -> Checked {
        let Some(write) = self.writes.get_mut(&id) else { return Ok(()) };
        write.outcome = Outcome::Refused;
        match write.revision {
            None => Ok(()),
            Some(revision) => {
                let what = format!("operation {id} was refused ({why}), but took effect at revision {revision}");
                broken(Guarantee::AtMostOnce, what)
            }
        }
    }

    /// Checks a frame from a member's tail. `reached` is the revision before the frame.
    pub(crate) fn frame(&mut self, member: usize, reached: Revision, frame: &Frame, clocks: &[u64]) -> Checked {
        let mut reached = reached;
        for events in frame.events.chunk_by(|a, b| a.revision() == b.revision()) {
            check(events[0].revision() == reached.next(), Guarantee::Identical, || {
                format!("the tail of member {member} goes from revision {reached} to {}", events[0].revision())
            })?;
            reached = reached.next();
            self.record(member, events, clocks)?;
        }
        check(frame.revision == reached, Guarantee::Identical, || {
            format!("a frame of member {member} names revision {} and ends at {reached}", frame.revision)
        })?;
        for fact in &frame.facts {
            if let Fact::Compacted(at) = fact {
                self.truth.compact(*at);
            }
        }
        Ok(())
    }

    /// Checks and records the events that a member has for one revision.
    pub(crate) fn record(&mut self, member: usize, events: &[Arc<Event>], clocks: &[u64]) -> Checked {
        self.leases.before(&self.truth, events)?;
        if !self.truth.record(member, events)? {
            return Ok(());
        }
        self.leases.ended(events, clocks)?;
        for event in events.iter().filter(|event| event.kind() == EventKind::Put) {
            self.wrote(event)?;
        }
        Ok(())
    }

    fn wrote(&mut self, event: &Arc<Event>) -> Checked {
        let revision = event.revision();
        let known = writer(event.value()).and_then(|id| self.writes.get_mut(&id).map(|write| (id, write)));
        let Some((id, write)) = known else {
            return broken(Guarantee::Linearizable, format!("nobody wrote {}", show(std::slice::from_ref(event))));
        };
        let before = write.revision.replace(revision).unwrap_or(revision);
        check(before == revision, Guarantee::AtMostOnce, || {
            format!("operation {id} took effect at revision {before} and at {revision}")
        })?;
        check(write.outcome != Outcome::Refused, Guarantee::AtMostOnce, || {
            format!("operation {id} was refused, but took effect at revision {revision}")
        })
    }
}
