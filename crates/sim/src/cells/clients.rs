//! Clients that write, list and compact, sending each request through a random node.

use std::sync::Arc;

use bytes::Bytes;
use tailwater_api::errors;
use tailwater_api::etcdserverpb::{self as pb, request_op::Request, response_op::Response};
use tokio::time::sleep;

use super::World;
use super::layout::{self, BARE_PREFIX, GROUPS, Groups};
use super::network::{PUT, RANGE, TXN};

/// The number of keys in a group, excluding leased keys.
const KEYS: usize = 3;
const LARGE_BYTES: usize = 65 << 10;

pub(super) fn start(world: &Arc<World>, count: usize) {
    for _ in 0..count {
        let (world, pause_max) = (world.clone(), [30, 100, 300][world.index(3)]);
        world.clone().executor.spawn(None, async move {
            while world.is_stormy() {
                let _any_outcome = world.act(world.any_node()).await;
                sleep(world.millis(0, pause_max)).await;
            }
        });
    }
}

pub(super) fn revision(header: Option<pb::ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

pub(super) fn range_of(groups: &Groups) -> pb::RangeRequest {
    let (key, range_end) = layout::range(groups);
    pb::RangeRequest { key, range_end, ..Default::default() }
}

pub(super) fn txn_of(requests: impl IntoIterator<Item = Request>) -> pb::TxnRequest {
    let success = requests.into_iter().map(|request| pb::RequestOp { request: Some(request) }).collect();
    pb::TxnRequest { success, ..Default::default() }
}

impl World {
    async fn act(self: &Arc<Self>, node: usize) -> Result<(), String> {
        let group = self.any_open_group();
        match self.index(100) {
            0..40 => self.put(node, group, self.index(KEYS), 0).await.map(drop),
            40..58 => self.write_several(node, group).await,
            58..64 => self.change_nothing(node, group).await,
            64..70 => self.get_bare_prefix(node).await,
            70..76 => self.read_twice(node, self.any_groups()).await,
            76..80 => self.list_serializably(node, self.any_groups()).await,
            80..84 => self.watch_then_write(node, group).await,
            84..98 => self.list(node, &self.any_groups()).await.map(drop),
            _ => self.compact(node).await,
        }
    }

    /// A few values are too large for a batch. Worlds with moves have a small quota, so they get none of those.
    fn any_value(&self) -> Bytes {
        let mut value = format!("v{:x}", self.random.lock().any()).into_bytes();
        if !self.has_moves() && self.chance(20) {
            value.resize(LARGE_BYTES, b' ');
        }
        value.into()
    }

    /// Returns the write's revision.
    pub(super) async fn put(
        self: &Arc<Self>,
        node: usize,
        group: usize,
        name: impl ToString,
        lease: i64,
    ) -> Result<i64, String> {
        let put = pb::PutRequest {
            key: layout::key(group, name.to_string()),
            value: self.any_value(),
            lease,
            ..Default::default()
        };
        let call = self.begin(node, &(group..=group));
        let written = revision(self.call::<pb::PutResponse>(node, PUT, &put).await?.header);
        self.answered(&call, written, Some(put.value));
        Ok(written)
    }

    /// Puts two keys and deletes one, in a single revision. The first cells each hold two groups, so the two puts may
    /// go to different groups.
    async fn write_several(self: &Arc<Self>, node: usize, group: usize) -> Result<(), String> {
        let first = self.index(KEYS);
        let value = self.any_value();
        let other = if group + 4 < GROUPS && self.chance(500) { group + 4 } else { group };
        let key = |group, step| layout::key(group, (first + step) % KEYS);
        let put = |key| Request::RequestPut(pb::PutRequest { key, value: value.clone(), ..Default::default() });
        let delete = Request::RequestDeleteRange(pb::DeleteRangeRequest { key: key(group, 1), ..Default::default() });
        let txn = txn_of([put(key(group, 0)), delete, put(key(other, 2))]);
        let call = self.begin(node, &(group..=group));
        self.answered(&call, revision(self.call::<pb::TxnResponse>(node, TXN, &txn).await?.header), Some(value));
        Ok(())
    }

    async fn change_nothing(self: &Arc<Self>, node: usize, group: usize) -> Result<(), String> {
        let delete = pb::DeleteRangeRequest { key: layout::key(group, "none"), ..Default::default() };
        let txn = txn_of([Request::RequestDeleteRange(delete)]);
        let call = self.begin(node, &(group..=group));
        self.answered(&call, revision(self.call::<pb::TxnResponse>(node, TXN, &txn).await?.header), None);
        Ok(())
    }

    /// Sends the request that kube-apiserver sends before a consistent list. The revision must cover the writes of all
    /// cells, even though only the home cell has closed it.
    pub(super) async fn get_bare_prefix(self: &Arc<Self>, node: usize) -> Result<(), String> {
        let mut call = self.begin(node, &(0..=0));
        call.least = self.begin(node, &(0..=GROUPS - 1)).least;
        // Once ranges move, the prefix's cell may own none of the groups.
        call.parts.retain(|_| !self.has_moves());
        let get = pb::RangeRequest { key: BARE_PREFIX.into(), ..Default::default() };
        self.answered(&call, revision(self.call::<pb::RangeResponse>(node, RANGE, &get).await?.header), None);
        Ok(())
    }

    /// Sends a range request for `groups`. If the answer is "compacted", checks that there is a reason for it.
    pub(super) async fn read(
        self: &Arc<Self>,
        node: usize,
        groups: &Groups,
        request: &pb::RangeRequest,
    ) -> Result<pb::RangeResponse, String> {
        let answer = self.call(node, RANGE, request).await;
        if answer.as_ref().is_err_and(|text| text == errors::COMPACTED) {
            self.told_compacted(groups, if request.revision > 0 { request.revision } else { i64::MAX });
        }
        answer
    }

    /// Lists `groups`, sometimes in pages that come from different nodes. Returns the list's revision.
    pub(super) async fn list(self: &Arc<Self>, node: usize, groups: &Groups) -> Result<i64, String> {
        let mut request = pb::RangeRequest { limit: [0, 0, 2, 5][self.index(4)], ..range_of(groups) };
        let call = self.begin(node, groups);
        let pb::RangeResponse { header, mut kvs, mut more, .. } = self.read(node, groups, &request).await?;
        request.revision = revision(header);
        self.answered(&call, request.revision, None);
        while more {
            request.key = [&kvs.last().expect("a page has a key").key[..], &[0]].concat().into();
            let node = if self.is_stormy() { self.any_node() } else { node };
            let page = self.read(node, groups, &request).await?;
            more = page.more;
            kvs.extend(page.kvs);
        }
        self.listed(request.revision, groups, kvs);
        Ok(request.revision)
    }

    async fn list_serializably(self: &Arc<Self>, node: usize, groups: Groups) -> Result<(), String> {
        let request = pb::RangeRequest { serializable: true, ..range_of(&groups) };
        let call = self.begin(node, &groups);
        let pb::RangeResponse { header, kvs, .. } = self.read(node, &groups, &request).await?;
        self.tell(&call, revision(header));
        self.listed(revision(header), &groups, kvs);
        Ok(())
    }

    /// Reads `groups` and then rereads the first group, in one txn.
    async fn read_twice(self: &Arc<Self>, node: usize, groups: Groups) -> Result<(), String> {
        let call = self.begin(node, &groups);
        let ranges = [*groups.start()..=*groups.start(), groups];
        let txn = txn_of(ranges.iter().map(|groups| Request::RequestRange(range_of(groups))));
        let pb::TxnResponse { header, responses, .. } = self.call(node, TXN, &txn).await?;
        self.answered(&call, revision(header), None);
        for (groups, response) in ranges.iter().zip(responses) {
            let Some(Response::ResponseRange(list)) = response.response else {
                panic!("a range request must get a range response")
            };
            self.listed(revision(header), groups, list.kvs);
        }
        Ok(())
    }

    /// Watches `group`, starting after a write to a random cell. A later write through any node must get a revision
    /// above the watch's starting point.
    async fn watch_then_write(self: &Arc<Self>, node: usize, group: usize) -> Result<(), String> {
        let run = self.begin(node, &(0..=0)).run;
        let from = self.put(node, self.any_open_group(), 0, 0).await?;
        let call = self.begin(node, &(group..=group));
        let (key, range_end) = layout::range(&(group..=group));
        let create = pb::WatchCreateRequest { key, range_end, start_revision: from + 1, ..Default::default() };
        let created = self.watch(node, create).await.ok_or("no stream")?.next().await.ok_or("no watcher")?;
        // A node that has restarted may treat the start revision as being in the future.
        let is_same_run = self.begin(node, &(0..=0)).run == run;
        self.tell(&call, if is_same_run && !created.canceled { from } else { 0 });
        self.put(self.any_node(), group, 0, 0).await.map(drop)
    }

    pub(super) async fn compact(self: &Arc<Self>, node: usize) -> Result<(), String> {
        let request = pb::CompactionRequest { revision: self.begin(node, &self.any_groups()).least, physical: false };
        sleep(self.millis(0, 500)).await;
        self.call::<pb::CompactionResponse>(node, "/etcdserverpb.KV/Compact", &request).await?;
        self.trace(|| format!("compacted at {}", request.revision));
        Ok(())
    }
}
