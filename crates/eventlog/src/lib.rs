//! The event log: history on disk, the key index, and compaction.
//!
//! This crate is part of Tailwater's server. Other programs should use `tailwater-client`.
//!
//! This crate doesn't deal with Raft, clients or watchers. Start at [`EventLog`].
//!
//! The apply thread owns the [`KeyIndex`] and is the only writer. For each batch of raft entries it:
//!
//! 1. encodes each change as an [`Event`](tailwater_model::Event), and looks up
//!    [`Envelope::prev`](tailwater_model::Envelope::prev) with [`KeyIndex::get`];
//! 2. adds the event with [`KeyIndex::insert`], so that later commands in the batch see it;
//! 3. stores all events, its own state and the new [`LogState`] with [`EventLog::write`];
//! 4. passes the same events to [`Tail::publish`](tailwater_model::Tail::publish) as
//!    [`Frame`](tailwater_model::Frame)s.
//!
//! This order matters: a reader of the tail may look up an event in the log as soon as it is published.
//!
//! Another thread calls [`EventLog::flush`] when [`EventLog::unflushed_bytes`] grows large, and [`EventLog::merge_step`]
//! after a compaction. Readers in this process use a [`LocalSource`].
//!
//! Invariants:
//!
//! * The revision increases with each write that changes something. It may also jump, with or without a write.
//! * `merge_point < compacted <= revision` after the first compaction. A restored store may start with
//!   `merge_point == compacted`.
//! * At and above the compacted revision, records are complete and byte-for-byte identical on every member.

mod index;
mod log;
pub mod metrics;
mod source;

pub use index::counted_bytes;
pub use index::{KeyIndex, KeyMeta};
pub use log::{
    Backup, BackupConfig, BackupEvents, CopyError, CopyPoint, CopyStep, EventLog, EventLogConfig, Founder, HashError,
    Installed, LogCopy, LogState, MergeHold, MergeProgress, RestoredPut, Staged, Staging, StateRow, StoreHash,
    WriteBatch, prioritize_background, storage_files_max,
};
pub use log::{Space, fuzzing};
pub use source::LocalSource;
// Re-exported here for compatibility with released versions.
