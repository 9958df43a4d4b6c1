//! The archive: a cell's history in an object store, from which any revision or moment can be restored.
//!
//! This crate is part of Tailwater's server. Other programs should use `tailwater-client`.
//!
//! Start with [`Writer`], which fills an [`Archive`], and [`Archive::replay`], which reads it back. The archive
//! accesses its object store through [`Objects`], and the writer accesses its cell through [`Feed`], so both can run in
//! a simulation. This crate doesn't serve clients, and members never wait for it.
//!
//! ```text
//! lives/K                   the start of an incarnation: the first start, a restore, or a forced new cluster
//! life-K/segments/N         the events and metadata journal entries between two marks
//! life-K/bases/M            the list of a base's parts; never deleted, so that the numbers stay dense
//! life-K/parts/N-ATTEMPT/I  a piece of the base that segment N continues
//! life-K/kept               the oldest base that retention has left
//! life-K/wanted/M           a request for base M
//! life-K/successors/H       the cluster with history H may begin the next incarnation
//! life-K/fenced/H           the point at which that cluster raised CORRUPT because of this incarnation
//! life-K/running/H          that cluster was running when this incarnation began, so it wasn't replaced
//! life-K/restored/N         a restored cluster has started while N was the next segment
//! policy                    the retention that flags have set, and whether the archive is encrypted
//! revisions/R               a restored cluster has reached revision R, even if it never begins an incarnation
//! cells/NAME/               the archive of another cell, if this is the home's
//! ```
//!
//! Invariants:
//!
//! * Incarnations, segments and bases are numbered from 1, and each is created by a conditional put. So there is only
//!   one segment n + 1, whichever node writes it, and writers need no lock.
//! * Segment n + 1 either begins at the mark where segment n ends and holds that segment's digest, or records a gap.
//! * A base is listed only once the segments cover every change that it may hold.
//! * A writer reports a point as archived only if it has recently confirmed that a base and all later segments exist.
//! * A writer deletes by a default or recorded retention only while it knows the flags of all members.
//! * Lag and retention use monotonic clocks. Wall-clock time is used only to label points.
//! * Listing the store can only add information. Nothing is lost if a listing is stale, is empty, or includes names
//!   from other folders.

mod archive;
mod chain;
mod check;
mod clock;
mod cold;
mod error;
mod find;
pub mod fuzzing;
mod inspect;
mod intervals;
mod metrics;
mod policy;
mod progress;
mod requests;
mod restore;
mod retention;
mod retry;
mod seal;
mod store;
mod summary;
#[cfg(test)]
mod tests;
mod writer;

pub use archive::Archive;
pub use check::Verdict;
pub use error::{ArchiveError, Damage, Point, format_time, parse_time};
pub use inspect::{Change, Difference};
pub use policy::{MemberPolicies, Policy};
pub use progress::Progress;
pub use restore::{CellArchives, Directory, Founded, Replayed, Sink, Target, bump_above};
pub use retention::{Expiry, Retention};
pub use seal::Keys;
pub use store::{Objects, StoreConfig, StoreError, open_store, record_mount};
pub use summary::{IncarnationSummary, Stretch};
pub use writer::{Feed, Writer, WriterConfig};
