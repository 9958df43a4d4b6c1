//! Writes etcd snapshot files as a single stream, and reads them page by page.
//!
//! This crate is part of the Tailwater server. Other programs should use `tailwater-client`.
//!
//! A snapshot is a bbolt database followed by its 32-byte SHA-256 checksum. `etcdctl snapshot save` saves the stream
//! from a server to a file, and `etcdutl` checks and restores that file. This makes snapshots the way to move data
//! between etcd and Tailwater, in either direction.
//!
//! * [`SnapshotWriter`] takes the rows of a store at one revision, in revision order, and streams the file to any sink.
//!   The size is known in advance from a pass over the row lengths ([`SnapshotPlanner`]).
//! * [`SnapshotReader`] reads the history, leases and [`Facts`] from a snapshot, or from `member/snap/db` in a data
//!   directory, even if etcd was killed. It treats all input as untrusted.
//! * Both build on [`bolt`], which handles pages and trees, and [`schema`], which describes the rows that etcd stores.
//!
//! ```
//! use tailwater_snapshot::{Facts, RowRevision, SnapshotPlanner, SnapshotReader, SnapshotWriter};
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let facts = Facts { storage_version: Some("3.6.0".to_owned()), term: 2, ..Facts::default() };
//! let at = RowRevision { main: 2, sub: 0 };
//! // key "k", create_revision 2, mod_revision 2, version 1, value "v"
//! let key_value = b"\n\x01k\x10\x02\x18\x02\x20\x01*\x01v";
//!
//! let mut planner = SnapshotPlanner::new(&facts)?;
//! planner.put(at, key_value.len())?;
//! planner.end_history(2)?;
//! let plan = planner.finish()?;
//!
//! let mut writer = SnapshotWriter::new(Vec::new(), plan, &facts)?;
//! writer.put(at, key_value)?;
//! writer.end_history(2)?;
//! let snapshot = writer.finish()?;
//! assert_eq!(snapshot.len() as u64, plan.snapshot_bytes());
//!
//! let reader = SnapshotReader::open(snapshot, Default::default())?;
//! reader.verify_trailer()?;
//! assert_eq!(reader.status()?.keys, 1);
//! # Ok(())
//! # }
//! ```
//!
//! Why not use a bbolt crate? The existing one (`bbolt-rs`, a port of the whole database) memory-maps the file with
//! `unsafe` code, panics on corrupt pages, and writes through transactions to a seekable file. A write-once file needs
//! none of a database's complex machinery, and a backup reader must above all survive corrupt backups.
//!
//! This crate doesn't depend on where rows come from or where they go, and it opens no files or sockets.

pub mod bolt;
mod digest;
mod reader;
pub mod schema;
mod shape;
mod status;
#[cfg(test)]
mod tests;

mod writer;

pub use bolt::{Limits, ReadAt, ReadError, WriteError};
pub use digest::Sha256;
pub use reader::{Change, History, Leases, SnapshotError, SnapshotReader};
pub use schema::{Auth, ConfState, Downgrade, Facts, Member, RowError, RowKey, RowRevision};
pub use shape::Shape;
pub use status::SnapshotStatus;
pub use writer::{SnapshotPlan, SnapshotPlanner, SnapshotWriter, TRAILER_BYTES};

/// The TTL that our snapshots record for a lease whose real TTL is unknown.
pub const UNKNOWN_TTL: i64 = 1;
