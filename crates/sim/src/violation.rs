//! The guarantees that the simulator checks, and their violations.

use std::fmt;

/// The guarantees that are checked. The watch guarantees use etcd's names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Guarantee {
    /// Each operation takes effect atomically between its request and its response.
    Linearizable,
    /// A watcher receives events in revision order.
    Ordered,
    /// No event is delivered twice.
    Unique,
    /// The events of a revision arrive in one response.
    Atomic,
    /// No event is skipped.
    Reliable,
    /// A watcher that resumes at its cursor continues without a gap.
    Resumable,
    /// A progress notification for revision R follows all events up to R and precedes all later events.
    Bookmarkable,
    /// An event's previous key-value pair is the key's newest version below the event's revision.
    PrevKv,
    /// Members hold the same bytes at and above the compacted revision.
    Identical,
    /// Acknowledged writes are never lost.
    Durable,
    /// A command is applied at most once, and never if its error guarantees that it had no effect.
    AtMostOnce,
    /// A lease never expires early, and all its keys are deleted with it.
    Lease,
    /// No node stays ready while it is stuck, or reports its data as fresher than it is.
    Fresh,
    /// A fanout finds its route to the leader broken if it is cut for long, and only while it is cut.
    Routed,
    /// The cluster makes progress once the faults end.
    Live,
    /// Healing never removes a member that still has its disk, never lets a member vote without the data, and never
    /// founds a second cluster.
    Healing,
    /// An archive restores the exact state at a revision, or reports why it can't.
    Archived,
    /// The quota counters match a full recount of the member's data, and stay within the documented bounds.
    Counted,
    /// A member clears its own NOSPACE alarm once it has enough free space, and never clears any other alarm.
    Alarmed,
    /// A member never stops unexpectedly, and can always restart from its disk.
    Sound,
}

/// A guarantee that did not hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The violated guarantee.
    pub guarantee: Guarantee,
    /// A description of the violation.
    pub what: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.guarantee, self.what)
    }
}

/// The result of a check.
pub(crate) type Checked<T = ()> = Result<T, Violation>;

/// Returns a violation of `guarantee` unless `holds` is true.
pub(crate) fn check(holds: bool, guarantee: Guarantee, what: impl FnOnce() -> String) -> Checked {
    if holds { Ok(()) } else { Err(Violation { guarantee, what: what() }) }
}

/// Returns a violation of `guarantee`.
pub(crate) fn broken<T>(guarantee: Guarantee, what: impl Into<String>) -> Checked<T> {
    Err(Violation { guarantee, what: what.into() })
}
