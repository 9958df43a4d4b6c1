//! The cluster that all rows share.

use tailwater_api::etcdserverpb as pb;
use tailwater_testkit::{eventually, number, until};
use tailwater_tests::cluster::{Cluster, Fanout, Setup};
use tailwater_tests::{Kind, RawClient, metric};
use tempfile::NamedTempFile;

use super::run::{decode, log_in, unary};
use crate::auth::client::enable;

pub(super) const TXN_OPS_MAX: usize = 256;
pub(super) const REQUEST_BYTES_MAX: usize = 3 << 20;
pub(super) const TOKEN_HOURS: u64 = 3;

pub(super) const MEMBERS: usize = 3;
pub(super) const FANOUT: usize = 3;
pub(super) const RELAY: usize = 4;
pub(super) const BELOW_RELAY: usize = 5;
pub(super) const GATEWAY: usize = 6;

/// The kind of node that a client is connected to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shape {
    Follower,
    Fanout,
    BelowRelay,
    Gateway,
}

/// The members' slots.
#[derive(Clone, Copy)]
pub(super) struct Members {
    pub(super) leader: usize,
    /// The follower that new fanouts choose as their source.
    pub(super) source: usize,
    /// The follower that has clients.
    pub(super) follower: usize,
}

pub(super) struct Nodes {
    pub(super) cluster: Cluster,
    key: NamedTempFile,
}

impl Shape {
    pub(super) const ALL: [Self; 4] = [Self::Follower, Self::Fanout, Self::BelowRelay, Self::Gateway];

    pub(super) fn slot(self, members: Members) -> usize {
        match self {
            Self::Follower => members.follower,
            Self::Fanout => FANOUT,
            Self::BelowRelay => BELOW_RELAY,
            Self::Gateway => GATEWAY,
        }
    }
}

impl Nodes {
    /// Starts the members, and enables auth.
    pub(super) async fn start() -> Self {
        Self::start_with(&[]).await
    }

    /// Like `start`. The `overrides` replace the members' usual settings.
    pub(super) async fn start_with(overrides: &[&str]) -> Self {
        let key = NamedTempFile::new().unwrap();
        std::fs::write(key.path(), "a secret of the members").unwrap();
        let settings = vec![
            format!("--auth-token=jwt,priv-key={},sign-method=HS256,ttl={TOKEN_HOURS}h", key.path().display()),
            format!("--max-txn-ops={TXN_OPS_MAX}"),
            format!("--max-request-bytes={REQUEST_BYTES_MAX}"),
            "--watch-progress-notify-interval=200ms".to_owned(),
            "--election-timeout=1500".to_owned(),
        ];
        let quick = ["--bcrypt-cost=4", "--drain-grace=1s"].map(str::to_owned).to_vec();
        let of_members = [quick.clone(), settings, overrides.iter().map(|&flag| flag.to_owned()).collect()].concat();
        let flags = if number("COPY_FLAGS") == Some(1) { of_members.clone() } else { quick };

        let setup = Setup { tailwater_flags: of_members, ..Setup::new(Kind::Tailwater, MEMBERS) };
        let mut cluster = Cluster::new(setup).await.unwrap();
        for mut node in [
            Fanout::following(0..MEMBERS),
            Fanout::following(0..MEMBERS).as_relay(),
            Fanout::following([RELAY].into_iter().chain(0..MEMBERS)),
            Fanout::following(0..MEMBERS).with(&["--roles=gateway"]),
        ] {
            node.flags.extend(flags.clone());
            cluster.add_fanout(node).await.unwrap();
        }
        cluster.proxy_client_ports().await.unwrap();
        let mut nodes = Self { cluster, key };
        nodes.start_members().await;
        enable(&nodes.client(0)).await;
        nodes
    }

    /// Gives each member another JWT key from its next start on.
    pub(super) fn change_key(&self) {
        std::fs::write(self.key.path(), "another secret").unwrap();
    }

    /// Starts the members that don't run, and waits until all serve.
    pub(super) async fn start_members(&mut self) {
        for slot in 0..MEMBERS {
            if !self.cluster.is_running(slot) {
                self.cluster.launch(slot).unwrap();
            }
        }
        for slot in 0..MEMBERS {
            self.cluster.wait_until_serving(slot).await.unwrap();
        }
    }

    /// Starts the other nodes, so that each follows the source that it prefers. Without `has_relay`, the gateway has
    /// only one fanout to choose from.
    pub(super) async fn start_front(&mut self, has_relay: bool) {
        let replicas = if has_relay { BELOW_RELAY } else { FANOUT } + 1;
        for slot in (MEMBERS..replicas).chain([GATEWAY]) {
            self.cluster.restart(slot).await.unwrap();
        }
        let ready = async || metric(self.cluster.url(GATEWAY), "tailwater_gateway_replicas{state=\"ready\"}").await;
        until("the gateway uses all replicas", async || ready().await.ok() == Some(replicas as f64)).await;
    }

    pub(super) fn kill_front(&mut self) {
        for slot in MEMBERS..=GATEWAY {
            self.cluster.kill(slot).unwrap();
        }
    }

    /// Returns a client without a token, on a new connection.
    pub(super) fn client(&self, slot: usize) -> RawClient {
        RawClient::new(self.cluster.url(slot)).unwrap()
    }

    /// Waits until a member says that it leads.
    pub(super) async fn members(&self) -> Members {
        let leads = async |slot| {
            let root = log_in(&self.client(slot), "root").await.ok()?;
            let status = unary(&root, "Maintenance/Status", &pb::StatusRequest {}).await.ok()?;
            let status: pb::StatusResponse = decode(status);
            Some(status.header?.member_id == status.leader)
        };
        let leader = eventually("a member leads", async || {
            for slot in 0..MEMBERS {
                if leads(slot).await? {
                    return Some(slot);
                }
            }
            None
        })
        .await;
        let followers: Vec<_> = self.cluster.others(leader).collect();
        Members { leader, source: followers[0], follower: followers[1] }
    }
}
