//! The steps for replacing or removing a cell, and for leaving a cluster. Each step may be delayed or duplicated.

use tailwater_api::cells::{
    Attach, Detached, HeldLease, Init, Inspect, Inspected, Install, MovedRange, Retire, Span, Table,
};
use tailwater_model::{CellTable, KeyRange, LeaseId, Revision, Slot};

use super::home_state::decoded_auth;
use super::{checked_table, refused};
use crate::ApplyError;
use crate::machine::{LeaseChange, LeaseRecord, Machine, encode};

/// The TTL assumed for a lease that a cell copied before format level 8. It matches the TTL of Kubernetes Event
/// objects.
const UNKNOWN_TTL: i64 = 3600;
const CHANGED: &str = "the table of cells has changed in the meantime; run the command again";

impl Machine {
    /// Returns the information about this cell that a repair needs.
    pub fn inspect(&self, request: Inspect) -> Inspected {
        let check = |planned: CellTable| {
            if request.is_added {
                self.check_fits(&planned, Slot(planned.cells().len() - 1))
            } else {
                self.place_in(&planned).map(drop)
            }
        };
        let planned = request.planned.map(checked_table);
        let empty_ranges = planned.iter().flatten().flat_map(|planned| self.empty_moved_ranges(planned)).collect();
        let rejection = planned.and_then(|planned| planned.and_then(check).err());
        let leases = self.held_leases().take_while(|_| request.with_state);
        Inspected {
            contact: Some(self.contact(0)),
            secret: self.table().map(|table| table.message().secret.clone()).unwrap_or_default(),
            keys: self.index.count(&KeyRange::all(), self.state.revision) as u64,
            rejection: rejection.map(|error| error.to_string()).unwrap_or_default(),
            left: self.left(),
            empty_ranges,
            auth: request.with_state.then(|| self.auth.to_facts().into()),
            leases: leases
                .map(|(id, ttl, _)| HeldLease { id: id.0, ttl, keys: self.attached.count(id) as u64 })
                .collect(),
            ..Inspected::default()
        }
    }

    /// Returns the ranges that `planned` has moved to this cell, and in which it has no key.
    fn empty_moved_ranges(&self, planned: &CellTable) -> Vec<Span> {
        let own = planned.slot_of(self.cluster_id);
        let moved = planned.message().moved.iter().filter_map(|moved| moved.span.as_ref());
        let parts = moved.flat_map(|span| planned.split(&span.into())).filter(|(owner, _)| Some(*owner) == own);
        parts.filter(|(_, range)| self.first_key(range).is_none()).map(|(_, range)| Span::from(&range)).collect()
    }

    /// Returns all leases with their TTLs, including those copied from the home cell.
    pub(crate) fn held_leases(&self) -> impl Iterator<Item = (LeaseId, i64, &LeaseRecord)> {
        let ttl = |lease: &LeaseRecord| if lease.ttl == 0 { UNKNOWN_TTL } else { lease.ttl };
        self.leases.iter().map(move |(id, lease)| (*id, ttl(lease), lease))
    }

    /// Returns the table ID of the cluster that this cell left, if the cell has been standalone ever since. Otherwise
    /// returns 0.
    pub(super) fn left(&self) -> u64 {
        self.cells.membership.as_ref().filter(|cells| !cells.table.has_several()).map_or(0, |cells| cells.left)
    }

    pub(super) fn install(&mut self, Install { table, after }: Install) -> Result<(), ApplyError> {
        let next = checked_table(table.unwrap_or_default())?;
        let after = checked_table(after.unwrap_or_default())?;
        let own = self.cells.membership.as_ref().filter(|own| own.slot.is_some_and(|it| own.table.agrees(&next, it)));
        let own = &own.ok_or_else(|| refused(CHANGED))?.table;
        if own.generation() <= after.generation() {
            self.checked(Revision(next.message().version))?;
            self.adopt(next);
        } else if !(0..next.cells().len()).all(|slot| own.agrees(&next, Slot(slot))) {
            return Err(refused(CHANGED));
        }
        Ok(())
    }

    /// Adopts a table in which another cell was replaced or removed.
    pub(super) fn adopt(&mut self, next: CellTable) {
        if let Some(own) = self.cells.membership.as_mut().filter(|own| !own.table.agrees(&next, Slot::HOME)) {
            own.heard = Default::default();
        }
        // In the archive, the old table must remain in effect for all earlier revisions.
        self.state.revision = self.state.revision.max(Revision(next.message().version));
        // A removed cell's keys disappear without delete events, so watchers must relist.
        let removed = next.cells().iter().filter(|cell| cell.is_removed).map(|cell| cell.since).max();
        self.set_table(next);
        self.compact_at(Revision(removed.unwrap_or(0)));
    }

    pub(super) fn attach_to(&mut self, Attach { table, history, auth, leases }: Attach) -> Result<(), ApplyError> {
        let table = checked_table(table.unwrap_or_default())?;
        let auth = decoded_auth(auth.unwrap_or_default())?;
        if self.cells.membership.as_ref().is_some_and(|own| own.slot.is_some_and(|it| own.table.agrees(&table, it))) {
            return Ok(());
        }
        let slot = self.place_in(&table)?;
        let since = self.checked(Revision(table[slot].since))?;
        if history != self.state.history.0 || since <= self.state.revision {
            return Err(refused(CHANGED));
        }
        self.stop_lease_timers();
        self.compact_at(since);
        self.cells.membership = None;
        self.set_table(table);
        self.replace_auth(auth);
        if slot == Slot::HOME {
            self.cells.delta = self.state.applied.into();
            for HeldLease { id, ttl, .. } in leases {
                self.leases.entry(LeaseId(id)).or_default().ttl = ttl;
            }
            self.restart_leases();
        }
        Ok(())
    }

    /// Returns this cell's slot in `planned`, if the cell may take that slot.
    fn place_in(&self, planned: &CellTable) -> Result<Slot, ApplyError> {
        let slot = planned.slot_of(self.cluster_id).ok_or_else(|| refused(CHANGED))?;
        let name = &planned[slot].name;
        let refuse =
            |cause: &str| refused(format!("{cause}; specify an empty cluster, or one restored with --cell {name}"));
        match self.table().filter(|_| self.left() != planned.id()) {
            Some(own) if !own.is_detached() => {
                return Err(refuse("the new cell is already part of a cluster"));
            }
            Some(own) if ![0, planned.id()].contains(&own.id()) => {
                return Err(refuse("the new cell contains data from another cluster"));
            }
            Some(own) if own.message().part != *name => {
                return Err(refuse(&format!("the new cell has the data of the cell {}", own.message().part)));
            }
            // An emptied cell has its table from another cell, which may not have heard of the last move.
            Some(own) if own.message().detached() == Detached::Emptied => {}
            Some(own) if own.named(name).is_ok_and(|was| own[was].spans != planned[slot].spans) => {
                return Err(outdated_ranges(own));
            }
            Some(own) if slot == Slot::HOME && lacks_moved_keys(own, planned) => return Err(outdated_ranges(own)),
            // The table lists no ranges for the home cell, so only its keys show that some have moved away.
            Some(own) if planned.has_moves() && self.check_fits(planned, slot).is_err() => {
                return Err(outdated_ranges(own));
            }
            None if self.mirror.state.involves_etcd() => {
                return Err(refuse("the new cell is a mirror of an etcd cluster"));
            }
            None if self.table().is_none() && self.first_key(&KeyRange::all()).is_some() => {
                return Err(refuse("the new cell already contains keys"));
            }
            _ => {}
        }
        self.check_fits(planned, slot).map(|()| slot).map_err(|error| refuse(&error.to_string()))
    }

    pub(super) fn retire(&mut self, Retire { accept_loss }: Retire) -> Result<(), ApplyError> {
        let table = self.table().filter(|_| !self.is_home()).cloned().ok_or_else(|| refused(CHANGED))?;
        if let Some(key) = self.first_key(&KeyRange::all()).filter(|_| !accept_loss) {
            return Err(refused(format!("the key \"{key}\" was just written to the cell; stop its writers first")));
        }
        self.detach(&table, Detached::Removed);
        Ok(())
    }

    /// Leaves the cluster. The cell becomes the home cell of a new single-cell cluster, because fanouts and the event
    /// log can't go back to consecutive revisions.
    pub(super) fn leave(&mut self, init: Init) -> Result<(), ApplyError> {
        let before = self.cells.membership.take_if(|own| own.slot.is_none()).ok_or_else(|| refused(CHANGED))?;
        self.init(init)?;
        self.inherit_moves(&before.table)?;
        self.revisions_reused = true;
        // A cell that has joined but hasn't been added yet may not know the table's ID. Use 1 in that case, because 0
        // means that the cell never left.
        self.cells.membership.as_mut().expect("it is a home now").left = before.table.id().max(1);
        self.store_cells();
        self.restart_leases();
        Ok(())
    }

    /// Notes in a new table which ranges have moved, because this cell still lacks their earlier history. Its copy of a
    /// moving range may be the last one, so those keys become its own.
    fn inherit_moves(&mut self, before: &CellTable) -> Result<(), ApplyError> {
        if !before.has_moves() {
            return Ok(());
        }
        let mut moved = before.message().moved.clone();
        if let Some(open) = before.open_move().filter(|open| before[open.other()].name == before.message().part) {
            let since = self.state.revision.max(before.last_moved_at()).next().0;
            moved.push(MovedRange { span: Some((&open.range).into()), since });
        }
        self.set_table(checked_table(Table { step: before.message().step, moved, ..self.home_table()? })?);
        Ok(())
    }

    /// Resets every lease to its full TTL, because clients were unable to renew it.
    fn restart_leases(&mut self) {
        for (id, ttl) in self.held_leases().map(|(id, ttl, _)| (id, ttl)).collect::<Vec<_>>() {
            let lease = self.leases.get_mut(&id).expect("it was just listed");
            lease.ttl = ttl;
            lease.remaining = 0;
            let row = encode::lease(lease);
            self.store(encode::lease_key(id), Some(row));
            self.output.leases.push(LeaseChange::Granted(id, ttl));
        }
    }
}

/// Whether keys have moved to the home cell that its `own` table still gives to another cell. Comparing the ranges isn't
/// enough, because the home cell also gains ranges without keys, when a cell is removed.
fn lacks_moved_keys(own: &CellTable, planned: &CellTable) -> bool {
    let moved = planned.message().moved.iter().filter_map(|moved| moved.span.as_ref());
    moved.flat_map(|span| planned.split(&span.into())).any(|(owner, range)| {
        let (key, range_end) = range.to_etcd();
        owner == Slot::HOME
            && planned.moved_at(&key, &range_end).0 > own.message().restored_at
            && own.owners(&key, &range_end).sole() != Some(Slot::HOME)
    })
}

/// The error for a detached cell whose table `own` gives it other ranges than it has in the cluster now.
fn outdated_ranges(own: &CellTable) -> ApplyError {
    let restore = if own.message().detached() == Detached::Restored {
        "and restore again with --layout FILE".to_owned()
    } else {
        let name = &own.message().part;
        format!(
            "and restore a backup of all cells with --cell {name} and with --layout FILE. Without such a backup, make \
             one of this cell with `tailwater snapshot save --detached`, which lacks any keys that have moved here since"
        )
    };
    refused(format!(
        "the new cell has different key ranges than the cluster expects; save the output of `tailwater cells show -w \
         layout` to a file, {restore}"
    ))
}
