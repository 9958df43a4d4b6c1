//! A snapshot of the keys in a fanout's memory. If a majority of members is lost, these keys may be the last copy of
//! some writes.
//!
//! The snapshot has no history and no quotas. A fanout doesn't know lease TTLs, so each lease gets [`UNKNOWN_TTL`]. If it
//! holds only some ranges, the snapshot names them, so that a restore doesn't take the other keys for deleted.

use std::collections::BTreeMap;
use std::sync::Arc;

use tailwater_api::cells::Table;
use tailwater_api::leasepb::Lease;
use tailwater_fanout::Fanout;
use tailwater_model::{Event, KeyRange, Revision, Source, SourceError};
use tailwater_rpc::status::Fault;
use tailwater_snapshot::{Facts, RowRevision, UNKNOWN_TTL, WriteError};

use super::asked::refused;
use super::{Ended, Planned, Row, Rows, STORAGE_VERSION, SnapshotChunks, SnapshotThread, facts, unknown};

/// Number of bytes of key data to read at a time. The values are shared, not copied.
const CHUNK_BYTES: usize = 64 << 20;

struct Memory {
    /// One put per key, in revision order.
    events: Vec<Arc<Event>>,
    table: Option<Table>,
}

/// Starts a snapshot of `fanout`, whose cell has the ID `cluster_id`.
pub(crate) fn open(fanout: &Fanout, cluster_id: u64) -> Result<SnapshotChunks, Fault> {
    let scope = fanout.scope().clone();
    let source = fanout.source();
    let state = fanout.snapshot();
    let mut table = state.cells.as_ref().map(|table| table.without_secret());
    for cell in table.iter_mut().flat_map(|table| &mut table.cells) {
        cell.is_left_out = !cell.is_removed && cell.cluster_id != cluster_id;
    }
    SnapshotThread::start(move |thread| {
        let (revision, events) = live_keys(&*source, scope.spans()).map_err(|error| Ended::Failed(unknown(error)))?;
        if events.last().is_some_and(|event| event.revision() > revision) || source.transfer_end() > revision {
            return Err(Ended::Failed(refused(
                "this fanout is still receiving writes; take the snapshot without --from-memory",
            )));
        }
        let ids = events.iter().map(|event| event.lease().0).filter(|id| *id != 0);
        // The snapshot file orders leases by the big-endian bytes of their IDs.
        let leases: BTreeMap<_, _> =
            ids.map(|id| (id.to_be_bytes(), Lease { id, ttl: UNKNOWN_TTL, remaining_ttl: 0 })).collect();
        let facts = Facts {
            auth: facts::auth(&state.auth),
            scheduled_compaction: Some(revision.0),
            finished_compaction: Some(revision.0),
            storage_version: Some(STORAGE_VERSION.to_owned()),
            ranges: scope.ranges().iter().map(KeyRange::to_etcd).map(|(key, end)| (key.into(), end.into())).collect(),
            ..Facts::default()
        };
        let leases = leases.into_values().collect();
        thread.send(&Planned::new(Memory { events, table }, revision.0, facts, leases, Vec::new())?)
    })
}

fn live_keys(source: &dyn Source, ranges: &[KeyRange]) -> Result<(Revision, Vec<Arc<Event>>), SourceError> {
    let (begun, _) = source.transfer_begin()?;
    let mut events = Vec::new();
    for range in ranges {
        let mut chunk = source.transfer(range, None, CHUNK_BYTES)?;
        events.extend(chunk.events);
        while let Some(after) = chunk.resume_after {
            chunk = source.transfer(range, Some(&after), CHUNK_BYTES)?;
            events.extend(chunk.events);
        }
    }
    events.sort_unstable_by_key(|event| (event.revision(), event.sub()));
    Ok((begun.revision, events))
}

impl Rows for Memory {
    fn table(&self) -> Option<Table> {
        self.table.clone()
    }

    fn each(&self, mut each: impl FnMut(RowRevision, Row<'_>) -> Result<(), WriteError>) -> Result<(), Ended> {
        for event in &self.events {
            each(RowRevision { main: event.revision().0, sub: i64::from(event.sub()) }, Row::Put(&event.key_value()))?;
        }
        Ok(())
    }
}
