//! The home state: the table of cells, the compacted revision, users and leases, as of one log position in the
//! home cell.
//!
//! A cell applies a home state only if it continues from the home cell position that the cell last applied. The cell
//! therefore learns of all ended leases in order, and every lease that it holds a copy of was alive at that position.

use std::collections::{BTreeMap, VecDeque};

use tailwater_api::cells::{Cell, Grant, HomeState, HomeStateRequest, Leases, Point};
use tailwater_api::tail::AuthState;
use tailwater_model::{AuthFacts, HistoryId, LeaseId, Position, Revision, Slot};

use super::{checked_table, refused};
use crate::machine::{LeaseRecord, Machine, REPAIRS_LEVEL, encode, rows_of};
use crate::{ApplyError, Auth};

/// The maximum number of ended leases that the home cell tracks. A cell that has missed more than this receives the
/// full lease list.
const ENDED_MAX: usize = 1 << 16;

/// Recent changes in the home cell. They aren't stored, and never affect its replicated state.
#[derive(Debug, Default)]
pub(in crate::machine) struct Delta {
    /// The position after which all changes are tracked.
    since: Position,
    ended: VecDeque<(Position, LeaseId)>,
    /// The position of the last change to users or roles, or `since` if none is known.
    pub(in crate::machine) auth: Position,
}

impl From<Position> for Delta {
    fn from(since: Position) -> Self {
        Self { since, auth: since, ..Self::default() }
    }
}

impl Machine {
    /// Records that a lease has ended, so that the other cells can be notified.
    pub(in crate::machine) fn note_ended(&mut self, id: LeaseId) {
        if self.cells.membership.is_none() || !self.is_home() {
            return;
        }
        let delta = &mut self.cells.delta;
        delta.ended.push_back((self.state.applied, id));
        if delta.ended.len() > ENDED_MAX
            && let Some((position, _)) = delta.ended.pop_front()
        {
            delta.since = position;
        }
    }

    /// Returns the request that this cell's leader sends to the home cell, or `None` if this cell doesn't follow one.
    pub fn home_state_request(&self) -> Option<HomeStateRequest> {
        let cells = self.cells.membership.as_ref().filter(|cells| !self.is_home() && !cells.table.is_detached())?;
        let (history, heard) = cells.heard;
        Some(HomeStateRequest {
            heard: heard.0,
            heard_history: history.0,
            leases: Vec::new(),
            cluster_id: self.cluster_id,
            peer_urls: self.peer_urls(),
            remembered: self.remembered(cells.table[Slot::HOME].cluster_id),
            since: cells.slot.map(|slot| cells.table[slot].since),
        })
    }

    /// Returns the home state for a cell's request. Also returns the cells whose peer URLs in the table are out of
    /// date.
    pub fn home_state(&self, request: &HomeStateRequest) -> Result<(HomeState, Vec<Cell>), ApplyError> {
        let mut table = self.home_table()?;
        let after = Position(request.heard);
        // If this home cell was rolled back, sending its state would revoke the leases that it lost in the rollback.
        if request.remembered.is_some_and(|point| !self.has_passed(&point)) {
            return Err(ApplyError::OtherCell);
        }
        let is_known = HistoryId(request.heard_history) == self.state.history
            && (self.cells.delta.since..=self.state.applied).contains(&after);
        let ended = self.cells.delta.ended.iter().rev().take_while(|(position, _)| is_known && *position > after);
        // A cell that hasn't applied a home state yet got its leases from a backup, so it can match them only by ID.
        let granted = |lease: &LeaseRecord| if after == Position(0) { 0 } else { lease.granted.0 };
        let grant = |(id, lease): (&LeaseId, &LeaseRecord)| Grant { id: id.0, position: granted(lease) };
        let mut moved = Vec::new();
        for (id, since, urls) in
            [(self.cluster_id, None, &self.peer_urls()), (request.cluster_id, request.since, &request.peer_urls)]
        {
            let cell =
                table.cells.iter_mut().find(|it| it.cluster_id == id && since.is_none_or(|since| since == it.since));
            if let Some(cell) = cell.filter(|cell| cell.peer_urls != *urls) {
                cell.peer_urls.clone_from(urls);
                moved.push(Cell { cluster_id: id, peer_urls: urls.clone(), ..Cell::default() });
            }
        }
        // A replacement home cell starts without history. Don't pass that on as a compaction, because the other cells
        // keep theirs.
        let compacted = Some(self.state.compacted.0).filter(|compacted| *compacted > table.cells[0].since).unwrap_or(0);
        let (opened, ttls) =
            request.leases.iter().filter_map(|id| Some((*id, self.leases.get(&LeaseId(*id))?.ttl))).unzip();
        let home_state = HomeState {
            after: after.0,
            position: self.state.applied.0,
            history: self.state.history.0,
            table: Some(table),
            revision: self.state.revision.0,
            compacted,
            term: self.state.applied_term.0,
            auth: (!is_known || self.cells.delta.auth > after).then(|| self.auth.to_facts().into()),
            ended: ended.map(|(_, id)| id.0).collect(),
            all: (!is_known).then(|| Leases { grants: self.leases.iter().map(grant).collect() }),
            opened,
            ttls,
        };
        Ok((home_state, moved))
    }

    /// Applies the home state.
    pub(super) fn hear(&mut self, home_state: HomeState) -> Result<(), ApplyError> {
        let cells =
            self.cells.membership.as_ref().filter(|cells| cells.slot != Some(Slot::HOME) && !cells.table.is_detached());
        let cells = cells.filter(|cells| cells.heard.1 == Position(home_state.after)).ok_or(ApplyError::OtherCell)?;
        let table = checked_table(home_state.table.unwrap_or_default())?;
        let compacted = self.checked(Revision(home_state.compacted))?;
        let has_repairs = self.level >= REPAIRS_LEVEL;
        if has_repairs && cells.slot.is_some_and(|own| !cells.table.continues_with(&table, own)) {
            return Err(ApplyError::OtherCell);
        }
        let auth = home_state.auth.map(decoded_auth).transpose()?;
        let Cell { cluster_id, since, .. } = table[Slot::HOME];
        let point = Point {
            cluster_id,
            since,
            history: home_state.history,
            position: home_state.position,
            term: home_state.term,
        };
        let floor = self.checked(Revision(home_state.revision))?;
        let since = table.slot_of(self.cluster_id).map(|slot| Revision(table.cells()[slot.0].since));
        if table != *cells.table {
            self.set_table(table);
        }
        // A cell that hasn't been added yet doesn't own any revisions, so it can't delete keys.
        let Some(since) = since else { return Ok(()) };
        self.state.revision = self.state.revision.max(floor);
        self.compact_at(since.max(compacted));
        if let Some(auth) = auth {
            self.replace_auth(auth);
        }
        let ended = match home_state.all {
            Some(all) => self.ended_among(&all, Position(home_state.after)),
            None => home_state.ended.into_iter().rev().map(LeaseId).collect(),
        };
        for id in ended {
            self.revoke(id);
        }
        let mut ttls = home_state.ttls.into_iter().filter(|_| has_repairs);
        for id in home_state.opened.into_iter().map(LeaseId) {
            let ttl = ttls.next().unwrap_or(0);
            self.leases.entry(id).or_default().ttl = ttl;
            self.store(encode::lease_key(id), Some(encode::lease(&LeaseRecord { ttl, ..LeaseRecord::default() })));
        }
        self.cells.membership.as_mut().expect("checked above").heard =
            (HistoryId(home_state.history), Position(home_state.position));
        self.remember(has_repairs.then_some(point));
        Ok(())
    }

    /// Returns the copied leases that no longer exist in the home cell. A lease that the home cell granted after
    /// `heard` is a different lease with the same ID.
    fn ended_among(&self, all: &Leases, heard: Position) -> Vec<LeaseId> {
        let granted: BTreeMap<i64, u64> = all.grants.iter().map(|grant| (grant.id, grant.position)).collect();
        self.leases.keys().copied().filter(|id| granted.get(&id.0).is_none_or(|position| *position > heard.0)).collect()
    }

    pub(super) fn replace_auth(&mut self, (auth, rows): (AuthFacts, Vec<rows_of::Row>)) {
        let before = std::mem::replace(&mut self.auth, Auth::from_facts(&auth));
        let users = before.user_names().map(|name| encode::user_key(name.as_bytes()));
        let roles = before.role_names().map(|name| encode::role_key(name.as_bytes()));
        for key in users.chain(roles) {
            self.store(key, None);
        }
        for (key, value) in rows {
            self.store(key, Some(value));
        }
        self.auth_fact = true;
    }
}

/// Decodes the users and roles, and returns them along with their state rows.
pub(super) fn decoded_auth(auth: AuthState) -> Result<(AuthFacts, Vec<rows_of::Row>), ApplyError> {
    let auth = AuthFacts::from(auth);
    rows_of::auth(&auth).map(|rows| (auth, rows)).map_err(|error| refused(error.to_string()))
}
