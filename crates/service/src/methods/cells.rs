//! The `Cells` and `Repairs` services, which other nodes and `tailwater cells` call.

use std::time::Duration;

use futures_util::future::try_join;
use http::request::Parts;
use tailwater_api::cells::repair_request::Action;
use tailwater_api::cells::{
    self, ConsultRequest, ConsultResponse, RepairRequest, RepairResponse, SteerRequest, SteerResponse,
};
use tailwater_api::cells::{leader_request, steer_request, step::Change};
use tailwater_api::etcdserverpb::TxnRequest;
use tailwater_api::write::Caller;
use tailwater_model::{AlarmKind, Keys, LeaseId, Revision};
use tailwater_rpc::checks;
use tailwater_rpc::sender::Sender;
use tailwater_rpc::status::Fault;
use tailwater_state::{Auth, Right};

use crate::auth::Credentials;
use crate::server::ApiServer;
use crate::server::cell::{only_for_nodes, step};

/// How long a health report waits for the state of the leader's links to other cells.
const LINKS_WITHIN: Duration = Duration::from_secs(1);

impl ApiServer {
    /// `Cells.Consult`.
    pub(crate) async fn consult(
        &self,
        sender: &Sender,
        head: &Parts,
        request: ConsultRequest,
    ) -> Result<ConsultResponse, Fault> {
        if sender.routed().is_none() {
            return Err(only_for_nodes());
        }
        if self.fanout().peek().cells.as_ref().is_none_or(|table| table.slot_of(self.config().cluster_id).is_none()) {
            // The cell has joined, but doesn't know yet that it was added.
            return Err(Fault::other_cell());
        }
        if request.hear {
            self.hear_home(Vec::new()).await?;
        }
        try_join(self.settle(!request.linearizable), self.raise(Revision(request.floor))).await?;
        let credentials = Credentials::of(head);
        if let Some(txn) = &request.txn {
            checks::txn(txn, self.config().txn_ops_max())?;
            let may = |rules: &Auth, caller: &Caller| rules.check_txn(caller, txn, &|_| None);
            self.authorize_settled(&credentials, may).await?;
        }
        if let Some(id) = request.revoke {
            self.check_lease(&credentials, Right::Write, Some(LeaseId(id))).await?;
        }
        let health = if request.with_health { self.health_of_cell().await } else { ConsultResponse::default() };
        let snapshot = self.fanout().snapshot();
        // The cell may have detached in the meantime.
        self.check_cell(Keys::Txn(&TxnRequest::default()), None)?;
        self.remember();
        Ok(ConsultResponse {
            cluster_id: self.config().cluster_id,
            revision: snapshot.cursor.revision.0,
            compacted: snapshot.compacted.0,
            table: snapshot.cells.as_ref().map(|table| table.without_secret()),
            has_auth: snapshot.auth.enabled,
            has_leader: snapshot.leader.is_some(),
            disk_bytes: self.write_plane().status().disk_bytes,
            ..health
        })
    }

    async fn health_of_cell(&self) -> ConsultResponse {
        let snapshot = self.fanout().snapshot();
        let is_raised = |(kind, _): &(_, _)| snapshot.alarms.iter().any(|alarm| alarm.kind == *kind);
        let alarms = [(AlarmKind::Corrupt, "CORRUPT"), (AlarmKind::NoSpace, "NOSPACE")].into_iter().filter(is_raised);
        let alarms = alarms.map(|(_, name)| name.to_owned()).collect();
        let client_urls = snapshot.members.iter().filter_map(|member| member.client_urls.first().cloned()).collect();
        let patience = if snapshot.leader.is_some() { LINKS_WITHIN } else { Duration::ZERO };
        let asking = self.ask_of_cells(leader_request::Request::Links(cells::Links::default()));
        let links = tokio::time::timeout(patience, asking).await.ok().and_then(|answer| answer.ok()?.links);
        ConsultResponse { alarms, client_urls, links, ..ConsultResponse::default() }
    }

    /// `Repairs.Repair`.
    pub(crate) async fn repair(&self, request: RepairRequest) -> Result<RepairResponse, Fault> {
        if request.action == i32::from(Action::Identify) {
            self.settle(false).await?;
            let table = self.fanout().snapshot().cells.clone();
            let name = table.map(|it| it.as_part(self.config().cluster_id).unwrap_or_else(|| it.without_secret()).part);
            let own = cells::Cell { name: name.unwrap_or_default(), ..self.own_cell() };
            return Ok(RepairResponse { own: Some(own), ..RepairResponse::default() });
        }
        let plans_move = request.action() == Action::Move && request.dry_run;
        let target = request.cells.first().filter(|_| plans_move).map(|cell| cell.name.clone());
        let request = leader_request::Request::Repair(RepairRequest { secret: new_secret(), ..request });
        let response = self.ask_of_cells(request).await?.repair.unwrap_or_default();
        if let Some(target) = target.filter(|_| response.move_id == 0 && !response.plan.is_empty()) {
            self.own_node()?.check_routes_to(&target).await?;
        }
        Ok(response)
    }

    fn own_cell(&self) -> cells::Cell {
        let peer_urls = self.fanout().peek().members.iter().flat_map(|member| member.peer_urls.clone()).collect();
        cells::Cell { cluster_id: self.config().cluster_id, peer_urls, ..Default::default() }
    }

    /// `Cells.Steer`, for this node's cell.
    pub(crate) async fn steer(&self, request: SteerRequest) -> Result<SteerResponse, Fault> {
        if let Some(change) = request.change {
            let change = match change {
                steer_request::Change::Init(init) => Change::Init(cells::Init { secret: new_secret(), ..init }),
                steer_request::Change::Join(join) => Change::Join(join),
                steer_request::Change::Add(add) => Change::Add(add),
            };
            self.run_system_command(step(change)).await?;
        }
        self.settle(true).await?;
        let snapshot = self.fanout().snapshot();
        Ok(SteerResponse {
            own: Some(self.own_cell()),
            revision: self.current_header().revision,
            table: snapshot.cells.as_ref().map(|table| table.without_secret()),
            cells: Vec::new(),
        })
    }
}

fn new_secret() -> bytes::Bytes {
    rand::random::<[u8; 16]>().to_vec().into()
}
