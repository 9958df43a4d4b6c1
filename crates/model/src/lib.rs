//! The types that storage, consensus and fanouts share. This crate does no disk or network IO.
//!
//! This crate is part of the Tailwater server. Other programs should use `tailwater-client`.
//!
//! * [`Revision`], [`Position`] and [`Cursor`] name a point in history. [`KeyRange`] and [`Scope`] name keys.
//! * An [`Event`] is a single change to a key. It is encoded once, and then stored, sent and delivered as the same
//!   bytes.
//! * A [`Frame`] carries events and [`Fact`]s, and a [`Tail`] holds the newest frames for its readers.
//! * A [`Source`] feeds a fanout. Start there: its documentation shows how a reader uses the other types.
//! * A [`DeleteSummary`] records where and when keys were deleted. It survives compaction, so a watch whose keys
//!   haven't changed can resume from a compacted revision.
//! * [`Freshness`] decides how old a node's data is, and whether the node is stuck.
//! * [`fair`] schedules clients fairly. [`activity`] and [`usage`] track their requests and their storage use.
//! * A [`Selection`] filters, sorts and cuts the keys of a range, alike for all that read one.
//! * [`CountedTree`] is the ordered map that holds the keys in members and in fanouts.
//!
//! Invariants:
//!
//! * The positions and revisions in a tail never decrease.
//! * At and above the compacted revision, every source returns complete records with identical bytes.

pub mod activity;
mod cells;
mod cursor;
pub mod defaults;
mod deletes;
mod event;
mod fact;
pub mod fair;
mod forced_history;
mod frame;
mod freshness;
mod history;
mod jumps;
mod leader;
mod load;
mod lock;
pub mod metrics;
mod priority;
mod range;
mod revision;
mod scope;
mod secret;
mod selection;
mod source;
mod stages;
mod storage_error;
mod tail;
mod term_table;
mod terms;
mod transfer;
mod tree;
pub mod usage;

pub use cells::{CELLS_MAX, CellTable, Slot, Slots, stride};
pub use cells::{Keys, OpenMove};
pub use cursor::Cursor;
pub use deletes::{DeleteSummary, REUSE_PERIOD};
pub use event::{Envelope, Event, EventKind, RowError};
pub use fact::{Alarm, AlarmKind, AuthFacts, Fact, Member};
pub use frame::Frame;
pub use freshness::{Freshness, FreshnessReport};
pub use history::{History, HistoryChunk, HistoryError, HistoryEvent, HistoryPoint, Needed, StateChunk, StateQuery};
pub use jumps::Jumps;
pub use leader::{HeardLeader, ToldLeader};
pub use load::{NodeLoad, PrefixLoad, SlowStream};
pub use lock::Lock;
pub use priority::Background;
pub use range::{KeyRange, readable};
pub use revision::{HistoryId, LeaseId, MemberId, Position, Revision, Term};
pub use scope::Scope;
pub use secret::ForwardingSecret;
pub use selection::{Candidate, Selection, Selector, SortBy};
pub use source::{LiveChunk, Source, SourceError};
pub use stages::{Stage, Stages};
pub use storage_error::StorageError;
pub use tail::{Bookmark, Tail, TailConfig, TailError};
pub use term_table::TermTable;
pub use terms::ELECTIONS_MAX;
pub use transfer::{StoredChunk, TransferPoint};
pub use tree::LastChange;
pub use tree::{CountedTree, TreeIter, TreeKey};
