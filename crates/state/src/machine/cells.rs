//! A cell in a multi-cell cluster: its table of cells, the keys and revisions that it owns, and the steps that change
//! the table.
//!
//! Raising the cell's revision to R *closes* R: every later write gets a higher revision. A command can carry a minimum
//! revision, its *floor*, to which the cell's revision is raised. Because this goes through the raft log, a closed
//! revision is durable and the same on all members.

mod carry;
mod home_state;
mod identity;
mod moving;
mod range_copy;
mod repair;

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use tailwater_api::cells::{self, Add, Cell, Init, Join, Point, Table, step::Change};
use tailwater_api::errors::MOVE_UNDER_WAY;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::write::command::Command;
use tailwater_model::{CellTable, Fact, HistoryId, KeyRange, Keys, Position, Revision, Slot};

use super::{LeaseChange, Machine, MachineError, REPAIRS_LEVEL, TENANTS_LEVEL, encode, quota_in_the_way};
use crate::{Answer, ApplyError};
use home_state::Delta;
pub use identity::Verdict;
pub use range_copy::RangeCopy;

/// A floor may be at most this far above the current revision, so that a faulty node can't exhaust the revision
/// numbers.
pub const FLOOR_STEP_MAX: i64 = 1 << 48;

/// The machine's substate for a multi-cell cluster.
#[derive(Debug)]
pub(super) struct Cells {
    /// `None` in a standalone cell.
    pub(super) membership: Option<Membership>,
    pub(super) delta: Delta,
}

/// A cell's view of its cluster.
#[derive(Clone, Debug)]
pub(super) struct Membership {
    table: Arc<CellTable>,
    /// `None` after the cell joins, until it learns that it has been added. Also `None` while the cell is detached.
    slot: Option<Slot>,
    /// The home cell's history ID and position, from the last home state that this cell applied.
    heard: (HistoryId, Position),
    /// Log positions that other cells are known to have reached; at most one per cell.
    points: Vec<Point>,
    /// The table ID of the cluster that this cell left, or 0 if it hasn't left one.
    left: u64,
    /// The step of a move in which this cell last applied a seal.
    sealed: u64,
}

impl Membership {
    /// Loads the stored row. [`Machine::find_slot`] fills in the slot later.
    pub(super) fn load(state: cells::State) -> Option<Self> {
        let table = Arc::new(CellTable::new(state.table?).ok()?);
        let heard = (HistoryId(state.heard_history), Position(state.heard));
        Some(Self { table, slot: None, heard, points: state.points, left: state.left, sealed: state.sealed })
    }
}

impl Machine {
    /// Returns the table of cells, if this cell belongs to a multi-cell cluster.
    pub fn table(&self) -> Option<&Arc<CellTable>> {
        self.cells.membership.as_ref().map(|cells| &cells.table)
    }

    /// Returns the table of cells to include in a snapshot of this store, if some keys are held by other cells or have
    /// ever moved.
    pub(crate) fn table_of_own_keys(&self) -> Option<Table> {
        let table = self.table().filter(|table| table.has_several() || table.has_moves())?;
        // A restored cell isn't in its table yet.
        let own = table.slot_of(self.cluster_id).or_else(|| table.named(&table.message().part).ok());
        let mut shown = Table { detached: 0, part: String::new(), restored_at: 0, ..table.without_secret() };
        for (slot, cell) in shown.cells.iter_mut().enumerate() {
            cell.is_left_out = !cell.is_removed && own != Some(Slot(slot));
        }
        Some(shown)
    }

    /// Whether this cell grants and expires leases, and manages users. Otherwise it holds copies from the home cell.
    pub(super) fn is_home(&self) -> bool {
        self.cells.membership.as_ref().is_none_or(|cells| cells.slot == Some(Slot::HOME))
    }

    /// The revision of the next write.
    #[inline]
    pub(super) fn next_revision(&self) -> Revision {
        match self.cells.membership.as_ref().and_then(|cells| cells.slot) {
            Some(slot) => slot.revision_after(self.state.revision),
            None => self.state.revision.next(),
        }
    }

    /// Raises the revision to a command's floor. A standalone cell's revisions stay consecutive.
    #[inline]
    pub fn raise_to(&mut self, floor: Revision) -> Result<(), ApplyError> {
        if floor > self.state.revision && self.cells.membership.is_some() {
            self.state.revision = self.checked(floor)?;
        }
        Ok(())
    }

    /// Rejects a command that belongs to another cell.
    #[inline]
    pub(super) fn check_cell(&self, command: &Command) -> Result<(), ApplyError> {
        let Some(Membership { table, slot, .. }) = &self.cells.membership else { return Ok(()) };
        let serves = |keys| table.serves(*slot, self.state.revision, keys);
        let is_own = match command {
            Command::Put(put) => serves(Keys::Range(&put.key, &[])),
            Command::DeleteRange(delete) => serves(Keys::Range(&delete.key, &delete.range_end)),
            Command::Txn(txn) => serves(Keys::Txn(txn)),
            Command::Quotas(request) => {
                let prefix = request.changed().map(|quota| &quota.prefix);
                prefix.map_or(Ok(()), |prefix| self.check_not_moving(table, prefix, request))?;
                prefix.map(|prefix| table.owners_of_quota(prefix)).unwrap_or_default().is_within(*slot)
            }
            // The end of a lease would delete keys of the frozen range. Both commands are retried.
            Command::LeaseRevoke(_) | Command::LeaseExpire(_) if table.frozen().is_some() => false,
            // The operator must be able to log in to a restored cell.
            Command::AuthTokenSecret(_) if table.is_detached() => true,
            command if super::changes_data(command) || super::changes_auth(command) => *slot == Some(Slot::HOME),
            _ => true,
        };
        if is_own { Ok(()) } else { Err(ApplyError::OtherCell) }
    }

    pub(super) fn cells_step(&mut self, step: cells::Step) -> Result<Answer, MachineError> {
        if self.mirror.state.involves_etcd() {
            return Err(refused("a mirror can't be part of a multi-cell cluster; finish the move first").into());
        }
        match step.change.ok_or(MachineError::Unknown)? {
            Change::Init(init) => self.init(init)?,
            Change::Join(join) => self.join(join)?,
            Change::Add(add) => self.add_cell(add)?,
            Change::Locate(cell) => self.locate(self.home_table()?, cell)?,
            Change::Hear(home_state) => self.hear(home_state)?,
            Change::Close(_) => {}
            Change::Meet(contact) => self.meet(&contact)?,
            Change::Remember(told) => self.remember(told.points),
            Change::Install(install) => self.install(install)?,
            Change::Attach(attach) => self.attach_to(attach)?,
            Change::Retire(retire) => self.retire(retire)?,
            Change::Leave(init) => self.leave(init)?,
            Change::Moving(step) => {
                self.move_step(step.step, step.change.ok_or(MachineError::Unknown)?, step.quotas)?
            }
            Change::Order(order) => self.set_table(checked_table(Table { order, ..self.home_table()? })?),
        }
        Ok(Answer::Done)
    }

    /// Finds this cell's slot in the table. Call this once all rows are loaded.
    pub(super) fn find_slot(&mut self) {
        if let Some(cells) = &mut self.cells.membership {
            cells.slot = cells.table.slot_of(self.cluster_id);
        }
    }

    fn init(&mut self, Init { name, secret }: Init) -> Result<(), ApplyError> {
        if self.cells.membership.is_some() {
            return self.home_table().map(drop);
        }
        let home = Cell { cluster_id: self.cluster_id, name, peer_urls: self.peer_urls(), ..Cell::default() };
        self.cells.delta = Delta::from(self.state.applied);
        self.set_table(checked_table(Table { cells: vec![home], secret, ..Table::default() })?);
        Ok(())
    }

    fn join(&mut self, Join { home, spans, revision }: Join) -> Result<(), ApplyError> {
        let home = home.unwrap_or_default();
        if self.table().is_some_and(|table| table.is_detached()) {
            return Err(ApplyError::OtherCell);
        }
        if home.cluster_id == self.cluster_id || self.cells.membership.is_some() && self.is_home() && self.left() == 0 {
            return Err(refused(
                "the specified cell is already the home cell of a cluster; specify a separately created cell, with \
                 different peer URLs",
            ));
        }
        let own = Cell { cluster_id: self.cluster_id, spans, ..Cell::default() };
        let planned = checked_table(Table { cells: vec![home.clone(), own], ..Table::default() })?;
        self.check_fits(&planned, Slot(1))?;
        match &self.cells.membership {
            _ if self.left() != 0 => {}
            Some(Membership { table, slot: Some(_), .. }) if table.cells()[0].cluster_id == home.cluster_id => {
                return Ok(());
            }
            Some(Membership { slot: Some(_), .. }) => {
                return Err(refused("the new cell already belongs to a different cluster"));
            }
            _ => {}
        }
        // A cell restored from a backup may be missing revisions that it has already sent to clients.
        let since = self.fresh_revision(Revision(revision))?;
        self.stop_lease_timers();
        self.cells.membership = None;
        self.set_table(checked_table(Table { cells: vec![home], ..Table::default() })?);
        self.compact_at(since);
        Ok(())
    }

    fn add_cell(&mut self, Add { cell, revision }: Add) -> Result<(), ApplyError> {
        let mut table = self.home_table()?;
        let mut cell = cell.unwrap_or_default();
        let mut present = table.cells.iter().filter(|it| !it.is_removed);
        if let Some(known) = present.find(|it| it.cluster_id == cell.cluster_id || it.name == cell.name) {
            let is_same = (known.cluster_id, &known.spans) == (cell.cluster_id, &cell.spans);
            let text = format!("the table has the cell {} already, with other members or other ranges", known.name);
            return if is_same { Ok(()) } else { Err(refused(text)) };
        }
        if table.moving.is_some() {
            return Err(refused(MOVE_UNDER_WAY));
        }
        let since = self.fresh_revision(Revision(revision))?;
        let held = cell.spans.iter().find_map(|span| self.first_key(&span.into()));
        cell.since = since.0;
        table.cells.push(cell);
        let table = checked_table(table)?;
        if let Some(key) = held {
            let remedy = "Add the cell without ranges, and then run `tailwater cells move`";
            return Err(refused(format!("the range is not empty: the home cell holds the key \"{key}\". {remedy}")));
        }
        self.check_quotas_stay(&table, Slot::HOME)?;
        self.state.revision = self.state.revision.max(since);
        self.set_table(table);
        Ok(())
    }

    /// Fails if this cell has a key or a quota outside the ranges that `planned` gives to `slot`.
    fn check_fits(&self, planned: &CellTable, slot: Slot) -> Result<(), ApplyError> {
        // A cell may still have its copy of a range that is moving. The sweep deletes that copy.
        let with_copy = planned.open_move().filter(|open| open.other() == slot);
        let with_copy = with_copy.map(|open| checked_table(planned.with_moved(&open.range, slot, Revision(0))));
        let allowed = with_copy.transpose()?;
        let parts = allowed.as_ref().unwrap_or(planned).split(&KeyRange::all());
        let mut others = parts.into_iter().filter(|(owner, _)| *owner != slot);
        if let Some(key) = others.find_map(|(_, range)| self.first_key(&range)) {
            return Err(refused(format!("the new cell has the key \"{key}\", which is outside of its ranges")));
        }
        if self.level < TENANTS_LEVEL {
            return self.check_quotas_stay(planned, slot);
        }
        // The quota of keys that have moved away, or were moving here, is dropped with the new table.
        let stays = |prefix: &&Bytes| {
            let is_copied = planned.open_move().is_some_and(|open| open.range.contains(prefix));
            !is_copied && planned.moved_at(prefix, &[]) == Revision(0)
        };
        self.foreign_quotas(planned, slot).find(stays).map_or(Ok(()), |prefix| Err(refused(quota_in_the_way(prefix))))
    }

    fn stop_lease_timers(&mut self) {
        self.output.leases.extend(self.leases.keys().map(|id| LeaseChange::Gone(*id)));
    }

    fn locate(&mut self, mut table: Table, cell: Cell) -> Result<(), ApplyError> {
        if let Some(known) = table.cells.iter_mut().find(|known| known.cluster_id == cell.cluster_id) {
            known.peer_urls = cell.peer_urls;
        }
        self.set_table(checked_table(table)?);
        Ok(())
    }

    /// Returns a revision above both this cell's revision and `other`, at which no cell has a record. Returns 0 if
    /// nothing was ever written.
    fn fresh_revision(&self, other: Revision) -> Result<Revision, ApplyError> {
        let newest = self.checked(other)?.max(self.state.revision);
        Ok(if newest > Revision(1) { newest.next() } else { Revision(0) })
    }

    pub(super) fn checked(&self, floor: Revision) -> Result<Revision, ApplyError> {
        let is_near = floor.0.saturating_sub(self.state.revision.0) <= FLOOR_STEP_MAX;
        if is_near { Ok(floor) } else { Err(ApplyError::FutureRevision) }
    }

    /// Closes `revision` and compacts the history up to it, unless that was already done.
    fn compact_at(&mut self, revision: Revision) {
        if revision > self.state.compacted {
            self.state.revision = self.state.revision.max(revision);
            self.compact(pb::CompactionRequest { revision: revision.0, physical: false }).expect("within the history");
        }
    }

    fn first_key(&self, range: &KeyRange) -> Option<String> {
        let found = self.index.range(range, self.state.revision, 1);
        found.first().map(|meta| meta.key[..meta.key.len().min(200)].escape_ascii().to_string())
    }

    fn peer_urls(&self) -> Vec<String> {
        self.members.values().flat_map(|member| member.peer_urls.clone()).collect()
    }

    fn home_table(&self) -> Result<Table, ApplyError> {
        self.table().filter(|_| self.is_home()).map(|table| table.message().clone()).ok_or(ApplyError::OtherCell)
    }

    fn set_table(&mut self, table: CellTable) {
        let table = Arc::new(table);
        let before = self.cells.membership.take();
        let slot = table.slot_of(self.cluster_id);
        // Each step of a move starts at a revision of its own, above all that this cell has served under the old table.
        if slot.is_some() && before.as_ref().is_some_and(|it| it.table.message().step != table.message().step) {
            self.state.revision = self.state.revision.next().max(table.last_moved_at());
        }
        // A sealed target has the quotas of a range that it doesn't own yet. That ends with the step of the seal.
        let is_sealed = before.as_ref().is_some_and(|it| table.frozen().is_some() && it.sealed == table.message().step);
        if let Some(own) = slot.filter(|_| self.level >= TENANTS_LEVEL && !is_sealed) {
            self.drop_foreign_quotas(&table, own);
        }
        self.output.facts.push(Fact::Cells(table.clone()));
        let mut cells = match before {
            Some(before) => Membership { table, slot, ..before },
            None => Membership { table, slot, heard: Default::default(), points: Vec::new(), left: 0, sealed: 0 },
        };
        cells.points.retain(|point| identity::slot_at(&cells.table, point).is_some());
        self.cells.membership = Some(cells);
        self.store_cells();
        self.store_layout();
    }

    fn store_cells(&mut self) {
        let Some(cells) = &self.cells.membership else { return };
        let (history, heard) = cells.heard;
        let state = cells::State {
            table: Some(cells.table.message().clone()),
            heard: heard.0,
            heard_history: history.0,
            points: cells.points.clone(),
            left: cells.left,
            sealed: cells.sealed,
        };
        self.store(encode::CELLS.to_vec(), Some(encode::sealed(state.encode_to_vec())));
    }

    /// Stores the table of cells for the archive. It has a separate row, because the cell's main row changes with every
    /// home state.
    pub(super) fn store_layout(&mut self) {
        let part = self.table().and_then(|table| table.as_part(self.cluster_id));
        if let Some(part) = part.filter(|_| self.level >= REPAIRS_LEVEL) {
            self.store(encode::LAYOUT.to_vec(), Some(encode::sealed(part.encode_to_vec())));
        }
    }
}

fn checked_table(table: Table) -> Result<CellTable, ApplyError> {
    CellTable::new(table).map_err(ApplyError::TableRefused)
}

fn refused(reason: impl Into<String>) -> ApplyError {
    ApplyError::TableRefused(reason.into())
}
