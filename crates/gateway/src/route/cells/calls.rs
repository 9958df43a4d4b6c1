//! Routes each method to the right cells in a multi-cell cluster.
//!
//! | methods | go to |
//! |---|---|
//! | ranges, txns, puts, deletes, watches | the cells that hold their keys; a write may touch only one |
//! | leases, compactions, users and roles | the home; the other reachable cells then fetch the home state |
//! | sizes and quotas | the cells that hold their prefix; the quotas of users go to the home |
//! | exports and restores of some keys | the home, and then the cells that hold the keys |
//! | alarms, snapshots | all cells |
//! | members, status and the rest | this node's own cell |

mod tenants;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use axum::body::Body;
use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::stream;
use http::Response;
use http::request::Parts;
use prost::Message;
use tailwater_api::cells::repair_request::Action;
use tailwater_api::cells::steer_request::Change;
use tailwater_api::cells::{ConsultRequest, RepairRequest, SteerRequest, SteerResponse};
use tailwater_api::tenants::{QuotasRequest, QuotasResponse, UsageRequest};
use tailwater_api::{errors, etcdserverpb as pb, grpc};
use tailwater_model::usage::Usage;
use tailwater_model::{OpenMove, Slot, Slots};
use tailwater_rpc::answers::{Answers, status_of};
use tailwater_rpc::call::{Decoded, Input, decode, with_prefix};
use tailwater_rpc::checks;
use tailwater_rpc::methods::{Kind, Method};
use tailwater_rpc::routing_header::TableChanges;
use tailwater_rpc::sender::Sender;
use tailwater_rpc::status::{Code, Fault};
use tailwater_rpc::verdict::Verdict;
use tailwater_service::answer::streaming;
use tailwater_service::auth::Credentials;
use tailwater_service::server::ApiServer;
use tailwater_service::server::cell::over_two_cells;
use tailwater_service::server::stall::Interrupted;
use tailwater_service::snapshot::{self, Asked};
use tailwater_service::txn;

use super::reply::reply;
use super::{Client, Routes};
use crate::route::{call_headers, headers, wanted, watch};

/// Maximum number of attempts to route a call while the table of cells is changing.
const ATTEMPTS_MAX: usize = 40;

/// A call whose request has arrived.
struct Call<'a> {
    routes: &'a Arc<Routes>,
    method: Method,
    head: &'a Parts,
    message: &'a Bytes,
}

/// A response with only its header decoded.
#[derive(Clone, PartialEq, Message)]
struct Headed {
    #[prost(message, optional, tag = "1")]
    header: Option<pb::ResponseHeader>,
}

impl Routes {
    /// Serves one gRPC call.
    pub(crate) async fn route(
        self: Arc<Self>,
        method: Method,
        head: &Parts,
        body: Body,
    ) -> Result<Response<Body>, Fault> {
        let shared = &self.cells.shared;
        if method == Method::Watch {
            // The stream is opened before any wait, so that the next write on the connection finds it.
            let response = self.watch(head, body)?;
            if !shared.has_heard.load(Ordering::Relaxed) {
                Box::pin(self.client(head)?.refresh()).await;
            }
            return Ok(response);
        }
        if !shared.has_heard.load(Ordering::Relaxed) {
            Box::pin(self.client(head)?.refresh()).await;
        }
        if method.kind() == Kind::BidiStream {
            return Box::pin(self.stream(method, head, body)).await;
        }
        let message = grpc::collect_unary(body, shared.own.1.message_bytes_max()).await?;
        let mut routes = self;
        let mut attempts = 1;
        loop {
            let answer = Call { routes: &routes, method, head, message: &message }.answer().await;
            if !is_misrouted(&answer) {
                return answer;
            } else if attempts == ATTEMPTS_MAX {
                let text =
                    format!("{}; if this persists, run `tailwater cells show` to find the cause", errors::OTHER_CELL);
                return Err(Fault::Other(Code::Unavailable, text));
            }
            attempts += 1;
            routes = Box::pin(routes.after_refusal()).await?;
        }
    }

    fn watch(self: &Arc<Self>, head: &Parts, body: Body) -> Result<Response<Body>, Fault> {
        let client = self.client(head)?;
        let headers = call_headers(&client.headers());
        Ok(watch::open(&self.cells.shared.own.1, Some(client), headers, head.extensions.get(), body))
    }

    async fn stream(self: &Arc<Self>, method: Method, head: &Parts, body: Body) -> Result<Response<Body>, Fault> {
        let client = self.client(head)?;
        if let Some(server) = self.here(Slot::HOME) {
            return Ok(server.call_here(&Sender::in_process(&head.headers), method, head, Input::Unread(body)).await);
        }
        let answer = client.forwarder(Slot::HOME).await.forward(method, &client.headers(), body).await;
        answer.map(|response| client.noted(response)).map_err(|fault| client.naming(Slot::HOME, fault))
    }

    fn client(self: &Arc<Self>, head: &Parts) -> Result<Client, Fault> {
        headers::check_size(&head.headers)?;
        Ok(Client::new(self.clone(), &head.headers, Credentials::of(head).common_name()))
    }

    /// Returns this node's replica if it holds all of the given cell's keys.
    fn here(&self, slot: Slot) -> Option<&ApiServer> {
        let server = self.cells.own_forwarder().server_of_all_keys()?;
        (self.own == Some(slot) && !server.stall().is_on()).then_some(server)
    }
}

impl Call<'_> {
    async fn answer(&self) -> Result<Response<Body>, Fault> {
        match Decoded::of(self.method, self.message)? {
            Decoded::Put(put) => self.send_decoded(self.routes.table.owner(&put.key), Decoded::Put(put)).await,
            Decoded::Txn(txn) => self.txn(txn).await,
            Decoded::Range(range) => self.range(range).await,
            Decoded::Nothing => Box::pin(self.answer_rarer()).await,
        }
    }

    #[deny(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]
    async fn answer_rarer(&self) -> Result<Response<Body>, Fault> {
        use Method::*;
        match self.method {
            Range | Put | Txn | Watch | LeaseKeepAlive => unreachable!("the caller routes {:?} itself", self.method),
            RangeStream => self.range(self.request()?).await,
            DeleteRange => {
                let request: pb::DeleteRangeRequest = self.request()?;
                checks::delete_range(&request)?;
                self.write(self.routes.table.owners(&request.key, &request.range_end), Decoded::Nothing).await
            }
            Compact => {
                self.client()?.admit(self.request::<pb::CompactionRequest>()?.revision).await;
                self.change_home(false).await
            }
            LeaseRevoke => self.revoke(self.request::<pb::LeaseRevokeRequest>()?.id).await,
            LeaseTimeToLive => self.time_to_live(self.request()?).await,
            LeaseGrant => self.grant(self.request::<pb::LeaseGrantRequest>()?.id).await,
            LeaseLeases => self.leases().await,
            // Every cell has a copy of the users, so clients can log in while the home cell is unreachable.
            Authenticate | AuthStatus => self.ask_any(Slot::HOME).await,
            UserGet | UserList | RoleGet | RoleList => self.send(Slot::HOME).await,
            AuthEnable | AuthDisable | UserAdd | UserDelete | UserChangePassword | UserGrantRole | UserRevokeRole
            | RoleAdd | RoleDelete | RoleGrantPermission | RoleRevokePermission => self.change_home(true).await,
            Alarm => self.alarm(self.request()?).await,
            Snapshot => self.snapshot().await,
            Usage => self.usage(self.request()?).await,
            Quotas => self.quotas(self.request()?).await,
            Export => self.export(self.request()?).await,
            Restore => self.restore(self.request()?).await,
            Steer => self.steer(self.request()?).await,
            Repair => self.repair(self.request::<RepairRequest>()?.action()).await,
            Consult => Err(tailwater_service::server::cell::only_for_nodes()),
            MemberAdd | MemberRemove | MemberUpdate | MemberList | MemberPromote | Status | Defragment | Hash
            | HashKv | MoveLeader | Downgrade | Campaign | Proclaim | Leader | Observe | Resign | Lock | Unlock
            | HealthCheck | HealthWatch | Move | Top | Report => self.send_to_own().await,
        }
    }

    async fn repair(&self, action: Action) -> Result<Response<Body>, Fault> {
        match action {
            Action::Identify | Action::Leave | Action::Expect => self.send_to_own().await,
            Action::Check | Action::Move | Action::CancelMove | Action::OrderRealTime | Action::OrderPerNode => {
                self.send(Slot::HOME).await
            }
            // A failed repair may still have taken effect, so it isn't retried on another cell.
            _ => self.send(self.first_in_reach().await?).await,
        }
    }

    async fn range(&self, request: pb::RangeRequest) -> Result<Response<Body>, Fault> {
        let is_stream = self.method == Method::RangeStream;
        if is_stream {
            checks::range_stream(&request)?
        } else {
            checks::range(&request)?
        }
        self.admit(request.revision).await?;
        let owners = self.routes.table.owners(&request.key, &request.range_end);
        let Some(slot) = owners.sole() else {
            let client = self.client()?;
            return if is_stream && (request.sort_target == 0 || request.count_only) {
                Box::pin(client.range_stream(owners, request)).await
            } else {
                Box::pin(client.range(owners, &request, is_stream)).await
            };
        };
        let is_newest = request.range_end.is_empty() && !request.serializable && request.revision <= 0;
        // kube-apiserver takes the revision of a consistent list from a Get of the resource's prefix. So that revision
        // must cover every cell with keys under the prefix, including a cell that this node has only just learned of.
        let below =
            if is_newest { self.routes.table.owners_below(&request.key).without(slot) } else { Slots::default() };
        // The target of a frozen range may already be taking writes.
        if is_newest && self.routes.table.frozen().is_some_and(|open| is_moving_below(open, &request.key)) {
            return Err(Fault::other_cell());
        }
        if below != Slots::default() {
            let barrier = ConsultRequest { linearizable: true, ..ConsultRequest::default() };
            Box::pin(self.client()?.gather(below, &barrier)).await?;
        }
        let response =
            self.send_decoded(slot, if is_stream { Decoded::Nothing } else { Decoded::Range(request) }).await?;
        if is_newest && self.has_missed_a_change(&response) { Err(Fault::other_cell()) } else { Ok(response) }
    }

    /// Whether a cell has been added or a move has advanced since this call was routed, according to this node or the
    /// responding replica.
    fn has_missed_a_change(&self, response: &Response<Body>) -> bool {
        let cells = &self.routes.cells;
        let counts = [
            response.extensions().get().map(|TableChanges(told)| *told),
            cells.shared.here.as_ref().map(ApiServer::table_changes),
            cells.shared.routes.load().as_ref().map(|routes| routes.table.message().changes()),
        ];
        counts.into_iter().any(|count| count > Some(self.routes.table.message().changes()))
    }

    async fn txn(&self, request: pb::TxnRequest) -> Result<Response<Body>, Fault> {
        self.admit(txn::named_revision(&request)).await?;
        let owners = self.routes.table.owners_of_txn(&request);
        if owners == Slots::default() {
            return self.send(self.routes.own.unwrap_or_default()).await;
        }
        if owners.sole().is_none() && !txn::writes(&request) {
            return Box::pin(self.client()?.read_txn(owners, &request)).await;
        }
        self.write(owners, Decoded::Txn(request)).await
    }

    /// Sends a write to the one cell that it touches. A write that spans several cells will be refused, but is still
    /// sent to a replica, because only a replica can check the client's permissions and audit the call.
    async fn write(&self, owners: Slots, request: Decoded) -> Result<Response<Body>, Fault> {
        let sole = owners.sole();
        let answer = self.send_decoded(sole.or(self.routes.own).unwrap_or_default(), request).await;
        // A replica whose table is behind only reports that the keys belong to another cell.
        // After a move, the keys may be in one cell again.
        let is_refused = sole.is_none() && is_misrouted(&answer) && !self.routes.table.has_moves();
        if is_refused { Err(over_two_cells(&self.routes.table, owners)) } else { answer }
    }

    /// Sends a change to the home cell, and then propagates it to the other cells.
    async fn change_home(&self, needs_all: bool) -> Result<Response<Body>, Fault> {
        let mut answer: Headed = Answers::of(self.send(Slot::HOME).await?)?.only().await?;
        self.spread(needs_all).await?;
        if let Some(header) = &mut answer.header {
            header.revision = self.routes.cells.shared.seen.get().0;
        }
        Ok(reply(&answer))
    }

    /// Makes the other cells fetch the home state. An unreachable cell fetches it when it comes back. If `needs_all` is
    /// set, an unreachable cell causes an error, so that the client doesn't wrongly assume, for example, that it has
    /// just locked someone out.
    async fn spread(&self, needs_all: bool) -> Result<(), Fault> {
        // The home cell may list a cell that this node hasn't learned of yet.
        let mut heard =
            self.client()?.node().patient(true).consult_in_reach(Slots::of(Slot::HOME), &Default::default()).await;
        let routes = self.routes.cells.routes().unwrap_or_else(|| self.routes.clone());
        let others = routes.table.all().without(Slot::HOME);
        let hear = ConsultRequest { hear: true, ..Default::default() };
        heard.extend(routes.client(self.head)?.node().patient(needs_all).consult_in_reach(others, &hear).await);
        let Some((slot, _)) = heard.iter().find(|(_, heard)| needs_all && heard.is_err()) else { return Ok(()) };
        let text = format!("tailwater: the change is made, but the cell {} hasn't confirmed it", routes.name(*slot));
        Err(Fault::Other(Code::Unavailable, text))
    }

    /// Grants a lease. A client-chosen ID may have belonged to an earlier lease, so in that case the other cells are
    /// updated too. A cell that doesn't yet know that the earlier lease has ended would attach keys to it, and then
    /// delete them.
    async fn grant(&self, id: i64) -> Result<Response<Body>, Fault> {
        let answer = self.send(Slot::HOME).await;
        if id != 0 && error_code(&answer).is_none() {
            self.spread(true).await?;
        }
        answer
    }

    /// Lists the leases. With auth enabled, the client must be allowed to read the keys of every lease, and only the
    /// cells that hold those keys can check that.
    async fn leases(&self) -> Result<Response<Body>, Fault> {
        let answer = self.send(Slot::HOME).await;
        if error_code(&answer).is_none() && self.has_auth() {
            let client = self.client()?;
            let request = pb::LeaseLeasesRequest {};
            try_join_all(self.others().iter().map(|slot| client.unary::<Headed>(slot, self.method, &request, &[])))
                .await?;
        }
        answer
    }

    /// Whether auth is enabled, according to this node's replica or the last cell that it asked.
    fn has_auth(&self) -> bool {
        let shared = &self.routes.cells.shared;
        shared.has_auth.load(Ordering::Relaxed)
            || shared.here.as_ref().is_some_and(|here| here.fanout().snapshot().auth.enabled)
    }

    async fn revoke(&self, id: i64) -> Result<Response<Body>, Fault> {
        if self.has_auth() {
            let request = ConsultRequest { revoke: Some(id), ..ConsultRequest::default() };
            self.client()?.gather(self.others(), &request).await?;
        }
        self.change_home(false).await
    }

    async fn time_to_live(&self, request: pb::LeaseTimeToLiveRequest) -> Result<Response<Body>, Fault> {
        if !request.keys {
            return self.send(Slot::HOME).await;
        }
        let client = self.client()?;
        let ask = |slot| client.unary::<pb::LeaseTimeToLiveResponse>(slot, self.method, &request, &[]);
        let mut lease = ask(Slot::HOME).await?;
        if lease.granted_ttl > 0 {
            lease
                .keys
                .extend(try_join_all(self.others().iter().map(ask)).await?.into_iter().flat_map(|copy| copy.keys));
            lease.keys.sort();
            // Two cells list the same key if it moves between their answers.
            lease.keys.dedup();
        }
        Ok(reply(&lease))
    }

    /// Each cell has its own alarms. A client sees and changes the alarms of all reachable cells.
    async fn alarm(&self, request: pb::AlarmRequest) -> Result<Response<Body>, Fault> {
        let client = self.client()?;
        let ask = |slot| client.unary::<pb::AlarmResponse>(slot, self.method, &request, &[]);
        let mut all: Option<Result<pb::AlarmResponse, Fault>> = None;
        for (_, answer) in client.in_reach(self.routes.table.all(), ask).await {
            match (&mut all, answer) {
                (_, Err(fault)) if fault.status().0 != Code::Unavailable => return Err(fault),
                (Some(Ok(all)), Ok(answer)) => {
                    let further: Vec<_> =
                        answer.alarms.into_iter().filter(|alarm| !all.alarms.contains(alarm)).collect();
                    all.alarms.extend(further);
                }
                (Some(Ok(_)), Err(_)) => {}
                (_, answer) => all = Some(answer),
            }
        }
        Ok(reply(&all.expect("a table has a cell")?))
    }

    async fn usage(&self, request: UsageRequest) -> Result<Response<Body>, Fault> {
        let client = self.client()?;
        let table = &self.routes.table;
        let mut usage = Usage::new(request.prefix.clone());
        let owners = if request.prefix.is_empty() { table.all() } else { table.owners_of_quota(&request.prefix) };
        let any = wanted::Wanted::default();
        let parts = try_join_all(owners.iter().map(|slot| client.send(slot, self.method, self.message, &any))).await?;
        for (slot, part) in owners.iter().zip(parts) {
            // Each cell counts the keys that its own table gives it.
            if self.has_missed_a_change(&part) || self.lacks_the_switch(slot, &part) {
                return Err(Fault::other_cell());
            }
            usage.merge(Answers::of(part)?.only().await?);
        }
        Ok(reply(&usage.finish()))
    }

    /// Whether the cell in `slot` may not have heard yet that it has gained or lost the range of the open move.
    fn lacks_the_switch(&self, slot: Slot, response: &Response<Body>) -> bool {
        let table = &self.routes.table;
        let switched = table.open_move().filter(|open| open.owner() == open.target);
        switched.is_some_and(|open| [open.source, open.target].contains(&slot))
            && response.extensions().get().is_some_and(|TableChanges(told)| *told < table.message().changes())
    }

    async fn quotas(&self, request: QuotasRequest) -> Result<Response<Body>, Fault> {
        if let Some(quota) = request.changed() {
            let text = "tailwater: this prefix has keys in several cells; set a quota for each part";
            let owner = self.routes.table.owners_of_quota(&quota.prefix).sole();
            return self.send(owner.ok_or_else(|| Fault::Other(Code::FailedPrecondition, text.into()))?).await;
        }
        let client = self.client()?;
        let ask = |slot| client.unary::<QuotasResponse>(slot, self.method, &request, &[]);
        let parts = try_join_all(self.routes.table.all().iter().map(ask)).await?;
        let mut quotas: Vec<_> = parts.into_iter().flat_map(|part| part.quotas).collect();
        quotas.sort_by_cached_key(|status| status.quota.clone().map(|quota| (quota.user, quota.prefix)));
        Ok(reply(&QuotasResponse { quotas }))
    }

    async fn snapshot(&self) -> Result<Response<Body>, Fault> {
        let refused = |text: String| snapshot::refused(&text);
        match Asked::of(&self.head.headers)? {
            Asked::Current => {}
            Asked::Memory => return self.send_to_own().await,
            Asked::Detached => {
                return Err(snapshot::refused(
                    "--detached requires an endpoint that is a member or fanout of a detached cell",
                ));
            }
            Asked::Stale if !self.routes.table.has_several() => return self.send_to_own().await,
            Asked::Stale => {
                return Err(snapshot::refused(
                    "--allow-stale is not supported in a cluster with several cells; use --without to leave out a \
                     lost cell",
                ));
            }
        }
        let client = self.client()?;
        let table = &self.routes.table;
        let mut all = table.all();
        for name in self.head.headers.get_all(snapshot::WITHOUT_CELL) {
            all = all.without(table.named(name.to_str().unwrap_or_default()).map_err(refused)?);
        }
        if all == Slots::default() {
            return Err(refused("a snapshot must include at least one cell".to_owned()));
        }
        for (slot, told) in client.node().patient(true).consult_in_reach(all, &Default::default()).await {
            let hint = match all.sole() {
                Some(_) => String::new(),
                None => format!("; `tailwater snapshot save --without {}` saves the other cells", table[slot].name),
            };
            told.map_err(|fault| {
                let text = fault.status().1;
                // etcdctl keeps retrying a call that fails with UNAVAILABLE, but a detached cell won't recover without
                // an operator.
                let code =
                    if text.starts_with(errors::DETACHED) { Code::FailedPrecondition } else { Code::Unavailable };
                Fault::Other(code, format!("{text}{hint}"))
            })?;
        }
        let message = self.message.clone();
        let open = move || open_snapshots(client.clone(), all, message.clone());
        let first = open().await?;
        let mut pieces = snapshot::merge(table.clone(), all, first, open)?;
        let pieces = stream::poll_fn(move |cx| pieces.poll_recv(cx));
        Ok(streaming(stream::StreamExt::map(pieces, |piece| {
            piece.map(|piece| tailwater_service::answer::framed(&piece))
        })))
    }

    async fn steer(&self, request: SteerRequest) -> Result<Response<Body>, Fault> {
        match request.change {
            Some(Change::Join(_)) => self.send_to_own().await,
            Some(Change::Init(_) | Change::Add(_)) => {
                self.client()?.refresh().await;
                let answer = self.send(Slot::HOME).await;
                if error_code(&answer).is_none() {
                    // A cell ends its watch streams when it learns of a new table. That should happen before the client
                    // gets the response.
                    let hear = ConsultRequest { hear: true, ..Default::default() };
                    self.client()?.node().consult_in_reach(self.others(), &hear).await;
                }
                answer
            }
            None => {
                // Ask this node's own cell if it has joined but hasn't been added yet. Such a cell may never reach its
                // home cell, and can still be assigned a different one.
                let answer = match self.routes.own {
                    None if !self.is_orphaned() => self.send_to_own().await?,
                    _ => self.ask_any(self.first_in_reach().await?).await?,
                };
                let mut shown: SteerResponse = Answers::of(answer)?.only().await?;
                let routes = self.routes.cells.routes().unwrap_or_else(|| self.routes.clone());
                shown.table = Some(routes.table.without_secret());
                shown.cells =
                    routes.client(self.head)?.health(0).await.into_iter().map(Option::unwrap_or_default).collect();
                Ok(reply(&shown))
            }
        }
    }

    /// Returns the first cell that has a leader, falling back to the home cell.
    async fn first_in_reach(&self) -> Result<Slot, Fault> {
        let told = self.client()?.node().consult_in_reach(self.routes.table.all(), &Default::default()).await;
        Ok(told.iter().find(|(_, told)| told.as_ref().is_ok_and(|told| told.has_leader)).map_or(Slot::HOME, |it| it.0))
    }

    /// Whether this is a gateway whose own cell was replaced or removed.
    fn is_orphaned(&self) -> bool {
        self.routes.own.is_none() && self.routes.cells.shared.here.is_none() && self.routes.table.message().version > 0
    }

    /// Forwards the call unchanged to one cell.
    async fn send(&self, slot: Slot) -> Result<Response<Body>, Fault> {
        self.send_decoded(slot, Decoded::Nothing).await
    }

    /// Like [`Call::send`], but doesn't decode the request again.
    async fn send_decoded(&self, slot: Slot, mut request: Decoded) -> Result<Response<Body>, Fault> {
        if let Some(server) = self.routes.here(slot) {
            let input = Input::Read(self.message.clone(), request);
            let response =
                server.call_here(&Sender::in_process(&self.head.headers), self.method, self.head, input).await;
            if response.extensions().get::<Interrupted>().is_none() {
                return Ok(response);
            }
            request = Decoded::Nothing;
        }
        let wanted = wanted::ranges(self.method, self.message, request)?;
        self.client()?.send(slot, self.method, self.message, &wanted).await
    }

    /// Forwards a read-only call to `first`, or to any other cell if `first` is unreachable.
    async fn ask_any(&self, first: Slot) -> Result<Response<Body>, Fault> {
        let mut slots: Vec<_> = self.routes.table.all().iter().collect();
        slots.sort_by_key(|slot| (self.routes.is_silent(*slot), *slot != first));
        let mut answer = self.send(slots.remove(0)).await;
        for slot in slots {
            if error_code(&answer) == Some(Code::Unavailable) {
                answer = self.send(slot).await;
            }
        }
        answer
    }

    async fn send_to_own(&self) -> Result<Response<Body>, Fault> {
        if self.is_orphaned() {
            return self.send(Slot::HOME).await;
        }
        let shared = &self.routes.cells.shared;
        let body = Body::from(with_prefix(self.message));
        if let Some(server) =
            shared.here.as_ref().filter(|here| self.method.is_about_the_node() || !here.stall().is_on())
        {
            return Ok(server
                .call_here(&Sender::in_process(&self.head.headers), self.method, self.head, Input::Unread(body))
                .await);
        }
        let client = self.client()?;
        Ok(client.noted(shared.own.1.forward(self.method, &client.headers(), body).await?))
    }

    async fn admit(&self, named: i64) -> Result<(), Fault> {
        if named > self.routes.cells.shared.seen.get().0 {
            Box::pin(self.client()?.admit(named)).await;
        }
        Ok(())
    }

    fn others(&self) -> Slots {
        self.routes.table.all().without(Slot::HOME)
    }

    fn client(&self) -> Result<Client, Fault> {
        self.routes.client(self.head)
    }

    fn request<M: Message + Default>(&self) -> Result<M, Fault> {
        decode(self.message.clone())
    }
}

/// Starts a snapshot in each of `slots`, once all of them have reached a revision that covers every acknowledged write.
async fn open_snapshots(client: Client, slots: Slots, message: Bytes) -> Result<Vec<Answers>, Fault> {
    let (revision, _) = client.gather(slots, &ConsultRequest { linearizable: true, ..Default::default() }).await?;
    let floor = revision.max(client.table().last_moved_at()).0;
    client.gather(slots, &ConsultRequest { floor, ..Default::default() }).await?;
    let any = wanted::Wanted::default();
    let calls = try_join_all(slots.iter().map(|slot| client.send(slot, Method::Snapshot, &message, &any))).await?;
    calls.into_iter().map(Answers::of).collect()
}

/// Whether a move affects keys in the folder `path`, which may end with a slash.
fn is_moving_below(open: &OpenMove, path: &[u8]) -> bool {
    let path = path.strip_suffix(b"/").unwrap_or(path);
    open.overlaps(&[path, b"/"].concat(), &[path, b"0"].concat())
}

/// Returns the status code of a call that failed before its first response message.
fn error_code(answer: &Result<Response<Body>, Fault>) -> Option<Code> {
    match answer {
        Ok(response) => Some(status_of(response.headers())?.err()?.status().0),
        Err(fault) => Some(fault.status().0),
    }
}

/// Whether a call had no effect because it was routed with a table that differs from the cell's.
pub(in crate::route) fn is_misrouted(answer: &Result<Response<Body>, Fault>) -> bool {
    match answer {
        Ok(response) => Verdict::of(response) == Verdict::OtherCell,
        Err(fault) => *fault == Fault::other_cell(),
    }
}
