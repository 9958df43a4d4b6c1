//! Selects the upstream for a new watcher, and assigns the watcher's ID.

use std::task::Context;

use bytes::Bytes;
use prost::Message as _;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::etcdserverpb::watch_request::RequestUnion;
use tailwater_model::Slot;
use tailwater_rpc::status::{Code, Fault};
use tailwater_service::answer::framed;
use tailwater_service::methods::decode_create;

use super::missed::{Source, Starting};
use super::{Done, Lane, Link, Merge, Pending, ResumePoint, SharedLink, Turn, Upstream, WatchBody, range_of};
use crate::route::response::ResponseHead;

/// Maximum number of multi-cell watchers on one stream. Each of them opens its own stream to each of its cells.
const MERGED_MAX: usize = 4096;

impl WatchBody {
    pub(super) fn create(&mut self, create: pb::WatchCreateRequest, cx: &Context<'_>) -> Turn {
        let later = |create| Turn::Later(RequestUnion::CreateRequest(create));
        if create.watch_id != 0 && !self.pending.is_empty() {
            // We can't tell whether the ID is free until the pending create requests have completed.
            return later(create);
        }
        let taken = self.watches.get(&create.watch_id).copied().filter(|_| create.watch_id != 0);
        if taken.is_some() && self.cells.is_some() {
            let reason = decode_create(create.clone()).refusal(None, true).unwrap_or_default();
            return self.refuse(create, reason);
        }
        if self.must_await_move(&create) || self.must_admit(&create) {
            return later(create);
        }
        let at = match taken.map_or_else(|| self.upstream_for(&create), |(at, _)| Ok(Some(at))) {
            Ok(Some(at)) if self.pending.is_empty() || self.pending_at == at => at,
            Ok(_) => return later(create),
            Err(reason) => return self.refuse(create, reason),
        };
        if self.must_reach(at) || !self.upstreams[at].has_room(cx) {
            return later(create);
        }
        // Pass a duplicate ID on, so that the replica rejects it with its own error message.
        let used = taken.map_or(self.id_to_use, |(_, used)| used);
        self.id_to_use += i64::from(taken.is_none());
        let wanted = create.watch_id;
        let progress_notify = create.progress_notify;
        let resume_point = self.resume_points.is_some().then(|| Box::new(ResumePoint::of(&create)));
        self.pending.push_back(Pending {
            wanted,
            used: taken.is_none().then_some(used),
            progress_notify,
            resume_point,
            starting: self.new_watch.take().map(Starting::new),
        });
        self.pending_at = at;
        self.is_admitted = false;
        let mut create = pb::WatchCreateRequest { watch_id: used, ..create };
        if let Lane::Replica(_, sharing) = &self.upstreams[at].lane
            && !sharing.link.replica.covers(&[range_of(&create)])
        {
            // Substitute a key that the replica holds, so that it rejects the request for the duplicate ID and not for
            // the range.
            create.key = sharing.link.replica.a_key();
            create.range_end = Bytes::new();
        }
        self.send(at, RequestUnion::CreateRequest(create));
        Turn::Done
    }

    /// Starts waiting for the next table if the watcher's range is frozen. Returns whether a wait was started.
    fn must_await_move(&mut self, create: &pb::WatchCreateRequest) -> bool {
        let Some(client) = &mut self.cells else { return false };
        client.follow_moves();
        let (key, range_end) = range_of(create).to_etcd();
        let is_frozen = client.table().frozen().is_some_and(|open| open.overlaps(&key, &range_end));
        if is_frozen {
            let waiting = client.clone().await_next_table();
            self.step = Some(Box::pin(async move { waiting.await.map(|()| Done::Thawed) }));
        }
        is_frozen
    }

    /// Starts querying the cells if the start revision is one that this node hasn't seen yet. Returns whether a query
    /// was started.
    fn must_admit(&mut self, create: &pb::WatchCreateRequest) -> bool {
        let named = create.start_revision.saturating_sub(1);
        let client = self.cells.as_ref().filter(|client| !self.is_admitted && client.seen().get().0 < named);
        let Some(client) = client.cloned() else { return false };
        self.step = Some(Box::pin(async move {
            client.admit(named).await;
            Ok(Done::Admitted)
        }));
        true
    }

    /// Returns the index of the upstream for a new watcher, or `None` if the watcher must wait. Starts opening a stream
    /// if none is suitable.
    ///
    /// # Errors
    /// Fails with the reason for refusing the watcher.
    fn upstream_for(&mut self, create: &pb::WatchCreateRequest) -> Result<Option<usize>, String> {
        let range = range_of(create);
        let (key, range_end) = range.to_etcd();
        let owner =
            self.cells.as_ref().map_or(Some(Slot::HOME), |client| client.table().owners(&key, &range_end).sole());
        let Some(slot) = owner else { return self.idle_merge() };
        let covers = |upstream: &Upstream| match &upstream.lane {
            Lane::Replica(own, sharing) => *own == slot && sharing.link.replica.covers(std::slice::from_ref(&range)),
            Lane::Cells(_) => false,
        };
        let found = self.upstreams.iter().position(covers);
        if found.is_none() {
            let forwarder = self.forwarder.clone();
            let headers = self.headers.clone();
            let cells = self.cells.clone();
            self.step = Some(Box::pin(async move {
                let link = match cells {
                    Some(client) => Link::open_to(&client, slot, range).await?,
                    None => Link::open(&forwarder, &headers, range).await.map_err(|fault| forwarder.explain(fault))?,
                };
                Ok(Done::Opened(Lane::Replica(slot, Box::new(SharedLink::new(link, headers)))))
            }));
        }
        Ok(found)
    }

    fn idle_merge(&mut self) -> Result<Option<usize>, String> {
        let Some(client) = self.cells.as_ref().filter(|_| self.pending.is_empty()) else { return Ok(None) };
        let is_idle = |it: &Upstream| matches!(it.lane, Lane::Cells(_)) && it.ids.is_empty() && it.ended.is_empty();
        if let Some(at) = self.upstreams.iter().position(is_idle) {
            return Ok(Some(at));
        }
        if self.upstreams.len() >= MERGED_MAX {
            return Err(format!("tailwater: a stream may have at most {MERGED_MAX} watches that span several cells"));
        }
        let merge = Merge::new(client.clone(), self.forwarder.message_bytes_max());
        self.upstreams.push(Upstream::new(Lane::Cells(Box::new(merge))));
        Ok(Some(self.upstreams.len() - 1))
    }

    /// Refuses a watcher without asking a replica, once the earlier responses have been sent.
    fn refuse(&mut self, create: pb::WatchCreateRequest, cancel_reason: String) -> Turn {
        if self.unfinished.is_some() || !self.pending.is_empty() || !self.out.is_empty() {
            return Turn::Later(RequestUnion::CreateRequest(create));
        }
        let revision = self.cells.as_ref().map_or(0, |client| client.seen().get().0);
        let header = self.header.map(|header| pb::ResponseHeader { revision, ..header });
        let refused = pb::WatchResponse {
            header,
            watch_id: -1,
            created: true,
            canceled: true,
            cancel_reason,
            ..Default::default()
        };
        self.out.push_back(framed(&refused));
        self.is_admitted = false;
        Turn::Done
    }

    pub(super) fn created(&mut self, at: usize, head: &ResponseHead, message: &Bytes) -> Result<(), Fault> {
        if self.must_hold(at, head, message) {
            return Ok(());
        }
        let unexpected = |what: &str| Fault::Other(Code::Internal, format!("tailwater: the replica {what}"));
        let pending = self.pending.pop_front().filter(|_| self.pending_at == at);
        let Pending { wanted, used, progress_notify, resume_point, .. } =
            pending.ok_or_else(|| unexpected("sent an unexpected watch create response"))?;
        if self.cells.is_some() {
            self.header = pb::WatchResponse::decode(message.clone()).ok().and_then(|created| created.header);
        }
        if head.is_canceled {
            self.emit(message, head, head.watch_id);
            return Ok(());
        }
        let used =
            used.filter(|used| *used == head.watch_id).ok_or_else(|| unexpected("returned an unexpected watch id"))?;
        let watch_id = if wanted == 0 { self.assign_id() } else { wanted };
        self.watches.insert(watch_id, (at, used));
        self.upstreams[at].ids.insert(used, watch_id);
        self.progress.notified.extend(progress_notify.then_some(watch_id));
        if let Some((points, point)) = self.resume_points.as_ref().zip(resume_point) {
            points.add(watch_id, *point);
        }
        // The replica's earlier progress response doesn't cover this watcher.
        self.upstreams[at].progress = None;
        self.emit(message, head, watch_id);
        Ok(())
    }

    /// Holds a create response if a write may have overtaken its request. Returns whether it is held.
    fn must_hold(&mut self, at: usize, head: &ResponseHead, message: &Bytes) -> bool {
        let pending = self.pending.front_mut().filter(|_| self.pending_at == at && !head.is_canceled);
        let Some(starting) = pending.and_then(|pending| pending.starting.take()) else { return false };
        let Upstream { lane, held, .. } = &mut self.upstreams[at];
        *held = starting.on_created((message.clone(), head.clone()), || match lane {
            Lane::Replica(_, shared) => {
                Source::Replica(shared.link.forwarder.clone(), shared.link.replica.clone(), self.headers.clone())
            }
            Lane::Cells(merge) => Source::Cells(Box::new(merge.sibling())),
        });
        held.is_some()
    }

    fn assign_id(&mut self) -> i64 {
        while self.watches.contains_key(&self.id_to_assign) {
            self.id_to_assign += 1;
        }
        self.id_to_assign += 1;
        self.id_to_assign - 1
    }
}
