//! Clients that list keys, then watch those or other keys from the list's revision, and resume the watch on any node.
//! They relist if their revision has been compacted.

use std::sync::Arc;
use std::time::Duration;

use tailwater_api::etcdserverpb::{self as pb, watch_request::RequestUnion};
use tokio::time::{Instant, sleep, timeout};

use super::World;
use super::clients::revision;
use super::layout::{self, Groups};
use super::oracle::{Watched, revision_of};
use crate::violation::{Guarantee, check};

/// The last events must arrive within this time.
const SETTLE_FOR: Duration = Duration::from_secs(1);

/// Why a stream was abandoned.
enum End {
    Resume,
    List,
}

pub(super) fn start(world: &Arc<World>) {
    for _ in 0..=world.index(3) {
        let groups = world.any_groups();
        let listed = if world.chance(600) { groups.clone() } else { world.any_groups() };
        world.executor.spawn(None, inform(world.clone(), listed, groups));
    }
}

/// Checks that no watcher has missed an event.
pub(super) async fn settle(world: &World) {
    let stuck_up_to = |last: i64| {
        let oracle = world.oracle.lock();
        let mut current = oracle.watched.iter().filter(|watched| watched.is_current);
        let stuck = current.find(|watched| oracle.events(&watched.groups, watched.to, last).next().is_some());
        stuck.map(|watched| (watched.groups.clone(), watched.to))
    };
    let newest = || world.oracle.lock().events(&(0..=layout::GROUPS - 1), 0, i64::MAX).last().map_or(0, revision_of);
    let mut stuck = None;
    // A lease may expire at the end of the wait. Its deletes get the same time to arrive.
    for _ in 0..2 {
        let last = newest();
        sleep(SETTLE_FOR).await;
        stuck = stuck_up_to(last);
        if stuck.is_some() || stuck_up_to(i64::MAX).is_none() {
            break;
        }
    }
    world.judge(check(stuck.is_none(), Guarantee::Live, || format!("a watcher is missing the last events: {stuck:?}")));
}

async fn inform(world: Arc<World>, listed: Groups, groups: Groups) {
    loop {
        let Ok(from) = world.list(world.any_node(), &listed).await else {
            sleep(world.millis(50, 300)).await;
            continue;
        };
        let at = world.add_watcher(&groups, from);
        while let End::Resume = watch(&world, at).await.unwrap_or(End::Resume) {
            sleep(if world.is_stormy() { world.millis(0, 100) } else { world.millis(200, 400) }).await;
        }
        world.oracle.lock().watched[at].is_current = false;
    }
}

impl World {
    /// Returns the index of a new watcher.
    pub(super) fn add_watcher(&self, groups: &Groups, from: i64) -> usize {
        let watched = &mut self.oracle.lock().watched;
        watched.push(Watched {
            groups: groups.clone(),
            from,
            to: from,
            events: Vec::new(),
            header: 0,
            is_current: true,
        });
        watched.len() - 1
    }

    /// Returns the request that resumes a watcher at its cursor.
    pub(super) fn resumption(&self, at: usize) -> pb::WatchCreateRequest {
        let Watched { groups, to, .. } = &self.oracle.lock().watched[at];
        let (key, range_end) = layout::range(groups);
        pb::WatchCreateRequest {
            key,
            range_end,
            start_revision: to + 1,
            progress_notify: self.chance(300),
            ..Default::default()
        }
    }

    /// Checks that there is a reason to cancel a watcher as compacted, and at this revision.
    pub(super) fn compacted_watcher(&self, at: usize, compacted: i64) {
        let oracle = self.oracle.lock();
        let groups = oracle.watched[at].groups.clone();
        let start = oracle.watched[at].to + 1;
        drop(oracle);
        self.told_compacted(&groups, start.max(compacted - 1));
    }

    /// Advances a watcher's cursor the same way etcd's client does, and returns the new cursor.
    pub(super) fn received(&self, at: usize, response: pb::WatchResponse) -> i64 {
        let mut oracle = self.oracle.lock();
        let Watched { to, events, header, .. } = &mut oracle.watched[at];
        let earlier_header = *header;
        if !response.events.is_empty() {
            *header = revision(response.header);
        }
        let before = *to;
        let first = response.events.first().map(revision_of);
        if !response.created {
            *to = response.events.last().map_or(revision(response.header).max(*to), revision_of);
        }
        events.extend(response.events);
        let to = *to;
        drop(oracle);
        self.judge(check(first.is_none_or(|first| first > before), Guarantee::Atomic, || {
            format!("a watcher at revision {before} received an event at {first:?}")
        }));
        self.judge(check(first.is_none_or(|first| first > earlier_header), Guarantee::Resumable, || {
            format!("an event at {first:?} came after a header with revision {earlier_header}")
        }));
        to
    }
}

/// Runs a watch on one node. Returns `None` if the stream ends.
async fn watch(world: &Arc<World>, at: usize) -> Option<End> {
    let node = world.any_node();
    let groups = world.oracle.lock().watched[at].groups.clone();
    let call = world.begin(node, &groups);
    let asks = world.chance(500);
    let until = Instant::now() + world.millis(10, 1500);
    let mut stream = world.watch(node, world.resumption(at)).await?;
    while !world.is_stormy() || Instant::now() < until {
        let Ok(response) = timeout(world.millis(20, 200), stream.next()).await else {
            if asks && world.is_stormy() {
                stream.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
            }
            continue;
        };
        let response = response?;
        if response.compact_revision > 0 {
            world.compacted_watcher(at, response.compact_revision);
            return Some(End::List);
        } else if response.canceled {
            return None;
        }
        let is_created = response.created;
        let header = revision(response.header);
        let cursor = world.received(at, response);
        world.trace(|| format!("node {node}: watcher {at} of {groups:?} is at {cursor}; created: {is_created}"));
        // If a node can't reach the cell that the start revision came from, it treats that revision as a future one,
        // and doesn't close it in any cell.
        if !is_created || header >= cursor {
            world.tell(&call, cursor);
        }
    }
    Some(End::Resume)
}
