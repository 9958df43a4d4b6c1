//! Operations on the disks of every member in a cluster.

use std::path::PathBuf;
use std::sync::Arc;

use tailwater_api::cells::{SteerRequest, SteerResponse, Table};
use tailwater_api::mvccpb::KeyValue;
use tailwater_eventlog::Founder;
use tailwater_model::{AuthFacts, CellTable, LeaseId, Revision, Slot};
use tailwater_raft_log::{SimDisk, SyncMode};
use tailwater_state::machine::part_rows;
use tailwater_state::{RestoredState, StoredLease};

use super::witness::{LEASE_TTL, list};
use super::{Done, insist, name_of};
use crate::cells::layout::GROUPS;
use crate::cells::{World, nodes};

const WRITABLE: &str = "the world's directory can be written";

/// All keys at one revision, as in a snapshot.
pub(super) struct Backup {
    pub(super) table: CellTable,
    revision: Revision,
    pub(super) keys: Vec<KeyValue>,
}

impl Backup {
    pub(super) async fn take(world: &Arc<World>, node: usize) -> Done<Self> {
        let take = async || {
            let shown: SteerResponse =
                world.call(node, "/tailwater.cells.v1.Cells/Steer", &SteerRequest::default()).await?;
            let (revision, mut keys) = list(world, node, &(0..=GROUPS - 1)).await?;
            keys.sort_by_key(|kv| kv.mod_revision);
            Ok(Self { table: CellTable::new(shown.table.unwrap_or_default())?, revision: Revision(revision), keys })
        };
        insist(world, "backup", take).await
    }

    /// Returns the same keys, to be restored into the cells that `table` gives them to.
    pub(super) fn with_layout(&self, table: &CellTable) -> Self {
        Self { table: table.clone(), revision: self.revision, keys: self.keys.clone() }
    }

    /// Restores the cell in `slot`. Without a slot, restores all keys, with no table of cells.
    pub(super) fn restore(&self, world: &World, cluster: usize, slot: Option<usize>) {
        empty(world, cluster);
        let leased = self.keys.iter().filter(|kv| kv.lease != 0);
        let leases = leased.map(|kv| StoredLease { id: LeaseId(kv.lease), ttl: LEASE_TTL, remaining: 0 }).collect();
        let auth = AuthFacts { revision: 1, ..AuthFacts::default() };
        let mut rows = RestoredState { leases, alarms: Vec::new(), auth, digest: vec![1] }.to_rows().expect("no users");
        let part = slot.map(|slot| Table { part: name_of(slot), ..self.table.without_secret() });
        rows.extend(part.into_iter().flat_map(|part| part_rows(part, self.revision)));
        for node in world.members(cluster) {
            let mut founder = Founder::new(&directory(world, node).join("state"), self.revision).expect(WRITABLE);
            for kv in self.keys.iter().filter(|kv| slot.is_none_or(|slot| self.table.owner(&kv.key) == Slot(slot))) {
                founder.put(Revision(kv.mod_revision), 0, &kv.into()).expect(WRITABLE);
            }
            founder.finish(self.revision, self.revision, &rows).expect(WRITABLE);
        }
    }
}

pub(super) fn stop(world: &World, cluster: usize) {
    world.trace(|| format!("cluster {cluster} stops"));
    for node in world.members(cluster) {
        nodes::crash(world, node);
    }
}

pub(super) fn start(world: &Arc<World>, cluster: usize) {
    world.trace(|| format!("cluster {cluster} starts"));
    for node in world.members(cluster) {
        nodes::start(world, node);
    }
}

/// Returns a new cluster that has not been started yet.
pub(super) fn new_cluster(world: &World) -> usize {
    let members = if world.chance(200) { 3 } else { 1 };
    let mut all = world.nodes.lock();
    let cluster = all.len();
    all.extend((0..members).map(|_| nodes::node(cluster, Some(SimDisk::new(SyncMode::Honest)))));
    cluster
}

pub(super) fn empty(world: &World, cluster: usize) {
    for node in world.members(cluster) {
        world.nodes.lock()[node].disk = Some(SimDisk::new(SyncMode::Honest));
        std::fs::remove_dir_all(directory(world, node)).ok();
        std::fs::create_dir(directory(world, node)).expect(WRITABLE);
    }
}

/// Briefly stops a cluster, and copies each member's disks.
pub(super) fn copy(world: &Arc<World>, cluster: usize) -> Vec<(usize, Option<SimDisk>)> {
    stop(world, cluster);
    let copy = |node| {
        crate::member::disks::copy(&directory(world, node), &directory(world, node).with_extension("old"))
            .expect(WRITABLE);
        (node, world.nodes.lock()[node].disk.as_ref().map(SimDisk::kill))
    };
    let copies = world.members(cluster).into_iter().map(copy).collect();
    start(world, cluster);
    copies
}

pub(super) fn put_back(world: &World, copies: Vec<(usize, Option<SimDisk>)>) {
    for (node, disk) in copies {
        world.nodes.lock()[node].disk = disk;
        let path = directory(world, node);
        std::fs::remove_dir_all(&path)
            .and_then(|()| std::fs::rename(path.with_extension("old"), &path))
            .expect(WRITABLE);
    }
}

fn directory(world: &World, node: usize) -> PathBuf {
    world.root.join(node.to_string())
}
