//! The schema of etcd's database, as written by etcd 3.6 and read by 3.5 to 3.7.
//!
//! | bucket | key | value |
//! |---|---|---|
//! | `key` | revision: main (8 bytes, big endian), `_`, sub (8, big endian), and `t` when the key was deleted | `mvccpb.KeyValue`, with only `key` set for a delete. An empty value means no change: `etcdutl snapshot restore --bump-revision` writes such a row at the revision that it jumps to |
//! | `lease` | id (8, big endian) | `leasepb.Lease` |
//! | `alarm` | `etcdserverpb.AlarmMember` | empty |
//! | `auth` | `authEnabled`, `authRevision` | 1 byte, 0 or 1; 8 bytes, big endian |
//! | `authUsers`, `authRoles` | name | `authpb.User`, `authpb.Role` |
//! | `members` | id, as up to 16 hexadecimal digits without leading zeros | JSON, see [`Member`] |
//! | `members_removed` | id, as above | `removed` |
//! | `cluster` | `clusterVersion`, `downgrade` | version as text; JSON, see [`Downgrade`] |
//! | `meta` | `consistent_index`, `term` | 8 bytes, big endian |
//! | | `confState` | JSON, see [`ConfState`] |
//! | | `scheduledCompactRev`, `finishedCompactRev` | a revision as in `key`, sub 0 |
//! | | `storageVersion` | version as text |
//! | | `tailwaterRanges` | JSON, see [`Facts::ranges`]. etcd ignores this row, which exists only if keys are left out |
//! | | `tailwaterHistory` | 8 bytes, big endian, see [`Facts::history`]. etcd ignores this row |
//! | `tailwaterCells` | `table` | `tailwater.cells.v1.Table` without its secret, in a snapshot of several cells. etcd ignores it |
//! | `tailwaterQuotas` | a serial number (8, big endian) | `tailwater.tenants.v1.Quota`. etcd ignores this bucket, which exists only if it has rows |
//!
//! All ten of etcd's buckets are written, even if empty, because etcd's tools assume that some of them exist. The reader ignores
//! rows that aren't in this table.

mod facts;
mod members;
mod names;
mod revision;

pub use facts::{Auth, Facts};
pub(crate) use facts::{FactRows, FactsReader};
pub use members::{ConfState, Downgrade, Member};
pub use revision::{RowKey, RowRevision};

use std::fmt;

/// Bucket names.
pub(crate) mod bucket {
    pub(crate) const ALARM: &str = "alarm";
    pub(crate) const AUTH: &str = "auth";
    pub(crate) const AUTH_ROLES: &str = "authRoles";
    pub(crate) const AUTH_USERS: &str = "authUsers";
    pub(crate) const CLUSTER: &str = "cluster";
    pub(crate) const KEY: &str = "key";
    pub(crate) const LEASE: &str = "lease";
    pub(crate) const MEMBERS: &str = "members";
    pub(crate) const MEMBERS_REMOVED: &str = "members_removed";
    pub(crate) const META: &str = "meta";
    pub(crate) const CELLS: &str = "tailwaterCells";
    pub(crate) const QUOTAS: &str = "tailwaterQuotas";
    /// The buckets that make up [`super::Facts`].
    pub(crate) const FACTS: [&str; 8] = [ALARM, AUTH, AUTH_ROLES, AUTH_USERS, CLUSTER, MEMBERS, MEMBERS_REMOVED, META];
}

/// A row that doesn't match etcd's schema.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("bucket {bucket}, row {key}: {what}")]
pub struct RowError {
    /// The bucket.
    pub bucket: &'static str,
    /// The row's key, escaped.
    pub key: String,
    /// A description of the problem.
    pub what: String,
}

impl RowError {
    pub(crate) fn new(bucket: &'static str, key: &[u8], what: impl fmt::Display) -> Self {
        // Keys can be up to 32 KiB long, so truncate the key for the message.
        let shown = &key[..key.len().min(64)];
        Self { bucket, key: shown.escape_ascii().to_string(), what: what.to_string() }
    }
}
