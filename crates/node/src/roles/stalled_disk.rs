//! Decides when a member whose disk has stalled forwards its clients' calls.
//!
//! A leader never forwards: it hands over instead. So calls can't circle when all disks are slow.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tailwater_consensus::Consensus;
use tailwater_gateway::Entry;
use tailwater_transport::Directory;
use tokio::runtime::Handle;
use tokio::sync::Notify;

use crate::host::freshness::MemberAge;
use crate::peers::discovery;
use crate::upstream::Upstream;

/// A disk has stalled once a sync has taken this long.
pub(super) const SYNC_MAX: Duration = Duration::from_secs(1);
/// The watches move once a sync has taken this long. That ends their streams, and not every client resumes.
const LONG_SYNC: Duration = Duration::from_secs(5);
/// The member serves again once its data and its syncs have been younger than `LAG_MAX` for `WELL_FOR`. Each return to a
/// slow disk holds calls up for `SYNC_MAX`, so it must not happen after every sync.
const LAG_MAX: Duration = Duration::from_millis(500);
pub(super) const WELL_FOR: Duration = Duration::from_secs(2);
const LOOK_INTERVAL: Duration = Duration::from_millis(50);

pub(super) struct StalledDisk {
    pub(super) consensus: Consensus,
    pub(super) age: MemberAge,
    pub(super) entry: Entry,
    pub(super) directory: Arc<Directory>,
    pub(super) upstream: Upstream,
    pub(super) clients: Handle,
}

impl StalledDisk {
    /// Runs until dropped.
    pub(super) async fn run(mut self) {
        let forwarder = self.entry.stall_forwarder().clone();
        let slow_sync = check_at_each_tick(&self.consensus);
        loop {
            slow_sync.notified().await;
            let (report, _) = self.age.for_clients();
            if self.consensus.current_sync() < SYNC_MAX || report.position >= report.committed || self.leads() {
                continue;
            }
            self.upstream.urls = self.directory.members().into_iter().flat_map(|member| member.peer_urls).collect();
            let cell = (&self.upstream, self.directory.cluster_id());
            tokio::select! {
                () = discovery::keep(&forwarder, cell, &self.clients, |_| {}, |_| {}) => {}
                () = self.forward_until_well() => {}
            }
            forwarder.update(Vec::new());
        }
    }

    async fn forward_until_well(&self) {
        let mut unwell_at = Instant::now();
        let mut forwarded = false;
        let mut is_stalled = true;
        let mut is_long = false;
        while is_stalled {
            tokio::time::sleep(LOOK_INTERVAL).await;
            let (report, _) = self.age.for_clients();
            let lags = report.position < report.committed && report.age.is_none_or(|age| age > LAG_MAX);
            if lags || self.consensus.current_sync() > LAG_MAX {
                unwell_at = Instant::now();
            }
            is_stalled = unwell_at.elapsed() < WELL_FOR && !self.leads() && self.consensus.rival().is_none();
            let forwards = self.entry.set_stalled(is_stalled);
            is_long |= self.consensus.current_sync() >= LONG_SYNC;
            if is_long {
                self.entry.move_watches();
            }
            match (std::mem::replace(&mut forwarded, forwards), forwards) {
                (false, true) => tracing::warn!("this member forwards its clients' calls until its disk has caught up"),
                (true, false) => tracing::info!("this member no longer forwards its clients' calls"),
                _ => {}
            }
        }
    }

    fn leads(&self) -> bool {
        self.consensus.status().leader == self.consensus.member_id()
    }
}

/// Returns a `Notify` that fires at each tick while a sync takes too long.
fn check_at_each_tick(consensus: &Consensus) -> Arc<Notify> {
    let slow_sync = Arc::new(Notify::new());
    let (replica, notified) = (consensus.clone(), slow_sync.clone());
    consensus.observe_ticks(move || {
        if replica.current_sync() >= SYNC_MAX {
            notified.notify_one();
        }
    });
    slow_sync
}
