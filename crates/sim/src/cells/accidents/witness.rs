//! Clients that use the gateways, and checks on what they see while cells are lost.
//!
//! Each put creates a new key. Once any client has seen a key, every later list must contain it, until the operator
//! accepts the loss of its cell. This catches a cell that serves stale state, or two cells that share a slot.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::mvccpb::{KeyValue, event::EventType};
use tokio::time::sleep;

use super::{Accident, Done, insist};
use crate::cells::World;
use crate::cells::clients::revision;
use crate::cells::layout::{self, GROUPS, Groups};
use crate::cells::network::{PUT, RANGE};
use crate::violation::{Guarantee, check};

pub(super) const LEASE_TTL: i64 = 1000;

pub(super) struct Witness {
    world: Arc<World>,
    gateways: [usize; 2],
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    groups: [Group; GROUPS],
    leases: Vec<i64>,
    roles: Vec<String>,
    /// The key that was put at each revision.
    revisions: BTreeMap<i64, Bytes>,
    is_ending: bool,
}

#[derive(Clone, Default)]
struct Group {
    slot: usize,
    /// Incremented when a loss is accepted and again when the repair ends, so the value is odd during a repair.
    era: u64,
    /// The keys that must exist.
    keys: BTreeSet<Bytes>,
    /// The keys in an informer's cache, built from its list and its watch.
    cached: BTreeSet<Bytes>,
    /// Whether the informer may be told that its revision is compacted.
    may_relist: bool,
}

pub(super) async fn list(world: &Arc<World>, node: usize, groups: &Groups) -> Result<(i64, Vec<KeyValue>), String> {
    let (key, range_end) = layout::range(groups);
    let listed: pb::RangeResponse =
        world.call(node, RANGE, &pb::RangeRequest { key, range_end, ..Default::default() }).await?;
    Ok((revision(listed.header), listed.kvs))
}

fn keys_in(group: usize, kvs: &[KeyValue]) -> BTreeSet<Bytes> {
    let prefix = layout::key(group, "");
    kvs.iter().map(|kv| kv.key.clone()).filter(|key| key.starts_with(&prefix)).collect()
}

impl Witness {
    pub(super) fn new(world: &Arc<World>) -> Arc<Self> {
        let groups = std::array::from_fn(|group| Group { slot: world.layout.owner(group), ..Group::default() });
        let gateways = [1, 2].map(|back| world.node_count() - back);
        Arc::new(Self { world: world.clone(), gateways, known: Mutex::new(Known { groups, ..Known::default() }) })
    }

    pub(super) fn gateway(&self) -> usize {
        self.gateways[self.world.index(2)]
    }

    pub(super) async fn start(self: &Arc<Self>) -> Done {
        self.settle().await?;
        for group in 0..GROUPS {
            self.world.executor.spawn(None, self.clone().work(group));
            self.world.executor.spawn(None, self.clone().inform(group));
        }
        self.lease_keys().await
    }

    async fn work(self: Arc<Self>, group: usize) {
        while !self.known.lock().is_ending {
            let outcome = match self.world.index(8) {
                0..4 => self.put(self.gateway(), group, 0).await,
                4..7 => self.check_list(self.gateway(), group..=group).await.map(drop),
                _ => self.check_list(self.gateway(), self.world.any_groups()).await.map(drop),
            };
            // Retry quickly after a failure, so that requests reach a cell right after it starts.
            sleep(self.world.millis(0, if outcome.is_ok() { 600 } else { 60 })).await;
        }
    }

    pub(super) async fn put(&self, node: usize, group: usize, lease: i64) -> Result<(), String> {
        let (key, era) = (layout::key(group, self.world.random.lock().any()), self.known.lock().groups[group].era);
        let put = pb::PutRequest { key: key.clone(), lease, ..Default::default() };
        let written = revision(self.world.call::<pb::PutResponse>(node, PUT, &put).await?.header);
        let before = self.known.lock().revisions.insert(written, key.clone());
        self.world.judge(check(before.is_none(), Guarantee::Unique, || {
            format!("{before:?} and {key:?} both got revision {written}")
        }));
        self.note(group, era, [key]);
        let report = &mut self.world.oracle.lock().report;
        (report.writes, report.leased) = (report.writes + 1, report.leased + u64::from(lease != 0));
        Ok(())
    }

    fn note(&self, group: usize, era: u64, keys: impl IntoIterator<Item = Bytes>) {
        let group = &mut self.known.lock().groups[group];
        if group.era == era && era.is_multiple_of(2) {
            group.keys.extend(keys);
        }
    }

    async fn check_list(&self, node: usize, groups: Groups) -> Result<(i64, Vec<KeyValue>), String> {
        let before: Vec<_> =
            self.known.lock().groups[groups.clone()].iter().map(|it| (it.era, it.keys.clone())).collect();
        let (revision, kvs) = list(&self.world, node, &groups).await?;
        for (group, (era, keys)) in groups.zip(before) {
            let listed = keys_in(group, &kvs);
            let lost = keys.difference(&listed).find(|key| self.known.lock().groups[group].keys.contains(*key));
            self.world.judge(check(lost.is_none(), Guarantee::Durable, || {
                format!("a list from node {node} is missing {lost:?}")
            }));
            self.note(group, era, listed);
        }
        self.world.oracle.lock().report.lists += 1;
        Ok((revision, kvs))
    }

    /// Caches a group of keys, as kube-apiserver does. Relists only if the watch is cancelled.
    async fn inform(self: Arc<Self>, group: usize) {
        let (key, range_end) = layout::range(&(group..=group));
        let mut reached = 0;
        loop {
            sleep(self.world.millis(50, 400)).await;
            if reached == 0 {
                let Ok((revision, kvs)) = self.check_list(self.gateway(), group..=group).await else { continue };
                reached = revision;
                self.known.lock().groups[group].cached = keys_in(group, &kvs);
            }
            let key = key.clone();
            let range_end = range_end.clone();
            let create = pb::WatchCreateRequest { key, range_end, start_revision: reached + 1, ..Default::default() };
            let Some(mut stream) = self.world.watch(self.gateway(), create).await else { continue };
            while let Some(response) = stream.next().await {
                let own = &mut self.known.lock().groups[group];
                if response.canceled {
                    self.world
                        .judge(check(own.may_relist, Guarantee::Resumable, || format!("group {group}: {response:?}")));
                    reached = 0;
                    break;
                }
                for event in response.events {
                    let is_put = event.r#type() == EventType::Put;
                    let kv = event.kv.unwrap_or_default();
                    reached = kv.mod_revision;
                    let is_news = if is_put { own.cached.insert(kv.key) } else { own.cached.remove(&kv.key) };
                    self.world
                        .judge(check(is_news, Guarantee::Unique, || format!("revision {reached} was delivered twice")));
                    self.world.oracle.lock().report.events += 1;
                }
            }
        }
    }

    /// Attaches a key in every group to a new lease.
    pub(super) async fn lease_keys(&self) -> Done {
        let grant = async || {
            let grant =
                pb::LeaseGrantRequest { id: (self.world.random.lock().any() >> 1).cast_signed(), ttl: LEASE_TTL };
            self.world.call::<pb::LeaseGrantResponse>(self.gateway(), "/etcdserverpb.Lease/LeaseGrant", &grant).await
        };
        let id = insist(&self.world, "grant", grant).await?.id;
        for group in 0..GROUPS {
            insist(&self.world, "put with a lease", async || self.put(self.gateway(), group, id).await).await?;
        }
        self.known.lock().leases.push(id);
        Some(())
    }

    pub(super) async fn add_role(&self) -> Done {
        let add = async || {
            let role = pb::AuthRoleAddRequest { name: self.world.random.lock().any().to_string() };
            self.world.call::<pb::AuthRoleAddResponse>(self.gateway(), "/etcdserverpb.Auth/RoleAdd", &role).await?;
            Ok(role.name)
        };
        let name = insist(&self.world, "role add", add).await?;
        self.known.lock().roles.push(name);
        Some(())
    }

    /// Records which cell's loss would affect a group.
    pub(super) fn set_slot(&self, group: usize, slot: usize) {
        self.known.lock().groups[group].slot = slot;
    }

    pub(super) fn allow_relist(&self, group: usize) {
        self.known.lock().groups[group].may_relist = true;
    }

    /// Accepts the loss of the cells in `slots`. From now on, they are only required to have the keys in `backup`.
    pub(super) fn accept_loss(&self, slots: &[usize], backup: &[KeyValue], accident: Accident) {
        let mut known = self.known.lock();
        known.roles.retain(|_| accident != Accident::Disaster);
        for (index, group) in known.groups.iter_mut().enumerate() {
            group.may_relist |= accident == Accident::Removed;
            if slots.contains(&group.slot) {
                (group.keys, group.era, group.may_relist) = (keys_in(index, backup), group.era + 1, true);
            }
        }
    }

    pub(super) fn end_loss(&self, removed: Option<usize>) {
        for group in &mut self.known.lock().groups {
            group.era = group.era.next_multiple_of(2);
            group.slot = if Some(group.slot) == removed { 0 } else { group.slot };
        }
    }

    /// Waits until both gateways serve all keys, and the cells are in contact with the home cell.
    pub(super) async fn settle(&self) -> Done {
        self.add_role().await?;
        for node in self.gateways {
            insist(&self.world, "list", async || self.check_list(node, 0..=GROUPS - 1).await).await?;
            for group in 0..GROUPS {
                insist(&self.world, "put", async || self.put(node, group, 0).await).await?;
            }
        }
        Some(())
    }

    /// Checks that no role was lost, that keys are still deleted with their leases, and that the informers' caches are
    /// correct.
    pub(super) async fn finish(&self) -> Done {
        let world = &self.world;
        let roles =
            async || world.call::<pb::AuthRoleListResponse>(self.gateway(), "/etcdserverpb.Auth/RoleList", &()).await;
        let roles = insist(world, "role list", roles).await?.roles;
        let leases = {
            let mut known = self.known.lock();
            world.judge(check(known.roles.iter().all(|it| roles.contains(it)), Guarantee::Durable, || {
                "a role was lost".into()
            }));
            known.is_ending = true;
            for group in &mut known.groups {
                (group.era, group.keys) = (group.era + 1, BTreeSet::new());
            }
            known.leases.clone()
        };
        let is_exact = async || {
            for id in &leases {
                let revoke = pb::LeaseRevokeRequest { id: *id };
                drop(
                    world
                        .call::<pb::LeaseRevokeResponse>(self.gateway(), "/etcdserverpb.Lease/LeaseRevoke", &revoke)
                        .await,
                );
            }
            let (_, kvs) = list(world, self.gateway(), &(0..=GROUPS - 1)).await?;
            let leased = kvs.iter().find(|kv| kv.lease != 0).map(|kv| format!("{:?} outlived its lease", kv.key));
            let stale = (0..GROUPS).find(|group| self.known.lock().groups[*group].cached != keys_in(*group, &kvs));
            leased
                .or(stale.map(|group| format!("the informer of group {group} has the wrong keys")))
                .map_or(Ok(()), Err)
        };
        insist(world, "the end", is_exact).await
    }
}
