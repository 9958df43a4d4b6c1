//! Counters and IDs. Each has a separate type, so that they can't be mixed up.

use std::fmt;

macro_rules! number {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

number!(
    /// Orders the writes that changed something. A fresh store is at 1, and 0 means "none". Each write gets the next
    /// number, except in a cluster of several cells, where revisions jump.
    Revision(i64)
);
number!(
    /// Raft's applied index, the same on all members. Orders all changes, including those that have no revision.
    Position(u64)
);
number!(
    /// Raft's term. It increases with each election and is never reused. It also encodes the time of the election; see
    /// [`Term::elected_at`].
    Term(u64)
);
number!(
    /// A lease ID; 0 means "no lease". May be negative, since clients can choose it.
    LeaseId(i64)
);
number!(
    /// The ID of a member, or of a fanout that responds under its own ID; 0 means "none".
    MemberId(u64)
);
number!(
    /// A random ID generated at bootstrap, restore and force-new-cluster. A cursor with a different ID is rejected. It
    /// also tells whether the history [began without keys](HistoryId::is_founded_empty), or
    /// [where its survivor was](HistoryId::is_forced_without).
    HistoryId(u64)
);

impl Term {
    /// A term consists of the election time in Unix seconds, followed by this many random bits.
    pub const RANDOM_BITS: u32 = 20;
    /// The start of 2020, in Unix seconds. Older Tailwater releases number their terms consecutively, so their terms
    /// never decode to a time this late.
    const SECONDS_MIN: u64 = 1_577_836_800;

    /// Returns when the leader of this term was elected, in Unix seconds on the members' clocks. `None` if the term
    /// doesn't encode a time.
    #[must_use]
    pub fn elected_at(self) -> Option<u64> {
        Some(self.0 >> Self::RANDOM_BITS).filter(|seconds| *seconds >= Self::SECONDS_MIN)
    }
}

impl HistoryId {
    /// The IDs from this one on are reserved for cells that were founded empty.
    const FOUNDED_EMPTY_MIN: Self = Self(0xffff << 48);

    /// Returns the ID for a cell that is founded empty.
    #[must_use]
    pub fn into_founded_empty(self) -> Self {
        Self(self.0 | Self::FOUNDED_EMPTY_MIN.0)
    }

    /// Whether the history began without keys, and not from a backup, a survivor or an etcd. Releases up to 0.6.0 drew
    /// all bits at random, so one in 65,536 of their histories counts as such.
    #[must_use]
    pub fn is_founded_empty(self) -> bool {
        self >= Self::FOUNDED_EMPTY_MIN
    }
}

impl Revision {
    /// The revision of the next write.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}
