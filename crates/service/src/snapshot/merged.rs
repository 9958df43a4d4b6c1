//! A combined snapshot of several cells. Each cell's snapshot goes to a temporary file, and their histories are merged
//! up to a revision that all of them have reached. Users, members and leases come from the home cell, unless it is
//! excluded.
//!
//! Each key comes from the cell that owns it at that revision. The result is compacted at the last move between cells,
//! because the cell that owns the moved keys lacks their earlier history.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write as _;
use std::sync::Arc;

use futures_util::future::try_join_all;
use tailwater_api::cells::Table;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::leasepb::Lease;
use tailwater_model::{CellTable, OpenMove, Slot, Slots};
use tailwater_rpc::answers::Answers;
use tailwater_rpc::status::{Code, Fault};
use tailwater_snapshot::{Change, History, Limits, RowRevision, Shape, SnapshotError, SnapshotReader, WriteError};

use super::{Ended, Planned, Row, Rows, SnapshotChunks, SnapshotThread, unknown};

/// Maximum number of attempts. The cells' snapshots don't fit together if a compaction or a move happens between them.
const ATTEMPTS_MAX: usize = 5;

/// The snapshots of several cells.
struct Merged {
    table: CellTable,
    /// A move whose leftover copy stands in for the keys of an excluded cell.
    held: Option<OpenMove>,
    files: Vec<SnapshotReader<File>>,
    /// The cell that each file came from, in table order.
    slots: Vec<Slot>,
    /// Rows after this revision are omitted.
    revision: i64,
}

/// A cell's next row.
struct Head {
    at: RowRevision,
    is_put: bool,
    bytes: Vec<u8>,
    lease: i64,
}

/// Merges `parts`, which are the `Maintenance.Snapshot` responses from the cells in `slots`. `open_again` asks these
/// cells for new ones. Must be called inside a tokio runtime.
///
/// # Errors
/// Fails if a thread can't be spawned.
pub fn merge<F: Future<Output = Result<Vec<Answers>, Fault>>>(
    table: Arc<CellTable>,
    slots: Slots,
    mut parts: Vec<Answers>,
    open_again: impl Fn() -> F + Send + 'static,
) -> Result<SnapshotChunks, Fault> {
    SnapshotThread::start(move |thread| {
        for attempt in 1..=ATTEMPTS_MAX {
            if attempt > 1 {
                parts = thread.runtime.block_on(open_again()).map_err(Ended::Failed)?;
            }
            let files = thread.runtime.block_on(async {
                tokio::select! {
                    files = try_join_all(parts.drain(..).map(download)) => files.map_err(Ended::Failed),
                    () = thread.pieces.closed() => Err(Ended::Gone),
                }
            })?;
            if let Some(planned) = plan(newest_table(&table, &files)?, slots.iter().collect(), files)? {
                return thread.send(&planned);
            }
        }
        Err(try_again("the snapshot's revision has been compacted"))
    })
}

async fn download(mut answers: Answers) -> Result<SnapshotReader<File>, Fault> {
    let no_room = |error| unknown(format!("a snapshot of several cells needs room in $TMPDIR or /tmp: {error}"));
    let mut file = tempfile::tempfile().map_err(no_room)?;
    while let Some(piece) = answers.decoded::<pb::SnapshotResponse>().await? {
        file.write_all(&piece.blob).map_err(no_room)?;
    }
    let reader = SnapshotReader::open(file, Limits::default()).map_err(unknown)?;
    reader.verify_trailer().map_err(unknown)?;
    Ok(reader)
}

/// Returns the table with the latest step of a move that the router or any of the cells has seen.
fn newest_table(routed: &CellTable, files: &[SnapshotReader<File>]) -> Result<CellTable, Ended> {
    let mut newest = routed.clone();
    for file in files {
        let Some(its) = file.cells()?.filter(|its| its.step > newest.message().step) else { continue };
        let its = CellTable::new(its).map_err(|error| Ended::Failed(unknown(error)))?;
        if !routed.lacks_steps_of(&its) || its.all() != routed.all() {
            return Err(try_again("a cell was added, replaced or removed during the snapshot"));
        }
        newest = its;
    }
    Ok(newest)
}

fn try_again(reason: &str) -> Ended {
    Ended::Failed(Fault::Other(Code::Unavailable, format!("tailwater: {reason}; try again")))
}

/// Returns `None` if a compaction or a move has passed the last revision that all files have.
fn plan(
    table: CellTable,
    slots: Vec<Slot>,
    files: Vec<SnapshotReader<File>>,
) -> Result<Option<Planned<Merged>>, Ended> {
    let mut facts = files[0].facts()?;
    let mut revision = i64::MAX;
    let mut compacted = Some(table.last_moved_at().0).filter(|since| *since > 0);
    let mut quotas = Vec::new();
    for (slot, file) in slots.iter().zip(&files) {
        quotas.extend(file.quotas()?.into_iter().filter(|it| table.owners_of_quota(&it.prefix).sole() == Some(*slot)));
        let own = file.facts()?;
        revision = revision.min(Shape::of(file, &own)?.revision);
        compacted = compacted.max(own.compacted());
    }
    if compacted > Some(revision) {
        return Ok(None);
    }
    facts.scheduled_compaction = compacted;
    facts.finished_compaction = compacted;
    let held = table.open_move().filter(|open| open.is_held && !slots.contains(&open.owner())).cloned();
    let merged = Merged { table, held, files, slots, revision };
    let leases = merged.leases()?;
    Planned::new(merged, revision, facts, leases, quotas).map(Some)
}

impl Merged {
    /// Returns the home cell's leases in snapshot file order. A lease may have ended before a cell deleted its keys.
    /// Such a lease is included with the minimum TTL, because its keys would otherwise never expire.
    fn leases(&self) -> Result<Vec<Lease>, Ended> {
        let mut leases = BTreeMap::new();
        // If the home cell is left out, fall back to the other cells' copies of the leases.
        for file in if self.slots[0] == Slot::HOME { &self.files[..1] } else { &self.files } {
            let mut held = file.leases()?;
            while let Some(lease) = held.next()? {
                leases.insert(lease.id.to_be_bytes(), lease);
            }
        }
        self.each_head(|head| {
            if head.lease != 0 {
                leases.entry(head.lease.to_be_bytes()).or_insert(Lease { id: head.lease, ttl: 1, remaining_ttl: 0 });
            }
            Ok(())
        })?;
        Ok(leases.into_values().collect())
    }

    fn each_head(&self, mut each: impl FnMut(&Head) -> Result<(), WriteError>) -> Result<(), Ended> {
        let mut histories = self.files.iter().map(SnapshotReader::history).collect::<Result<Vec<_>, _>>()?;
        let first = self.slots.iter().zip(&mut histories).map(|(slot, history)| self.next(*slot, history));
        let mut heads = first.collect::<Result<Vec<_>, _>>()?;
        let mut last = None::<RowRevision>;
        while let Some((_, slot)) =
            heads.iter().zip(0..).filter_map(|(head, slot)| Some((head.as_ref()?.at, slot))).min()
        {
            let next = self.next(self.slots[slot], &mut histories[slot])?;
            let mut head = std::mem::replace(&mut heads[slot], next).expect("the lowest head exists");
            // Cells may have used the same revisions before they joined, so bump the sub-revision to keep each row's
            // revision unique.
            head.at = last.map_or(head.at, |last| head.at.max(RowRevision { sub: last.sub + 1, ..last }));
            last = Some(head.at);
            each(&head)?;
        }
        Ok(())
    }

    /// Returns the cell whose file provides `key`.
    fn provider(&self, key: &[u8]) -> Slot {
        self.held
            .as_ref()
            .filter(|held| held.range.contains(key))
            .map_or_else(|| self.table.owner(key), OpenMove::other)
    }

    /// Returns a cell's next row. Skips the keys of other cells, which it may have from a move or from before it joined.
    fn next(&self, slot: Slot, history: &mut History<'_, File>) -> Result<Option<Head>, SnapshotError> {
        while let Some((at, change)) = history.next()?.filter(|(at, _)| at.main <= self.revision) {
            match change {
                Change::Put { key_value, encoded } if self.provider(&key_value.key) == slot => {
                    return Ok(Some(Head { at, is_put: true, bytes: encoded.to_vec(), lease: key_value.lease }));
                }
                Change::Delete { key } if self.provider(&key) == slot => {
                    return Ok(Some(Head { at, is_put: false, bytes: key, lease: 0 }));
                }
                _ => {}
            }
        }
        Ok(None)
    }
}

impl Rows for Merged {
    fn table(&self) -> Option<Table> {
        let mut table = self.table.without_secret();
        for slot in self.table.all().iter() {
            table.cells[slot.0].is_left_out = !self.slots.contains(&slot);
        }
        Some(table)
    }

    fn each(&self, mut each: impl FnMut(RowRevision, Row<'_>) -> Result<(), WriteError>) -> Result<(), Ended> {
        self.each_head(|head| each(head.at, if head.is_put { Row::Put(&head.bytes) } else { Row::Delete(&head.bytes) }))
    }
}

impl From<SnapshotError> for Ended {
    fn from(error: SnapshotError) -> Self {
        Self::Failed(unknown(error))
    }
}
