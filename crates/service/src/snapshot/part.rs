//! A snapshot of some keys at one revision, with what belongs to them and nothing about any others.

use std::collections::BTreeMap;

use prost::Message as _;
use tailwater_api::cells::Table;
use tailwater_api::leasepb::Lease;
use tailwater_api::mvccpb::KeyValue;
use tailwater_api::tenants::Settings;
use tailwater_model::{KeyRange, Scope};
use tailwater_rpc::status::Fault;
use tailwater_snapshot::{Auth, Facts, RowRevision, WriteError};

use super::{Ended, Planned, Row, Rows, STORAGE_VERSION, SnapshotChunks, SnapshotThread};

/// What such a snapshot holds.
pub struct Part {
    /// The ranges that were saved.
    pub scope: Scope,
    /// The revision at which they were read.
    pub revision: i64,
    /// The ID of the cluster's history.
    pub history_id: u64,
    /// All keys of the ranges.
    pub keys: Vec<KeyValue>,
    /// The TTL of each of the keys' leases, by ID.
    pub ttls: BTreeMap<i64, i64>,
    /// The users, roles and quotas that belong to the ranges.
    pub settings: Settings,
}

/// The keys, in the order in which they were written.
struct Keys(Vec<KeyValue>);

impl Part {
    /// Starts writing the snapshot. Auth is off in it, because it has no root. Must be called inside a tokio runtime.
    ///
    /// # Errors
    /// Fails if no thread can be started.
    pub fn open(self) -> Result<SnapshotChunks, Fault> {
        let Self { scope, revision, history_id, mut keys, ttls, settings: Settings { users, roles, quotas } } = self;
        keys.sort_by_key(|key_value| key_value.mod_revision);
        let mut leases: Vec<_> = ttls.into_iter().map(|(id, ttl)| Lease { id, ttl, remaining_ttl: 0 }).collect();
        // The snapshot file orders leases by the big-endian bytes of their IDs.
        leases.sort_unstable_by_key(|lease| lease.id.to_be_bytes());
        let facts = Facts {
            auth: Auth { is_enabled: false, revision: 1, users, roles },
            scheduled_compaction: Some(revision),
            finished_compaction: Some(revision),
            storage_version: Some(STORAGE_VERSION.to_owned()),
            ranges: scope.ranges().iter().map(KeyRange::to_etcd).map(|(key, end)| (key.into(), end.into())).collect(),
            history: history_id,
            ..Facts::default()
        };
        SnapshotThread::start(move |thread| thread.send(&Planned::new(Keys(keys), revision, facts, leases, quotas)?))
    }
}

impl Rows for Keys {
    fn table(&self) -> Option<Table> {
        None
    }

    fn each(&self, mut each: impl FnMut(RowRevision, Row<'_>) -> Result<(), WriteError>) -> Result<(), Ended> {
        for written_together in self.0.chunk_by(|one, next| one.mod_revision == next.mod_revision) {
            for (sub, key_value) in (0..).zip(written_together) {
                each(RowRevision { main: key_value.mod_revision, sub }, Row::Put(&key_value.encode_to_vec()))?;
            }
        }
        Ok(())
    }
}
