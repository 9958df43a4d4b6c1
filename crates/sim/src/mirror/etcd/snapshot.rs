//! The simulated etcd's snapshot, as a real bbolt file.

use prost::Message as _;
use tailwater_api::leasepb::Lease;
use tailwater_api::mvccpb::event::EventType;
use tailwater_snapshot::{Facts, RowRevision, SnapshotPlanner, SnapshotWriter, WriteError};

use super::{Store, keys_after, up_to};

impl Store {
    pub(in crate::mirror) fn snapshot(&self) -> Result<Vec<u8>, WriteError> {
        let compacted = Some(self.compacted).filter(|compacted| *compacted > 0);
        let facts = Facts { scheduled_compaction: compacted, finished_compaction: compacted, ..Facts::default() };
        let leases: Vec<Lease> =
            self.leases.iter().map(|(&id, &(ttl, _))| Lease { id, ttl, remaining_ttl: 0 }).collect();
        let rows = self.rows();
        let mut planner = SnapshotPlanner::new(&facts)?;
        for (at, kind, bytes) in &rows {
            if *kind == EventType::Put { planner.put(*at, bytes.len()) } else { planner.delete(*at, bytes.len()) }?;
        }
        planner.end_history(self.revision())?;
        leases.iter().try_for_each(|lease| planner.lease(lease))?;
        let mut writer = SnapshotWriter::new(Vec::new(), planner.finish()?, &facts)?;
        for (at, kind, bytes) in &rows {
            if *kind == EventType::Put { writer.put(*at, bytes) } else { writer.delete(*at, bytes) }?;
        }
        writer.end_history(self.revision())?;
        leases.iter().try_for_each(|lease| writer.lease(lease))?;
        writer.finish()
    }

    /// Returns the rows that remain after compaction. Each holds a put's message or a deleted key.
    fn rows(&self) -> Vec<(RowRevision, EventType, Vec<u8>)> {
        let live = keys_after(up_to(&self.records, self.compacted));
        let events = self.records.iter().flat_map(|record| (0..).zip(record));
        let rows = events.filter_map(|(sub, event)| {
            let kv = event.kv.as_ref()?;
            let bytes = if event.r#type() == EventType::Put { kv.encode_to_vec() } else { kv.key.to_vec() };
            let is_kept = kv.mod_revision >= self.compacted || live.get(&kv.key) == Some(kv);
            is_kept.then_some((RowRevision { main: kv.mod_revision, sub }, event.r#type(), bytes))
        });
        rows.collect()
    }
}
