//! Worlds in which cells, including the home cell, lose their data, and an operator repairs them with `tailwater
//! cells`.
//!
//! Clients keep sending requests through both gateways, and `witness` checks what they see. Leaders crash during
//! repairs, and the operator then repeats the command.
//!
//! Cells are emptied, restored, rolled back, replaced, removed and moved. A rollback loses at least 1.5 s, and the
//! gateways keep running. Only the watchers of a lost cell may have to list again.

mod disks;
mod late_contacts;
mod moves;
mod witness;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tailwater_api::cells::{Cell, RepairRequest, RepairResponse, repair_request::Action};
use tailwater_api::{errors, etcdserverpb as pb};
use tokio::time::sleep;

use self::disks::Backup;
use self::witness::Witness;
use super::layout::name_of;
use super::network::{RANGE, REPAIR};
use super::{Done, World, insist, layout, nodes};

/// Long enough for the other cells to learn of a change that the rollback will discard. That takes at most two
/// exchanges between the cells.
const BACKUP_AGE: Duration = Duration::from_millis(1500);
const ACCIDENTS: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Accident {
    Emptied,
    /// The cell is first restored without a table of cells, and then restored correctly.
    RestoredAlone,
    Restored,
    RolledBack,
    /// The cell is replaced by a new one at different addresses, and the old cell comes back afterwards.
    Lost,
    Removed,
    Moved,
    /// All cells are restored.
    Disaster,
}

struct Operator {
    world: Arc<World>,
    witness: Arc<Witness>,
    /// The cluster in each slot. `None` once it is removed.
    clusters: Vec<Option<usize>>,
    /// The first backup taken since the last disaster. The next disaster restores from it, which undoes any repairs
    /// made after the backup.
    oldest: Option<Arc<Backup>>,
}

pub(super) async fn play(world: &Arc<World>) {
    world.is_stormy.store(world.chance(500), Ordering::Relaxed);
    for node in 0..world.node_count() {
        nodes::start(world, node);
    }
    if layout::add_cells(world, world.layout.cells).await {
        let clusters = (0..world.layout.cells).map(Some).collect();
        let operator = Operator { world: world.clone(), witness: Witness::new(world), clusters, oldest: None };
        if world.has_moves() {
            Box::pin(operator.run_with_move()).await;
        } else {
            Box::pin(operator.run()).await;
        }
    }
}

impl Operator {
    async fn run(mut self) -> Done {
        use Accident::{Disaster, Emptied, Lost, Moved, Removed, Restored, RestoredAlone, RolledBack};
        self.witness.start().await?;
        for _ in 0..ACCIDENTS {
            let slots = self.slots();
            let slot = slots[self.world.index(slots.len())];
            let accident =
                [Emptied, RestoredAlone, Restored, RolledBack, RolledBack, Lost, Lost, Removed, Moved, Disaster];
            let accident = match accident[self.world.index(accident.len())] {
                Removed if slot == 0 || slots.len() < 3 => Lost,
                // Avoid a disaster once a cell has been replaced or removed, because a gateway only gets a new secret
                // from its configured upstream cell.
                Disaster if (0..self.clusters.len()).any(|slot| self.clusters[slot] != Some(slot)) => Restored,
                accident => accident,
            };
            self.world.trace(|| format!("{accident:?} begins in cell {}", name_of(slot)));
            self.world.oracle.lock().report.faults += 1;
            if accident == Moved {
                self.move_with_home(slot).await?
            } else {
                self.lose(accident, slot).await?
            }
            self.witness.settle().await?;
        }
        self.witness.finish().await
    }

    fn slots(&self) -> Vec<usize> {
        (0..self.clusters.len()).filter(|slot| self.clusters[*slot].is_some()).collect()
    }

    async fn lose(&mut self, mut accident: Accident, slot: usize) -> Done {
        let world = &self.world.clone();
        let old = self.clusters[slot]?;
        let newest = Arc::new(Backup::take(world, self.witness.gateway()).await?);
        self.oldest.get_or_insert_with(|| newest.clone());
        let mut backup = self.oldest.take_if(|_| accident == Accident::Disaster).unwrap_or(newest);
        let table_before = backup.table.clone();
        let copies = (accident == Accident::RolledBack).then(|| disks::copy(world, old));
        self.witness.lease_keys().await?;
        sleep(BACKUP_AGE).await;
        self.witness.add_role().await?;
        if world.has_moves() {
            self.reach_any_phase(slot).await?;
        }

        let slots = if accident == Accident::Disaster { self.slots() } else { vec![slot] };
        let is_stopped = accident != Accident::Removed || world.has_moves() || world.chance(500);
        for it in slots.iter().filter_map(|slot| self.clusters[*slot]).filter(|_| is_stopped) {
            disks::stop(world, it);
        }
        if world.has_moves() {
            let table = self.assess_loss(slot).await?;
            accident = self.remedy(accident, slot, &backup.table, &table).await;
            backup = Arc::new(backup.with_layout(&table));
        } else {
            sleep(world.millis(0, 1000)).await;
        }
        match accident {
            Accident::Emptied => disks::empty(world, old),
            Accident::RolledBack => disks::put_back(world, copies?),
            Accident::Lost => self.clusters[slot] = Some(disks::new_cluster(world)),
            Accident::Removed => self.clusters[slot] = None,
            Accident::RestoredAlone => {
                backup.restore(world, old, None);
                disks::start(world, old);
                self.await_detached(old).await?;
                disks::stop(world, old);
            }
            _ => {}
        }
        let has_backup = !matches!(accident, Accident::Emptied | Accident::Removed);
        for (slot, cluster) in slots.iter().filter_map(|slot| Some((*slot, self.clusters[*slot]?))) {
            if has_backup && accident != Accident::RolledBack {
                backup.restore(world, cluster, Some(slot));
            }
            disks::start(world, cluster);
            self.contact_late(accident, slot, &table_before).await?;
            if accident == Accident::RolledBack || world.chance(700) {
                self.await_detached(cluster).await?;
            }
        }

        self.witness.accept_loss(&slots, if has_backup { &backup.keys } else { &[] }, accident);
        let action = match accident {
            Accident::Removed => Action::Remove,
            Accident::Disaster => Action::Assemble,
            _ => Action::Replace,
        };
        self.repair(action, &slots).await?;
        self.witness.end_loss(self.clusters[slot].is_none().then_some(slot));
        if self.clusters[slot] != Some(old) {
            disks::start(world, old);
            self.await_detached(old).await?;
            disks::stop(world, old);
        }
        Some(())
    }

    /// Changes the peer URLs of a cell, and sometimes those of the home cell too. If both change, the two cells can't
    /// find each other without help.
    async fn move_with_home(&self, slot: usize) -> Done {
        let world = &self.world;
        let with_home = slot != 0 && self.world.chance(500);
        let mut members = world.members(self.clusters[slot]?);
        members.extend(world.members(self.clusters[0]?).into_iter().filter(|_| with_home));
        for node in &members {
            let url = world.peer_url(*node).replace("//", "//x");
            world.nodes.lock()[*node].moved_to = Some(url);
        }
        for node in members {
            let update = pb::MemberUpdateRequest { id: node as u64 + 1, peer_ur_ls: vec![world.peer_url(node)] };
            let call = async || {
                world.call::<pb::MemberUpdateResponse>(node, "/etcdserverpb.Cluster/MemberUpdate", &update).await
            };
            insist(world, "member update", call).await?;
        }
        if with_home {
            self.repair(Action::Locate, &[slot]).await?;
        }
        Some(())
    }

    async fn repair(&self, action: Action, slots: &[usize]) -> Done {
        let world = &self.world;
        let mut cells = Vec::new();
        for slot in slots {
            let identify = async || match self.clusters[*slot] {
                Some(cluster) => world.call(world.any_member(cluster), REPAIR, &RepairRequest::default()).await,
                None => Ok(RepairResponse::default()),
            };
            cells.push(Cell {
                name: name_of(*slot),
                ..insist(world, "identify", identify).await?.own.unwrap_or_default()
            });
        }
        let request = RepairRequest { action: action.into(), cells, accept_loss: true, ..RepairRequest::default() };
        let all = self.slots();
        let home = self.clusters[0]?;
        let victim = world.any_member(self.clusters[all[world.index(all.len())]]?);
        let interrupt = async {
            if world.chance(500) {
                // Sometimes delay the crash, because a repair starts by waiting for the lost cell if it is
                // unresponsive.
                sleep(world.millis(0, 60) + Duration::from_millis(500) * u32::from(world.chance(400))).await;
                world.trace(|| format!("node {victim} crashes"));
                nodes::crash(world, victim);
                nodes::start(world, victim);
            }
        };
        let endpoint = || if action == Action::Assemble { world.any_member(home) } else { self.witness.gateway() };
        let call = async || world.call::<RepairResponse>(endpoint(), REPAIR, &request).await;
        let plan = futures_util::future::join(insist(world, "repair", call), interrupt).await.0?.plan;
        world.trace(|| format!("{action:?}: {plan:?}"));
        Some(())
    }

    async fn await_detached(&self, cluster: usize) -> Done {
        let world = &self.world;
        let get = pb::RangeRequest { key: "a".into(), ..Default::default() };
        let is_detached = async || match world.call::<pb::RangeResponse>(world.any_member(cluster), RANGE, &get).await {
            Err(text) if text.starts_with(errors::DETACHED) => Ok(()),
            other => Err(other.err().unwrap_or_else(|| "it serves".into())),
        };
        insist(world, "detaching", is_detached).await
    }
}
