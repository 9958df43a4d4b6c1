//! Simulates the idle API servers of hosted control planes that share one store, in an open loop.
//!
//! Each tenant lists its resources once, and then watches each on a stream of its own. It renews two leader leases
//! every 20 s and a master lease every 10 s, and counts each resource every 5 minutes. That makes four operations per
//! tenant in 10 s. The total is rounded up to a whole number per second, and `--rate` replaces it.
//!
//! Each run uses its own prefix, which must be empty at the start and is emptied at the end. If auth is on, each tenant
//! also has its own user and role for the length of the run. The etcd leases are left to expire.

mod api_server;
mod users;

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use anyhow::ensure;
use clap::Args;
use futures_util::future::join_all;
use tailwater_api::etcdserverpb as pb;
use tokio::task::JoinSet;

use self::api_server::{ApiServer, Observer, Turns, Watch};
use self::users::Users;
use super::interrupt::with_clean_up;
use super::{Common, conclude, count_ended};
use crate::drive::{Pace, drive_until};
use crate::load::{answered, check_unused, kv, prefix_end};
use crate::report::Report;

const CONNECTIONS_PER_TENANT: usize = 6;
/// Number of tenants that start at the same time.
const STARTING_MAX: usize = 10;

/// A model of hosted control planes.
#[derive(Args, Clone, Debug)]
pub(super) struct Tenants {
    /// Number of control planes, each with 6 connections, 60 watches and 100 objects of 2 KB.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..))]
    tenants: u16,
    /// Prefix of all keys. Each run adds a random name to it.
    #[arg(long, default_value = "/bench/tenants/")]
    prefix: String,
}

/// A run in progress.
struct Run<'a> {
    common: &'a Common,
    /// The prefix of each tenant.
    prefixes: Vec<String>,
    /// Set if auth is on.
    users: Option<Users>,
    observer: Arc<Observer>,
    /// Set after Ctrl-C.
    end: Arc<OnceLock<Instant>>,
}

impl Tenants {
    pub(super) async fn run(self, common: &Common) -> anyhow::Result<Report> {
        let name = format!("{:08x}", rand::random::<u32>());
        let root = format!("{}{name}/", self.prefix);
        let channel = common.channels_of(1).await?.remove(0);
        check_unused(&channel, &root).await?;
        let run = Run {
            common,
            prefixes: (0..self.tenants).map(|tenant| format!("{root}{tenant:05}/")).collect(),
            users: Users::plan(channel, &name).await?,
            observer: Arc::new(Observer::new(common.validate)),
            end: Arc::default(),
        };
        let users = run.users.as_ref().map(|users| format!(", and the users and roles {}*", users.stem));
        let users = users.unwrap_or_default();
        let stop = || {
            eprintln!("Deleting the keys under {root}{users}");
            run.end.get_or_init(Instant::now);
        };
        let advice = format!("some data may remain; delete the keys with `etcdctl del --prefix {root}`{users}");
        with_clean_up(common, Box::pin(run.measure()), stop, Box::pin(run.clean_up()), advice).await
    }
}

impl Run<'_> {
    async fn measure(&self) -> anyhow::Result<Report> {
        // Add all users before any logs in, because each change of a user or role invalidates etcd's JWTs.
        if let Some(users) = &self.users {
            for (tenant, prefix) in self.prefixes.iter().enumerate() {
                ensure!(self.end.get().is_none(), "interrupted");
                users.add(tenant, prefix).await?;
            }
        }
        let mut watches = JoinSet::new();
        let servers = self.start_all(&mut watches).await?;
        let (tenants, opened) = (servers.len(), watches.len());
        self.common.start_measuring().await?;

        let rate = if self.common.rate == 0 { Turns::per_second(tenants) } else { self.common.rate };
        // Each client sleeps until its turn, so more clients than turns per second would delay Ctrl-C.
        let clients = vec![Turns(servers.into()); tenants.min(usize::try_from(rate)?)];
        let progress = self.common.progress("operations");
        let pace = Pace { rate, ..self.common.pace() };
        let measured = drive_until(clients, pace, Arc::clone(&progress.done), Arc::clone(&self.end)).await?;
        drop(progress);
        self.common.stop_measuring()?;

        let mut report = Report::new("tenants", "operations", measured);
        match &self.observer.validator {
            Some(validator) => conclude(&mut report, validator).await,
            None => tokio::time::sleep(Duration::from_secs(1)).await,
        }
        count_ended(&mut report, &mut watches);
        let users = if self.users.is_some() { tenants } else { 0 };
        let counts = [("users", users), ("watches", opened), ("watches ended", opened - watches.len())];
        report.figures.extend(counts.map(|(name, count)| (name.to_owned(), count as f64)));
        self.observer.add_figures(&mut report);
        // End the watches first, so that they don't receive the cleanup's deletes.
        watches.shutdown().await;
        Ok(report)
    }

    async fn start_all(&self, watches: &mut JoinSet<anyhow::Result<()>>) -> anyhow::Result<Vec<ApiServer>> {
        let progress = self.common.progress_for("tenants started", None);
        let mut servers = Vec::new();
        for first in (0..self.prefixes.len()).step_by(STARTING_MAX) {
            ensure!(self.end.get().is_none(), "interrupted");
            // Wait for the whole batch even if one fails, so that no write arrives after the cleanup.
            let batch = first..self.prefixes.len().min(first + STARTING_MAX);
            for started in join_all(batch.map(|tenant| self.start(tenant))).await {
                let (server, opened) = started?;
                for watch in opened {
                    watches.spawn(watch.follow(Arc::clone(&self.observer)));
                }
                servers.push(server);
                progress.done.fetch_add(1, Ordering::Relaxed);
            }
        }
        Ok(servers)
    }

    async fn start(&self, tenant: usize) -> anyhow::Result<(ApiServer, Vec<Watch>)> {
        let Common { access, endpoints, .. } = self.common;
        let access = self.users.as_ref().map_or_else(|| access.clone(), |users| access.with_user(users.login(tenant)));
        // A tenant writes on its first connection, so each begins at another endpoint.
        let mut rotated = endpoints.clone();
        rotated.rotate_left(tenant % endpoints.len());
        let channels = answered(access.connect(&rotated, CONNECTIONS_PER_TENANT)).await?;
        ApiServer::start(self.prefixes[tenant].clone(), channels, Arc::clone(&self.observer)).await
    }

    /// Deletes the keys, one tenant at a time, and the users and roles.
    async fn clean_up(&self) -> anyhow::Result<()> {
        // Log in again, because the token may have expired.
        let channel = answered(self.common.channels_of(1)).await?.remove(0);
        let keys = async {
            for prefix in &self.prefixes {
                let (key, range_end) = (prefix.clone().into(), prefix_end(prefix.as_bytes()));
                answered(kv(&channel).delete_range(pb::DeleteRangeRequest { key, range_end, prev_kv: false })).await?;
            }
            anyhow::Ok(())
        };
        // Remove the users even if some keys can't be deleted.
        let deleted = keys.await;
        if let Some(users) = &self.users {
            users.remove(channel).await?;
        }
        deleted
    }
}
