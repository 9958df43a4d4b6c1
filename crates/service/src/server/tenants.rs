//! Isolates clients from each other, and reports their activity. This file contains the `Tenants` service.
//!
//! Everything happens on the node that serves a call, because only a replica can resolve a token to a user. A node that
//! forwards a call passes on the client's address.

mod activity;
mod audit;
mod call_notes;
mod lists;
mod names;
mod observation;
mod outcome;
mod record;
mod repeats;
mod request_log;
mod restore;
mod watch_limits;
mod watches;

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use tailwater_api::tenants::{
    Activity, LeaderRequest, LeaderResponse, NodeActivity, QuotasRequest, QuotasResponse, TopRequest, TopResponse,
    UsageRequest, UsageResponse, WatchLimits, leader_request::Request,
};
use tailwater_model::KeyRange;
use tailwater_plane as plane;
use tailwater_state::Right;
use tailwater_state::machine::FORMAT_LEVEL;

pub use self::audit::{AUDIT_LOG_TARGET, AuditLevel, Auditor};
pub use self::call_notes::{log_untaken_note, take_note};
pub(crate) use self::observation::Observation;
pub use self::outcome::Effect;
pub use self::record::{CallRecord, Operation, Traced};
pub(crate) use self::watches::WatchCount;
use tailwater_rpc::origin::Via;
use tailwater_rpc::status::Fault;

use crate::auth::Credentials;
use crate::server::ApiServer;

/// What a node tracks about its clients.
#[derive(Default)]
pub(crate) struct Tenants {
    activity: activity::Counts,
    log: request_log::RequestLog,
    lists: lists::Lists,
    repeats: repeats::Repeats,
    watches: watches::Watches,
    watch_limits: watch_limits::WatchLimits,
    auditor: OnceLock<Arc<dyn Auditor>>,
}

/// Returns a node's report to the leader, with only its `clients`.
#[must_use]
pub fn report_of(node_id: u64, clients: Vec<Activity>) -> NodeActivity {
    NodeActivity { node_id, clients, format_level: FORMAT_LEVEL, ..NodeActivity::default() }
}

impl ApiServer {
    /// Reports client activity since the last report to the leader, and fetches the watch limits. `connections` has a
    /// row for each address. Call this every [`REPORT_INTERVAL`](tailwater_model::activity::REPORT_INTERVAL).
    pub async fn report_activity(&self, connections: Vec<Activity>) {
        let Tenants { activity, lists, watches, .. } = self.tenants();
        let report = activity.take(self.config().member_id, [connections, lists.rows(), watches.rows()].concat());
        if !report.clients.is_empty() || self.should_ask_for_limits(watch_limits::IDLE_AGE_MAX) {
            self.send_report(report).await;
        }
    }

    /// `Tenants.Top`.
    pub(crate) async fn top(&self, request: TopRequest) -> Result<TopResponse, Fault> {
        Ok(self.ask_about_tenants(Request::Top(request)).await?.top.unwrap_or_default())
    }

    /// `Tenants.Quotas`.
    pub(crate) async fn quotas(&self, request: QuotasRequest) -> Result<QuotasResponse, Fault> {
        Ok(self.ask_about_tenants(Request::Quotas(request)).await?.quotas.unwrap_or_default())
    }

    /// `Tenants.Usage`.
    pub(crate) async fn usage(&self, by: &Credentials, request: UsageRequest) -> Result<UsageResponse, Fault> {
        let (key, end) = KeyRange::prefixed(request.prefix.clone()).to_etcd();
        let key = if key.is_empty() { Bytes::from_static(&[0]) } else { key };
        self.settle(false).await?;
        self.authorize_settled(by, |rules, caller| rules.check_range(caller, Right::Read, &key, &end)).await?;
        let moved_at = || self.fanout().peek().cells.as_ref().map(|table| table.last_moved_at());
        let before = moved_at();
        let usage = self.ask_about_tenants(Request::Usage(request)).await?.usage.unwrap_or_default();
        // The router judges the response by this node's table, so the leader must have counted by the same ranges.
        if before.is_some() {
            self.settle(false).await?;
            if moved_at() != before {
                return Err(Fault::other_cell());
            }
        }
        Ok(usage)
    }

    /// `Tenants.Report`.
    pub(crate) async fn report(&self, by: &Credentials, report: NodeActivity) -> Result<WatchLimits, Fault> {
        if by.origin.via != Via::Node {
            return Err(crate::server::cell::only_for_nodes());
        }
        Ok(self.ask_about_tenants(Request::Report(report)).await?.limits.unwrap_or_default())
    }

    async fn ask_about_tenants(&self, request: Request) -> Result<Box<LeaderResponse>, Fault> {
        Ok(self.ask_leader(plane::Request::Tenants(LeaderRequest { request: Some(request) }.into())).await?)
    }
}
