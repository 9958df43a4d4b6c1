//! Copies the source into the cell, through the raft log.

use std::fs::File;
use std::time::Duration;

use prost::Message as _;
use tailwater_api::mirror::{Empty, EndCopy, Lease, Piece, Records, Row, State, step::Change};
use tailwater_api::mvccpb::{Event, KeyValue, event::EventType};
use tailwater_plane::ProposeError;
use tailwater_snapshot::{self as snapshot, History, Shape, SnapshotError, SnapshotReader};

use crate::etcd::watch::BATCH_BYTES_MAX;
use crate::mirror::Shared;
use crate::report::Side;
use crate::trouble::blocking;
use crate::{OnlineCopy, Trouble, fence, metrics};

/// Delay between attempts to save the cell's data. Each attempt may read the whole store.
const KEEP_PAUSE: Duration = Duration::from_secs(3);

/// Replaces the cell's data with the source's, then applies the records that arrived in the meantime.
pub(super) async fn run(shared: &Shared) -> Result<(), Trouble> {
    let before = shared.state();
    keep_own_data(shared).await;
    let etcd = shared.connect_source(&before).await?;
    fence::refuse_foreign(shared, &etcd, &etcd.poll_alarms().await?.0).await?;
    shared.prepare_for_auth(&etcd, etcd.auth().await?.enabled).await?;
    shared.set_problem(Side::Source, None);
    tracing::info!(url = etcd.url, "copying etcd");
    ::metrics::counter!(metrics::COPIES).increment(1);
    let mut copy = OnlineCopy::take(&etcd, &shared.config.directory).await?;
    let snapshot = copy.snapshot.clone();
    let end = blocking(move || describe(&snapshot)).await??;
    // Check again, because auth may have been enabled just before the snapshot was taken.
    shared.prepare_for_auth(&etcd, end.auth_enabled).await?;
    shared.step(&before, Change::BeginCopy(Empty {})).await?;
    let state = State { epoch: before.epoch + 1, ..State::default() };
    let mut history = copy.snapshot.history()?;
    let mut pieces = 0;
    while let Some(rows) = next_rows(&mut history)? {
        shared.step(&state, Change::Piece(Piece { number: pieces, rows })).await?;
        pieces += 1;
    }
    drop(history);
    let end = EndCopy { pieces, source_cluster_id: etcd.cluster_id, ..end };
    match shared.step(&state, Change::EndCopy(end)).await {
        // Building a large store can take longer than the request timeout.
        Err(ProposeError::Timeout) => shared.settle().await,
        stepped => drop(stepped?),
    }
    while let Some(events) = copy.take_records()? {
        shared.step(&state, Change::Records(Records { events, ..Records::default() })).await?;
    }
    Ok(())
}

/// Waits until the cell's data has been saved. That data may be the only copy of some writes: a source that appears
/// only to have been compacted may also have been restored from a backup.
async fn keep_own_data(shared: &Shared) {
    // A store at revision 1 has never had a key.
    let Some(keep) = shared.keep.get().filter(|_| shared.revision() > 1) else { return };
    while let Err(reason) = keep().await {
        let problem = format!("The etcd won't be copied again until the mirror's own data is saved: {reason}.");
        shared.set_problem(Side::Source, Some(problem));
        tokio::time::sleep(KEEP_PAUSE).await;
    }
}

/// Reads the snapshot's metadata: everything except the rows.
fn describe(snapshot: &SnapshotReader<File>) -> Result<EndCopy, SnapshotError> {
    let facts = snapshot.facts()?;
    let Shape { revision, compacted, merge_point } = Shape::of(snapshot, &facts)?;
    let mut stored = snapshot.leases()?;
    let mut leases = Vec::new();
    while let Some(lease) = stored.next()? {
        leases.push(Lease { id: lease.id, ttl: lease.ttl });
    }
    let snapshot::Auth { revision: auth_revision, is_enabled: auth_enabled, users, roles } = facts.auth;
    Ok(EndCopy {
        revision,
        compacted,
        merge_point,
        leases,
        auth_revision,
        auth_enabled,
        users,
        roles,
        ..EndCopy::default()
    })
}

/// Reads the next chunk of rows. Returns `None` after the last row.
fn next_rows(history: &mut History<'_, File>) -> Result<Option<Vec<Row>>, Trouble> {
    let mut rows = Vec::new();
    let mut bytes = 0;
    while bytes < BATCH_BYTES_MAX
        && let Some((at, change)) = history.next()?
    {
        let (kind, kv) = match change {
            snapshot::Change::Bump => continue,
            snapshot::Change::Put { key_value, .. } => (EventType::Put, key_value),
            snapshot::Change::Delete { key } => {
                (EventType::Delete, KeyValue { key: key.into(), mod_revision: at.main, ..Default::default() })
            }
        };
        let too_many = |_| Trouble::Unsuitable(format!("its revision {} has too many changes", at.main));
        let event = Event { r#type: kind as i32, kv: Some(kv), prev_kv: None };
        bytes += event.encoded_len();
        rows.push(Row { sub: u32::try_from(at.sub).map_err(too_many)?, event: Some(event) });
    }
    Ok(Some(rows).filter(|rows| !rows.is_empty()))
}
