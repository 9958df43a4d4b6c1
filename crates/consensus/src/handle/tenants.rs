//! Serves tenant queries on the leader: the busiest clients, sizes by prefix, and quotas.
//!
//! Each node reports its clients' activity to its cell's leader. The leaders of other cells forward these reports to
//! the home cell, which therefore sees the whole cluster. Reports aren't replicated, but a new leader hears from every
//! node within one `REPORT_INTERVAL`.

mod clients;
mod restore;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tailwater_api::tenants::{
    Activity, Amounts, LeaderRequest, LeaderResponse, NodeActivity, QuotaStatus, QuotasRequest, QuotasResponse,
    TopResponse, UsageResponse, leader_request::Request, quotas_request::Change,
};
use tailwater_api::write::{Caller, command::Command};
use tailwater_model::Background;
use tailwater_model::activity::{CLIENTS_MAX, REPORT_INTERVAL, Ranking};
use tailwater_plane::{Proposal, ProposeError};
use tailwater_state::ApplyError;
use tailwater_state::machine::{Machine, QUOTAS_LEVEL, TENANTS_LEVEL};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::Consensus;
use crate::replica::question::Question;

/// The time window that `top` covers.
const WINDOW: Duration = Duration::from_secs(10);
const REPORTS_MAX: usize = 2048;
/// The number of clients' rows in all reports that are kept.
const KEPT_ROWS_MAX: usize = 200_000;
/// The number of prefixes, and of keys, that `top` shows.
const ROWS_MAX: usize = 50;

impl Consensus {
    /// See [`tailwater_plane::Request::Tenants`].
    pub(super) async fn ask_tenants(&self, asked: LeaderRequest) -> Result<LeaderResponse, ProposeError> {
        let mut response = LeaderResponse::default();
        match &asked.request {
            Some(Request::Usage(request)) => response.usage = Some(self.own_usage(request.prefix.clone()).await?),
            Some(Request::Quotas(request)) => response.quotas = Some(self.quotas(request).await?),
            Some(Request::Export(request)) => response.export = Some(self.export(request).await?),
            Some(Request::Restore(request)) => response.restore = Some(self.restore(request).await?),
            Some(Request::Top(_)) => response.top = Some(self.ask_home(asked).await.top.unwrap_or_else(|| self.top())),
            Some(Request::Report(report)) => {
                // A report with no clients is just a request for the limits.
                if !report.clients.is_empty() {
                    self.keep_activity(report.clone());
                }
                response.limits = match (self.is_home(), self.may_have_quotas()) {
                    (true, true) => Some(self.read_machine(Machine::watch_limits).await?),
                    (true, false) => Some(Default::default()),
                    (false, _) => self.ask_home(asked).await.limits,
                };
            }
            None => {}
        }
        Ok(response)
    }

    /// Returns the prefixes that have reached a limit, according to this member's counts.
    pub async fn full_prefixes(&self) -> Vec<Bytes> {
        if !self.may_have_quotas() {
            return Vec::new();
        }
        let full = self.read_machine(Machine::quotas).await.unwrap_or_default().into_iter().filter_map(|status| {
            let quota = status.quota.filter(|quota| !quota.prefix.is_empty())?;
            let mut both = quota.limits?.named().into_iter().zip(status.used?.named());
            both.any(|((_, limit), (_, used))| limit.is_some() && used >= limit).then_some(quota.prefix)
        });
        full.collect()
    }

    /// Whether a node has just reported that it denied a compaction. Only a leader hears of that.
    #[must_use]
    pub fn has_denied_compaction(&self) -> bool {
        self.reports().iter().any(|(report, _)| report.has_denied_compaction)
    }

    /// Returns the bytes that a compaction would free. Visits every key.
    ///
    /// # Errors
    /// Fails if another measurement takes too long.
    pub async fn history_bytes(&self) -> Result<u64, ProposeError> {
        Ok(self.usage(Bytes::new(), |_| true).await?.total.unwrap_or_default().history_bytes)
    }

    pub(super) fn may_have_quotas(&self) -> bool {
        self.shared.level.load(Ordering::Relaxed) >= QUOTAS_LEVEL
    }

    /// Runs `read` on the apply thread, between two entries.
    ///
    /// # Errors
    /// Fails if the apply thread has stopped or is too busy.
    pub async fn read_machine<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Machine) -> T + Send + 'static,
    ) -> Result<T, ProposeError> {
        self.ask_apply(|reply| Question::Read(Box::new(|machine| drop(reply.send(read(machine)))))).await
    }

    /// Measures the keys that this cell owns. A move leaves it with keys and history that another cell reports.
    async fn own_usage(&self, prefix: Bytes) -> Result<UsageResponse, ProposeError> {
        let table = self.read_machine(|machine| machine.table().cloned()).await?.filter(|table| table.has_moves());
        let owned = table.and_then(|table| Some((table.slot_of(self.shared.config.cluster_id)?, table)));
        self.usage(prefix, move |key| owned.as_ref().is_none_or(|(own, table)| table.owner(key) == *own)).await
    }

    pub(super) async fn usage(
        &self,
        prefix: Bytes,
        is_counted: impl Fn(&[u8]) -> bool + Send + 'static,
    ) -> Result<UsageResponse, ProposeError> {
        let turn = timeout(self.shared.config.request_timeout, self.shared.measuring.clone().lock_owned()).await;
        let turn = turn.map_err(|_| ProposeError::TooManyRequests)?;
        let events = self.events.clone();
        let (reply, answer) = oneshot::channel();
        let thread = std::thread::Builder::new().name("usage".into()).spawn(move || {
            Background::Transfer.lower_this_thread();
            drop((reply.send(events.usage_where(prefix, is_counted)), turn));
        });
        thread.map_err(|_| ProposeError::TooManyRequests)?;
        answer.await.map_err(|_| ProposeError::Stopped)
    }

    async fn quotas(&self, request: &QuotasRequest) -> Result<QuotasResponse, ProposeError> {
        self.barrier().await?;
        if let Some(change) = request.change.clone() {
            if matches!(&change, Change::Set(quota) if quota.limits.unwrap_or_default() == Amounts::default()) {
                return Err(ApplyError::TableRefused("a quota needs at least one limit".into()).into());
            }
            // A refused change must not raise the format level, because that would prevent a rollback.
            self.read_machine(move |machine| machine.check_quota(&change)).await??;
            // A quota gets the newest rules that all members know. Removing one needs none.
            let is_set = matches!(request.change, Some(Change::Set(_)));
            let has_newest = is_set && self.check_level(TENANTS_LEVEL, "quotas").is_ok();
            self.reach_level(if has_newest { TENANTS_LEVEL } else { QUOTAS_LEVEL }, "quotas").await?;
            self.execute(Proposal::internal(Command::Quotas(request.clone().into()))).await?;
            self.finish_counting().await?;
            self.hasten_level().await;
        }
        let mut quotas = self.read_machine(Machine::quotas).await?;
        if let Some(changed) = request.changed() {
            quotas.retain(|it| {
                it.quota.as_ref().is_some_and(|it| it.prefix == changed.prefix && it.user == changed.user)
            });
        }
        Ok(QuotasResponse { quotas: self.with_watches(quotas).await? })
    }

    /// Adds entries to the log until every new quota has counted its keys.
    async fn finish_counting(&self) -> Result<(), ProposeError> {
        while self.read_machine(Machine::is_counting).await? {
            // The change is already applied, so don't return `NoLeader`. That would tell the caller that the change
            // had no effect and is safe to retry.
            self.execute(Proposal::internal(Command::Quotas(Box::default()))).await.map_err(|error| match error {
                ProposeError::NoLeader => ProposeError::LeaderChanged,
                error => error,
            })?;
        }
        Ok(())
    }

    /// Adds the watch usage, which is only known from the nodes' reports.
    async fn with_watches(&self, mut quotas: Vec<QuotaStatus>) -> Result<Vec<QuotaStatus>, ProposeError> {
        let reports = self.reports();
        let current = reports.iter().filter(|(_, is_current)| *is_current);
        let most = clients::most_watches(current.map(|(report, _)| &report.clients[..]));
        self.read_machine(move |machine| {
            let limits = machine.watch_limits().watches;
            let (_, auth) = machine.auth_state();
            let is_root = |user: &str| auth.check_root(&Caller { user: user.into(), ..Caller::default() }).is_ok();
            clients::set_watches(&mut quotas, &most, |user| !limits.contains_key(user) && !is_root(user));
            quotas
        })
        .await
    }

    /// The response is empty if this is the home cell, or if the home cell doesn't respond.
    async fn ask_home(&self, request: LeaderRequest) -> LeaderResponse {
        // A new watcher may be waiting for this response, and mustn't be delayed by a home that is known to be away.
        let Some(home) = self.home().filter(|_| !self.is_home_silent()) else { return LeaderResponse::default() };
        match timeout(REPORT_INTERVAL / 2, home.ask_leader(tailwater_plane::Request::Tenants(request.into()))).await {
            Ok(Ok(tailwater_plane::Response::Tenants(response))) => *response,
            _ => LeaderResponse::default(),
        }
    }

    pub(super) fn age(&self, tick: u64) -> Duration {
        let ticks = self.shared.ticks.load(Ordering::Relaxed).saturating_sub(tick);
        self.shared.config.heartbeat_interval.saturating_mul(ticks.try_into().unwrap_or(u32::MAX))
    }

    fn forget_old_reports(&self) {
        let mut reports = self.shared.activity.lock();
        let mut rows: usize = reports.iter().map(|(_, report)| report.clients.len()).sum();
        while let Some((tick, oldest)) = reports.front()
            && (reports.len() >= REPORTS_MAX || rows > KEPT_ROWS_MAX || self.age(*tick) >= WINDOW)
        {
            rows -= oldest.clients.len();
            reports.pop_front();
        }
    }

    fn keep_activity(&self, report: NodeActivity) {
        self.forget_old_reports();
        let mut reports = self.shared.activity.lock();
        // Most rows in this node's previous report show no traffic, and only count a client's open watches and
        // connections. The new report supersedes those rows, so drop them.
        if let Some((_, last)) = reports.iter_mut().rev().find(|(_, last)| last.node_id == report.node_id) {
            let clients = &mut Arc::make_mut(last).clients;
            clients.retain(|row| row.calls + row.bytes_out > 0);
            clients.shrink_to_fit();
        }
        reports.push_back((self.shared.ticks.load(Ordering::Relaxed), report.into()));
    }

    /// Returns the reports, newest first. Each comes with a flag that says whether its counts of open watches,
    /// connections and unread bytes are still current.
    fn reports(&self) -> Vec<(Arc<NodeActivity>, bool)> {
        self.forget_old_reports();
        let (reports, mut nodes) = (self.shared.activity.lock().clone(), BTreeSet::new());
        let with_currency = |(tick, report): (u64, Arc<NodeActivity>)| {
            let is_current = nodes.insert(report.node_id) && self.age(tick) <= 2 * REPORT_INTERVAL;
            (report, is_current)
        };
        reports.into_iter().rev().map(with_currency).collect()
    }

    fn top(&self) -> TopResponse {
        let mut lists = <[Vec<Activity>; 3]>::default();
        let mut nodes = BTreeSet::new();
        for (report, is_current) in self.reports() {
            nodes.insert(report.node_id);
            let past = |row| Activity { watches: 0, connections: 0, unread_bytes: 0, ..row };
            for (list, rows) in lists.iter_mut().zip([&report.clients, &report.prefixes, &report.keys]) {
                list.extend(rows.iter().cloned().map(|row| if is_current { row } else { past(row) }));
            }
        }
        let [clients, prefixes, keys] = lists;
        let clients = clients::busiest(clients, CLIENTS_MAX);
        let [prefixes, keys] = [prefixes, keys].map(|rows| clients::busiest(rows, ROWS_MAX));
        let seconds = WINDOW.as_secs();
        let nodes = nodes.len() as u64;
        let is_partial = !self.is_home();
        TopResponse { seconds, nodes, clients: with_named_connections(&clients), prefixes, keys, is_partial }
    }
}

/// Attributes connections to users. Connections are reported by address only, so they are added to a user's row only if
/// that user is the only one at the address.
fn with_named_connections(clients: &[Activity]) -> Vec<Activity> {
    let mut users = BTreeMap::<&str, Vec<&Bytes>>::new();
    for row in clients.iter().filter(|row| !row.name.is_empty()) {
        users.entry(&row.address).or_default().push(&row.name);
    }
    let rows = clients.iter().map(|row| match users.get(&*row.address).map(Vec::as_slice) {
        Some(&[name]) if row.calls + row.watches == 0 => Activity { name: name.clone(), ..row.clone() },
        _ => row.clone(),
    });
    rows.collect::<Ranking>().busiest(CLIENTS_MAX)
}
