//! Replaces lost cells with restored or empty clusters.
//!
//! The remaining cells get the new table first, and the new cells last. As a result, an interruption may leave some
//! ranges without a cell, but never leaves a range assigned to two cells.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::try_join_all;
use tailwater_api::cells::{Attach, Cell, Detached, Inspect, Inspected, Install, RepairRequest, RepairResponse, Table};
use tailwater_api::cells::{MovedRange, range_move::Phase, repair_request::Action, step::Change};
use tailwater_model::{CellTable, KeyRange, Slot};
use tailwater_plane::ProposeError;

use crate::distant_revision::check_within_reach;
use crate::inspection::{Inspection, revision_of, table_of};
use crate::plan::{JUMP, SPREAD, allows, misplaced_archive, not_serving, one_way, planned};
use crate::{Coordinator, refused};

/// The revision jump when all cells are lost. It is larger, because there may have been many repairs since they were
/// backed up.
const JUMP_OF_ALL: i64 = 1000 * JUMP;
/// The cells' responses, by slot.
type Answers = BTreeMap<Slot, Inspected>;

impl Coordinator {
    pub(crate) async fn replace(
        &self,
        request: &RepairRequest,
        table: CellTable,
    ) -> Result<RepairResponse, ProposeError> {
        let inspection = self.inspection(table).await?;
        let (mut next, slots) = next_table(request, &inspection)?;
        if self.attached().is_none() && inspection.all_healthy().next().is_some() {
            return Err(not_serving());
        }
        if slots.is_empty() {
            return Ok(planned([], false));
        }
        // A new home cell must import every cell's leases, or the attached keys would be deleted.
        let is_home = slots.contains(&Slot::HOME);
        let staying =
            inspection.table.all().iter().filter(|slot| !slots.contains(slot) && (is_home || *slot == Slot::HOME));
        let mut staying: Vec<_> = staying.collect();
        // The old home may still switch a move that the new table cancels. The target must refuse one of the two tables
        // before the source accepts the new one, and the source must do so before any other cell can pass it on.
        if let Some(open) = inspection.table.open_move() {
            staying.sort_by_key(|slot| (*slot != open.target, *slot != open.source));
        }
        staying.iter().try_for_each(|slot| {
            inspection.require(*slot, "start it, or specify a replacement cluster for it too").map(drop)
        })?;

        let call_back = next.cells[staying.first().unwrap_or(&Slot::HOME).0].clone();
        self.inspect_all(&next, &slots, Inspect::default()).await?;
        if inspection.table.has_moves() {
            try_join_all(slots.iter().map(|slot| self.check_supports_moves(&next.cells[slot.0]))).await?;
        }
        let asked = Inspect { planned: Some(next.clone()), call_back: Some(call_back.clone()), ..with_state() };
        let new = self.inspect_all(&next, &slots, asked).await?;
        for (slot, found) in &new {
            if !found.rejection.is_empty() {
                return Err(refused(format!("cell {}: {}", next.cells[slot.0].name, found.rejection)));
            } else if !found.has_called_back {
                return Err(one_way(&next.cells[slot.0], &call_back));
            }
        }
        if request.action() == Action::Assemble {
            check_one_backup(&inspection, &new)?;
            for cell in slots.iter().map(|slot| &inspection.table[*slot]) {
                // An earlier run of the command already put this cell into service, and the cell has since lost the
                // data it received.
                if self.contact_for(cell.cluster_id).await?.remembered.is_some() {
                    return Err(not_restored(&cell.name));
                }
            }
            next.restored_at = new.values().find_map(table_of).map_or(0, |its| its.message().restored_at);
        }
        let jump = if staying.is_empty() {
            let terms = new.values().filter_map(|it| Some(it.contact.as_ref()?.point?.term));
            next.epoch = terms.fold(next.epoch.saturating_add(1), u64::max);
            JUMP_OF_ALL
        } else {
            // A lost home cell may have started a repair that no other cell knows about.
            JUMP * if is_home { 2 } else { 1 }
        };
        next.version = new.values().map(revision_of).fold(inspection.revision(), i64::max) + jump;
        for found in staying.iter().filter_map(|slot| inspection.healthy(*slot)) {
            check_within_reach(revision_of(found), next.version)?;
        }
        for slot in &slots {
            next.cells[slot.0].since = next.version;
        }
        let kept = self.inspect_all(&next, &staying, with_state()).await?;
        let mut plan = describe(&next, &new, &kept, request.action() == Action::Replace);
        plan.plan.extend(interrupt_move(&inspection.table, &mut next, &slots));
        if allows(request, &plan)? {
            let healthy = inspection.all_healthy().map(|(slot, _)| slot);
            self.upgrade_cells(healthy.chain(slots).map(|slot| &next.cells[slot.0]).collect()).await?;
            self.switch(&inspection.table, &next, &staying, &new).await?;
        }
        Ok(plan)
    }

    async fn switch(
        &self,
        before: &CellTable,
        next: &Table,
        staying: &[Slot],
        new: &Answers,
    ) -> Result<(), ProposeError> {
        // If two repairs run concurrently, the first cell in this list accepts only one of them.
        for slot in staying {
            let install = Install { table: Some(next.clone()), after: Some(before.without_secret()) };
            self.step_at(&next.cells[slot.0], Change::Install(install)).await?;
        }
        tokio::time::sleep(SPREAD).await;
        // From here on, no cell accepts leases or users from a replaced home cell.
        let kept = self.inspect_all(next, staying, with_state()).await?;
        let trusted = if kept.is_empty() { new } else { &kept };
        let auth = trusted.values().filter_map(|it| it.auth.as_ref()).max_by_key(|auth| (auth.revision, auth.enabled));
        let leases = new.values().chain(kept.values()).flat_map(|it| &it.leases).filter(|lease| lease.keys > 0);
        let leases: Vec<_> = leases.copied().collect();
        // Attach this cell first, because the request can only be retried through a cell that is serving.
        let mut new: Vec<_> = new.iter().collect();
        new.sort_by_key(|(slot, _)| next.cells[slot.0].cluster_id != self.config().cluster_id);
        for (slot, found) in new {
            let history = found.contact.as_ref().and_then(|contact| contact.point).unwrap_or_default().history;
            let leases = if *slot == Slot::HOME { leases.clone() } else { Vec::new() };
            let attach = Attach { table: Some(next.clone()), history, auth: auth.cloned(), leases };
            self.step_at(&next.cells[slot.0], Change::Attach(attach)).await?;
        }
        Ok(())
    }

    async fn inspect_all(&self, table: &Table, slots: &[Slot], request: Inspect) -> Result<Answers, ProposeError> {
        let asked: Vec<_> = slots.iter().map(|slot| self.inspect_cell(&table.cells[slot.0], request.clone())).collect();
        Ok(slots.iter().copied().zip(try_join_all(asked).await?).collect())
    }
}

fn with_state() -> Inspect {
    Inspect { with_state: true, ..Inspect::default() }
}

/// Returns the table of cells updated with the requested cells, and the slots of the cells that still have to be
/// attached.
fn next_table(request: &RepairRequest, inspection: &Inspection) -> Result<(Table, Vec<Slot>), ProposeError> {
    let secret = inspection.all_healthy().next().map_or(&request.secret, |(_, cell)| &cell.secret).clone();
    let Table { cells, id, epoch, step, moving, last_move, moved, order, .. } = inspection.table.without_secret();
    let mut next = Table { cells, id, epoch, step, moving, last_move, moved, order, secret, ..Table::default() };
    let mut slots = Vec::new();
    let mut named = BTreeSet::new();
    for Cell { name, cluster_id, peer_urls, .. } in &request.cells {
        let slot = inspection.table.named(name).map_err(refused)?;
        let known = &mut next.cells[slot.0];
        if !named.insert(slot) {
            return Err(refused(format!("two clusters are given for cell {name}")));
        } else if inspection.healthy(slot).is_none() {
            known.cluster_id = *cluster_id;
            known.peer_urls = peer_urls.clone();
            known.is_left_out = false;
            slots.push(slot);
        } else if known.cluster_id != *cluster_id || !peer_urls.iter().any(|url| known.peer_urls.contains(url)) {
            let urls = known.peer_urls.join(",");
            return Err(refused(format!(
                "cell {name} still serves at {urls}. To make a copy of that cluster, restore its cells with \
                 `tailwater snapshot restore --layout`. To replace the cell, stop it first"
            )));
        }
    }
    let mut ids = BTreeMap::new();
    for cell in next.cells.iter().filter(|cell| cell.cluster_id != 0) {
        if let Some(other) = ids.insert(cell.cluster_id, &cell.name) {
            return Err(refused(format!("cells {other} and {} would be the same cluster; check --cell", cell.name)));
        }
    }
    // Every cell must store the same table, whether or not its copy includes the secret.
    next.id = CellTable::new(next.clone()).map_err(refused)?.id();
    Ok((next, slots))
}

/// Fails unless all cells were restored from the same backup, judging by their revisions and ranges.
fn check_one_backup(inspection: &Inspection, new: &Answers) -> Result<(), ProposeError> {
    let ranges = |table: &CellTable| table.cells().iter().map(|cell| cell.spans.clone()).collect::<Vec<_>>();
    let revision = inspection.table.message().restored_at;
    for (slot, found) in new {
        let name = &inspection.table[*slot].name;
        let its = table_of(found).filter(|its| its.message().detached() == Detached::Restored && revision > 0);
        let its = its.ok_or_else(|| not_restored(name))?;
        let other = its.message().restored_at;
        if other != revision {
            return Err(refused(format!(
                "cell {name} was restored at revision {other}, and another one at {revision}; restore all from one \
                 snapshot or with one --revision, or accept the difference with `tailwater cells replace`"
            )));
        } else if ranges(&its) != ranges(&inspection.table) {
            return Err(refused(format!("cell {name} was restored with a different --layout than the others")));
        }
    }
    Ok(())
}

fn not_restored(name: &str) -> ProposeError {
    refused(format!("not all cells were just restored; use `tailwater cells replace` for cell {name}"))
}

fn describe(next: &Table, new: &Answers, kept: &Answers, is_lossy: bool) -> RepairResponse {
    let mut plan = Vec::new();
    let home = kept.get(&Slot::HOME).or(new.get(&Slot::HOME)).expect("it stays or is new");
    let granted: BTreeSet<_> = home.leases.iter().map(|lease| lease.id).collect();
    let unknown =
        |cell: &Inspected| cell.leases.iter().filter(|it| !granted.contains(&it.id)).map(|it| it.keys).sum::<u64>();
    for (slot, found) in new {
        let cell = &next.cells[slot.0];
        let restored = table_of(found).filter(|its| its.message().detached() == Detached::Restored);
        let revision = restored.map_or(revision_of(found), |its| its.message().restored_at);
        let name = &cell.name;
        let urls = cell.peer_urls.join(",");
        let keys = found.keys;
        plan.push(format!(
            "The cluster at {urls} becomes the cell {name}. Its keys, as of revision {revision}: {keys}."
        ));
        for span in found.empty_ranges.iter().filter(|_| is_lossy) {
            plan.push(format!(
                "Warning: it has none of {}, which were moved to {name}. That range will be empty, however old its \
                 keys were.",
                KeyRange::from(span).describe()
            ));
        }
        if kept.contains_key(&Slot::HOME) && unknown(found) > 0 {
            plan.push(format!("Keys that are deleted, because their leases have ended: {}.", unknown(found)));
        }
        if is_lossy && table_of(found).is_some_and(|its| its.id() == 0) {
            plan.push(
                "Warning: it was restored with --layout, so there is no way to verify that its backup came from this \
                 cluster."
                    .into(),
            );
        }
        if !found.absent.is_empty() {
            let absent = found.absent.join(", ");
            plan.push(format!(
                "Warning: these members aren't responding, and may have different or newer data: {absent}. Start \
                 them first."
            ));
        }
        let misplaced = misplaced_archive(&home.archive, cell, &found.archive).filter(|_| *slot != Slot::HOME);
        plan.extend(misplaced.map(|text| format!("Warning: {text}.")));
    }
    if new.contains_key(&Slot::HOME) && !kept.is_empty() {
        plan.push("The home cell imports the users and leases of the other cells, which keep all their keys.".into());
    }
    if is_lossy {
        plan.push("Later writes to the replaced cells are lost. Make sure that their old members are stopped.".into());
    }
    plan.push("Clients that watch these cells list again.".into());
    planned(plan, is_lossy || new.values().any(|found| !found.absent.is_empty()))
}

/// Adapts the open move in `next` to a repair that replaces the cells in `replaced`. Returns lines for the plan.
fn interrupt_move(before: &CellTable, next: &mut Table, replaced: &[Slot]) -> Vec<String> {
    let Some((open, moving)) = before.open_move().zip(next.moving.as_mut()) else { return Vec::new() };
    let keys = open.range.describe();
    let mut plan = Vec::new();
    // A replaced cell may use a version of a key again for another value, which comparing the copies wouldn't show.
    if !open.is_decided() {
        moving.set_phase(Phase::Cancelled);
        moving.reason = "a cell was replaced".into();
        plan.push(format!("The move of {keys} is cancelled."));
    }
    // The old home may have switched the range, and the target may have served it, without the source knowing. Clients
    // that saw those writes must list again.
    if open.phase == Phase::Frozen && replaced.contains(&Slot::HOME) && replaced.contains(&open.target) {
        next.moved.push(MovedRange { span: moving.span.clone(), since: next.version });
    }
    if replaced.contains(&open.owner()) && !replaced.contains(&open.other()) {
        moving.is_held = true;
        let other = &before[open.other()].name;
        plan.push(format!(
            "The cell {other} keeps its copy of {keys} until you run `tailwater cells move --accept-loss`."
        ));
    }
    next.step += 1;
    plan
}
