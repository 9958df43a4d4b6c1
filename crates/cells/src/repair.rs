//! The leader's side of `tailwater cells`. Each action runs its checks and builds a plan for the operator before it
//! changes anything. Progress isn't stored: after an interruption, repeating the request works out the remaining steps.

use tailwater_api::cells::{Cell, Detached, Init, Inspect, Install, Order, RepairRequest, Retire, Table};
use tailwater_api::cells::{leader_request::Request, repair_request::Action, step::Change};
use tailwater_api::errors::MOVE_UNDER_WAY;
use tailwater_model::{CellTable, OpenMove, Slot};
use tailwater_plane::ProposeError;

use crate::distant_revision::check_within_reach;
use crate::inspection::{is_cell, revision_of, table_of, unreachable};
use crate::plan::{JUMP, Repaired, SPREAD, allows, misplaced_archive, not_serving, one_way, planned};
use crate::{Coordinator, refused};

impl Coordinator {
    pub(crate) async fn repair(&self, request: RepairRequest) -> Repaired {
        if request.action() == Action::Expect {
            // The members of a cell that has been dialed may call back.
            request.cells.iter().for_each(|cell| drop(self.dial(cell)));
            return Ok(Default::default());
        }
        let _alone = self.work.repairing.lock().await;
        self.once_confirmed(self.barrier()).await?;
        let table = self.current_table().map(|table| CellTable::clone(&table));
        let table = table.ok_or_else(|| refused("this cluster is a single cell; check --endpoints"))?;
        let cell = request.cells.first().cloned().unwrap_or_default();
        match request.action() {
            Action::Leave => self.leave(&request, &table).await,
            Action::Replace | Action::Assemble => Box::pin(self.replace(&request, table)).await,
            // A cell that has lost its data has no users, so it would treat any caller as root.
            _ if self.attached().is_none() => Err(not_serving()),
            Action::Identify | Action::Expect => {
                Err(refused("the leader doesn't support this action; upgrade all nodes first"))
            }
            Action::Check => self.check_new(&table, &cell).await,
            Action::Upgrade => self.upgrade(&request, &table).await,
            Action::OrderRealTime => self.change_order(&request, table, Order::RealTime).await,
            Action::OrderPerNode => self.change_order(&request, table, Order::PerNode).await,
            Action::Locate => self.locate(&request, &table, &cell).await,
            Action::Remove => self.remove(&request, table, &cell.name).await,
            Action::Move => Box::pin(self.begin_move(&request, &table, &cell)).await,
            Action::CancelMove => Box::pin(self.cancel_move(&request, &table)).await,
        }
    }

    /// Checks a new cluster before it joins. Runs in the home cell.
    async fn check_new(&self, table: &CellTable, cell: &Cell) -> Repaired {
        if table.open_move().is_some() {
            return Err(refused(MOVE_UNDER_WAY));
        }
        if table.has_moves() {
            self.check_supports_moves(cell).await?;
        }
        let home = &table[Slot::HOME];
        let mut planned = table.without_secret();
        planned.cells.push(cell.clone());
        let request =
            Inspect { call_back: Some(home.clone()), planned: Some(planned), is_added: true, ..Inspect::default() };
        match self.ask_cell(cell, Request::Links(Default::default())).await {
            Ok(_) | Err(ProposeError::Refused(_)) => {}
            Err(_) => return Err(unreachable(cell)),
        }
        let found = self.inspect_cell(cell, request).await?;
        if !found.rejection.is_empty() {
            return Err(refused(found.rejection));
        } else if !found.has_called_back {
            return Err(one_way(cell, home));
        }
        check_within_reach(self.log_state().revision.0, revision_of(&found))?;
        misplaced_archive(&self.archive_url(), cell, &found.archive)
            .map_or(Ok(Default::default()), |text| Err(refused(text)))
    }

    async fn upgrade(&self, request: &RepairRequest, table: &CellTable) -> Repaired {
        let inspection = self.inspection(table.clone()).await?;
        inspection
            .table
            .all()
            .iter()
            .try_for_each(|slot| inspection.require(slot, "start or replace it first").map(drop))?;
        let plan = planned(["Raise all cells to format level 8, which earlier releases can't open.".into()], false);
        if allows(request, &plan)? {
            self.upgrade_cells(inspection.table.all().iter().map(|slot| &inspection.table[slot]).collect()).await?;
        }
        Ok(plan)
    }

    async fn locate(&self, request: &RepairRequest, table: &CellTable, cell: &Cell) -> Repaired {
        let slot = table.named(&cell.name).map_err(refused)?;
        let name = &cell.name;
        let found = self.inspect_cell(cell, Inspect::default()).await?;
        if cell.cluster_id != table[slot].cluster_id || !is_cell(&found, table, slot) {
            return Err(refused(format!(
                "--cell points to another cluster, not cell {name}; to replace that cell, use `tailwater cells \
                 replace`"
            )));
        }
        let plan = planned([format!("Tell the other cells that {name} is at {}.", cell.peer_urls.join(","))], false);
        if allows(request, &plan)? {
            // The home cell forwards the new address to all other cells.
            let told = table.all().without(slot).iter().filter(|other| slot.min(*other) == Slot::HOME);
            let contact = found.contact.unwrap_or_default();
            let tell = async |other: Slot| {
                if table[other].cluster_id == self.config().cluster_id {
                    self.meet(&contact).await
                } else {
                    let answer = self.ask_cell(&table[other], Request::Contact(contact.clone())).await;
                    answer.map(drop).map_err(|_| unreachable(&table[other]))
                }
            };
            futures_util::future::join_all(told.map(tell)).await.into_iter().collect::<Result<(), _>>()?;
        }
        Ok(plan)
    }

    async fn remove(&self, request: &RepairRequest, table: CellTable, name: &str) -> Repaired {
        let inspection = self.inspection(table).await?;
        let table = &inspection.table;
        let slot = match table.named(name) {
            Ok(Slot::HOME) => {
                return Err(refused("the home cell can't be removed; to replace it, use `tailwater cells replace`"));
            }
            Err(_) if table.cells().iter().any(|cell| cell.name == name) => return Ok(planned([], false)),
            slot => slot.map_err(refused)?,
        };
        let home = inspection.require(Slot::HOME, "start or replace it first")?;
        // A lost cell can't be swept, so removing it is the only way to end a move that has left it with a copy.
        let ends_move =
            |open: &OpenMove| open.is_decided() && open.other() == slot && inspection.healthy(slot).is_none();
        match table.open_move() {
            Some(open) if open.owner() == slot && inspection.healthy(slot).is_none() => {
                return Err(refused(format!(
                    "keys are moving, and the cell {name} owns them; start it or, if it is lost, run `tailwater cells \
                     replace` first"
                )));
            }
            Some(open) if !ends_move(open) => return Err(refused(MOVE_UNDER_WAY)),
            _ => {}
        }
        let has_ranges = !table[slot].spans.is_empty();
        let is_retired =
            |answer: &&_| table_of(answer).is_some_and(|its| its.message().detached() == Detached::Removed);
        let keys =
            inspection.healthy(slot).or(inspection.answers.get(&slot).filter(is_retired)).map(|answer| answer.keys);
        let loss = match keys {
            Some(0) => format!("The cell {name} has no keys."),
            Some(keys) => {
                format!("The cluster loses the keys of the cell {name}: {keys}. They stay on that cell's disks.")
            }
            None => format!(
                "The cluster loses all keys of the cell {name}, which isn't serving. Make sure that it is stopped."
            ),
        };
        let rest = [
            "Reassign its ranges to the home cell, without their keys.",
            "Compact all cells, so every watcher has to list its keys again.",
        ];
        let plan = if has_ranges {
            planned([loss, rest[0].into(), rest[1].into()], keys != Some(0))
        } else {
            let is_last_copy = table.open_move().is_some_and(|open| open.is_held);
            planned([format!("Take the cell {name} out of the cluster. It has no ranges.")], is_last_copy)
        };
        if allows(request, &plan)? {
            self.upgrade_cells(inspection.all_healthy().map(|(slot, _)| &table[slot]).collect()).await?;
            if inspection.healthy(slot).is_some() {
                let accept_loss = request.accept_loss || !has_ranges;
                self.step_at(&table[slot], Change::Retire(Retire { accept_loss })).await?;
            }
            let version = inspection.revision() + JUMP;
            let mut next = Table { version, secret: home.secret.clone(), ..table.without_secret() };
            if next.moving.is_some() {
                next.last_move = next.moving.take();
                next.step += 1;
            }
            // All cells compact at a removed cell's `since`, which is only needed if keys disappear with the cell.
            let since = if has_ranges { version } else { 0 };
            next.cells[slot.0] = Cell { name: name.into(), since, is_removed: true, ..Cell::default() };
            let install = Install { table: Some(next), after: Some(table.without_secret()) };
            self.step_at(&table[Slot::HOME], Change::Install(install)).await?;
            tokio::time::sleep(SPREAD).await;
        }
        Ok(plan)
    }

    async fn leave(&self, request: &RepairRequest, table: &CellTable) -> Repaired {
        match self.attached() {
            Some(_) if !table.has_several() => return Ok(planned([], false)),
            Some((_, slot)) => {
                let name = &table[slot].name;
                return Err(refused(format!(
                    "cell {name} is still serving; only a detached or removed cell can leave"
                )));
            }
            None => {}
        }
        let keys = self.inspect(Inspect::default()).await?.keys;
        let mut lines = vec![
            format!("Make this cell a separate cluster, with its users, leases and keys: {keys}."),
            "Its leases begin to expire. Keep the other cells' clients and gateways away from it.".into(),
        ];
        if let Some(open) = table.open_move().filter(|open| table[open.other()].name == table.message().part) {
            let copied = open.range.describe();
            lines.push(format!("Warning: it keeps its copy of {copied}, which may be incomplete or out of date."));
        }
        let plan = planned(lines, false);
        if allows(request, &plan)? {
            self.step(Change::Leave(Init { name: "home".into(), secret: request.secret.clone() })).await?;
        }
        Ok(plan)
    }
}
