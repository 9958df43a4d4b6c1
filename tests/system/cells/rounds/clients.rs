//! Clients that read, list and write the busy keys at random.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tailwater_api::errors;
use tailwater_api::etcdserverpb::{self as pb, lease_client::LeaseClient};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::layout::{GATEWAYS, Span, ranges};
use super::record::Action;
use super::round::{CALL_TIMEOUT, Round};

/// The longest pause between two operations of a client.
const THINK_MAX: Duration = Duration::from_millis(80);
/// Half of the clients give up after this time. They leave writes with unknown outcomes, and keep the cells that are up
/// busy. The others wait out elections and moves.
const SHORT_TIMEOUT: Duration = Duration::from_millis(250);
/// The first lease can expire within a round, and the second can't.
const LEASE_SECONDS: [u16; 2] = [1, 600];

pub(super) struct Client {
    round: Arc<Round>,
    random: StdRng,
    patience: Duration,
    /// The lease for some of the puts, or 0.
    lease: i64,
    /// The mod revision that the client last saw for each key.
    modified: BTreeMap<String, i64>,
    /// The revisions of all answers so far.
    revisions: Vec<i64>,
}

impl Client {
    /// `start` is the revision at which the round began.
    pub(super) fn new(round: Arc<Round>, index: usize, random: StdRng, start: i64) -> Self {
        let patience = [SHORT_TIMEOUT, CALL_TIMEOUT][index % 2];
        Self { round, random, patience, lease: 0, modified: BTreeMap::new(), revisions: vec![start] }
    }

    pub(super) async fn run(mut self, is_stopped: watch::Receiver<bool>) -> anyhow::Result<()> {
        while !*is_stopped.borrow() {
            let gateway = self.random.random_range(0..GATEWAYS);
            if self.random.random_bool(if self.lease == 0 { 0.2 } else { 0.03 }) {
                self.change_lease(gateway).await;
            } else {
                self.operate(gateway).await?;
            }
            sleep(THINK_MAX.mul_f64(self.random.random())).await;
        }
        Ok(())
    }

    async fn operate(&mut self, gateway: usize) -> anyhow::Result<()> {
        let key = self.round.keys.busy.choose(&mut self.random).unwrap().clone();
        let action = self.choose(&key);
        let is_list = matches!(action, Action::Read | Action::ReadLocally | Action::ReadAt(_)) && self.random.random();
        let span = if is_list { ranges().choose(&mut self.random).unwrap().clone() } else { Span::key(&key) };
        let Some(answer) = self.round.perform(gateway, &span, action, self.patience).await? else { return Ok(()) };
        self.modified.extend(answer.found.into_iter().map(|(key, entry)| (key, entry.modified)));
        if answer.wrote {
            self.modified.insert(key, answer.revision);
        }
        self.revisions.push(answer.revision);
        Ok(())
    }

    fn choose(&mut self, key: &str) -> Action {
        let lease = if self.random.random_bool(0.3) { self.lease } else { 0 };
        match self.random.random_range(0..100) {
            0..30 => Action::Read,
            30..37 => Action::ReadLocally,
            // A serializable read can return a revision from before the round, which an earlier move has compacted.
            37..47 => Action::ReadAt(self.revisions[0].max(*self.revisions.choose(&mut self.random).unwrap())),
            47..70 => self.round.put(lease, None),
            70..85 => self.round.put(lease, Some(self.modified.get(key).copied().unwrap_or(0))),
            85..90 => self.round.put(lease, Some(0)),
            _ => Action::Delete,
        }
    }

    /// Revokes the client's lease, or asks for one if it has none.
    async fn change_lease(&mut self, gateway: usize) {
        if self.lease != 0 {
            revoke(&self.round, gateway, std::mem::take(&mut self.lease), self.patience).await;
            return;
        }
        let seconds = *LEASE_SECONDS.choose(&mut self.random).unwrap();
        let end = self.round.now() + Duration::from_secs(seconds.into());
        let mut leases = LeaseClient::new(self.round.channels[gateway].clone());
        let grant = leases.lease_grant(pb::LeaseGrantRequest { ttl: seconds.into(), id: 0 });
        if let Ok(Ok(granted)) = timeout(self.patience, grant).await {
            self.lease = granted.into_inner().id;
            self.round.record().lease_ends.insert(self.lease, end);
        }
    }
}

/// Tries to revoke a lease, and returns whether it is known to have ended.
pub(super) async fn revoke(round: &Round, gateway: usize, id: i64, patience: Duration) -> bool {
    round.record().lease_ends.entry(id).and_modify(|end| *end = round.now().min(*end));
    let mut leases = LeaseClient::new(round.channels[gateway].clone());
    match timeout(patience, leases.lease_revoke(pb::LeaseRevokeRequest { id })).await {
        Ok(Ok(_)) => true,
        Ok(Err(status)) => status.message() == errors::LEASE_NOT_FOUND,
        Err(_) => false,
    }
}
