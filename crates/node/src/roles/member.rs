//! Builds, runs and drains a member process, with or without a read plane and API server.

mod start;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use tailwater_api::tail;
use tailwater_api::write::SetClusterVersion;
use tailwater_api::write::command::Command;
use tailwater_cells::Coordinator;
use tailwater_config::Config;
use tailwater_consensus::first_start::Identity;
use tailwater_consensus::{Consensus, Difference};
use tailwater_data_dir::{DataDir, old_data};
use tailwater_eventlog::LocalSource;
use tailwater_fanout::Fanout;
use tailwater_gateway::Entry;
use tailwater_mirror::Mirror;
use tailwater_model::{Fact, Member, MemberId, Revision, Source as _};
use tailwater_plane::{Plane, Proposal, ProposeError};
use tailwater_report::health::{Condition, Health};
use tailwater_service::compactor::auto_compact;
use tailwater_state::machine::Machine;
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use crate::clients::admission::Admitting;
use crate::clients::front::Front;
use crate::host::{Ending, Host};
use crate::peers::corruption::CorruptionCheck;
use crate::peers::peer_side::PeerSide;
use crate::peers::{address, cells, healing};
use crate::roles::{alarm, archiving, checks, mirroring, remedy};
use crate::settings::Inheritance;
use crate::startup::{copied_disk, wrong_disk};
use crate::upstream::TELL_INTERVAL;

/// Delay between attempts to publish this member's name and client URLs while there is no leader.
const PUBLISH_PAUSE: Duration = Duration::from_millis(50);

/// How long a restored member waits for the archive check before it starts serving. The check then continues in the
/// background.
const ARCHIVE_CHECK_MAX: Duration = Duration::from_secs(5);

/// Says what to do about members that weren't restored alike.
fn restored_apart(consensus: &Consensus) -> String {
    let own = if consensus.log_history().restored.is_empty() { "was never restored" } else { "comes from a restore" };
    format!(
        "the members were restored from different backups, with different values of --bump-revision, or each with \
         --bump-revision=auto; keep the data directory \
         that you restored last, and move the others away. This member's data {own}, and is at revision {}",
        consensus.event_log().state().revision
    )
}

/// Logs a warning every few seconds while this member has no leader, until the returned handle is dropped.
fn tell_waiting(host: &Host, consensus: &Consensus, peer: &PeerSide, others: &str) -> AbortOnDropHandle<()> {
    let consensus = consensus.clone();
    let unreached = peer.unreached();
    let others = others.to_owned();
    AbortOnDropHandle::new(host.control.spawn(async move {
        loop {
            tokio::time::sleep(TELL_INTERVAL).await;
            let status = consensus.status();
            if status.leader.0 != 0 || consensus.rival().is_some() {
                continue;
            }
            // Log the term and positions, because `endpoint status` doesn't work yet and operators need them to choose
            // among the surviving members.
            let raft_term = status.term.0;
            let raft_index = status.committed.max(status.applied.0);
            let is_restored_apart = consensus.diverged_peers().iter().any(|peer| peer.difference == Difference::Backup);
            match is_restored_apart.then(|| restored_apart(&consensus)).or_else(&unreached) {
                Some(remedy) => tracing::warn!(raft_term, raft_index, "waiting for a leader: {remedy}"),
                None => tracing::warn!(
                    others,
                    raft_term,
                    raft_index,
                    "waiting for a leader: a majority of the members must be running and able to reach each other"
                ),
            }
        }
    }))
}

/// The components of a member process.
pub(crate) struct MemberNode {
    config: Config,
    health: Health,
    inheritance: Arc<Inheritance>,
    identity: Identity,
    /// Background tasks, which are aborted when the node is dropped.
    _tasks: Vec<AbortOnDropHandle<()>>,
    archiving: Option<archiving::Running>,
    /// Whether this member is quarantined: it rejects clients because its data has diverged from the cluster's.
    is_quarantined: watch::Receiver<bool>,
    /// Keeps the data directory locked.
    data_dir: DataDir,
    /// Names and peer URLs of the other initial members.
    others: String,
    consensus: Consensus,
    coordinator: Coordinator,
    source: LocalSource,
    mirror: Mirror,
    /// Runs the leader's mirroring tasks if the cell mirrors an etcd cluster or has taken over from one.
    mirroring: Option<Runtime>,
    /// Routes this member's proposals to the current leader.
    write_plane: Arc<dyn Plane>,
    /// The read plane and API server. `None` if this process serves no clients.
    read: Option<(Fanout, Entry)>,
    front: Front,
    peer: PeerSide,
    host: Host,
}

impl MemberNode {
    /// Serves until a signal arrives, this member is removed from the cluster, or the write plane stops.
    ///
    /// # Errors
    /// Fails if the write plane stops with an error, or this member can't start serving.
    pub(crate) fn run(&self) -> anyhow::Result<Ending> {
        self.host.control.block_on(async {
            let serving = async {
                self.host.serve_pages(&self.front)?;
                let telling = tell_waiting(&self.host, &self.consensus, &self.peer, &self.others);
                self.join_or_say_why_not().await?;
                drop(telling);
                let check = self.corruption_check();
                if self.config.initial_corrupt_check {
                    check.at_start().await?;
                }
                let mut revisions = Box::pin(self.check_revisions());
                // An unreachable archive store must not keep the member from serving.
                let checked = tokio::time::timeout(ARCHIVE_CHECK_MAX, &mut revisions).await.ok().transpose()?;
                self.open()?;
                let own = MemberId(self.identity.member_id);
                // Whoever sees the unit running must not take a learner for a voter.
                checks::member::show_promotion(&self.health, self.consensus.clone(), own);
                self.host.announcer.tell_ready(None);
                let names = &self.config.healing.initial_names;
                checks::member::observe_alone(&self.health, &self.data_dir.members, names, self.peer.directory());
                // A mirror follows the compactions of its source, and other cells follow those of the home cell. In
                // both cases, report revision 0 so that this member doesn't start a compaction of its own.
                let views = self.consensus.mirror();
                let newest = || {
                    if views.borrow().state.takes_writes() && self.consensus.is_home() {
                        self.source.tail.end().revision
                    } else {
                        Revision(0)
                    }
                };
                let mode = self.config.auto_compaction;
                let has_cells = || self.consensus.table().borrow().is_some();
                let jumps = || async { self.consensus.read_machine(Machine::jumps).await.ok() };
                let compaction = auto_compact(mode, self.write_plane.clone(), own, newest, has_cells, jumps);
                let keeping = async {
                    tokio::join!(
                        compaction,
                        checks::compaction::watch(mode, &self.health, &self.consensus),
                        self.keep_members(),
                        self.keep_alarm(),
                        self.keep_mirror_led(),
                        check.run(self.config.corrupt_check_interval, self.config.compact_check_interval)
                    )
                };
                tokio::select! {
                    _ = keeping => {}
                    Err(error) = revisions, if checked.is_none() => return Err(error),
                }
                Ok(Ending::Own)
            };
            tokio::select! {
                outcome = serving => outcome,
                reason = self.consensus.stopped() => match reason {
                    Some(_) if self.consensus.has_left() => Ok(Ending::Removed),
                    Some(reason) => Err(remedy::for_stop(&reason)),
                    None => Ok(Ending::Own),
                },
                twin = self.peer.peers().refused_for_twin() => {
                    Err(copied_disk::stay_out(&self.config, self.identity, &self.peer.directory().members(), &twin))
                }
                () = self.front.send_away_when_cut_off(&self.config, self.identity.cluster_id) => bail!("internal error: the task that sends clients away stopped unexpectedly"),
                () = self.keep_cells() => bail!("internal error: the task that routes requests to cells stopped unexpectedly"),
                told = self.host.ending() => told,
            }
        })
    }

    /// Fails if this member was restored to a revision lower than the archive's.
    async fn check_revisions(&self) -> anyhow::Result<()> {
        if self.consensus.log_history().restored.is_empty() {
            return Ok(());
        }
        archiving::check_revisions(
            &self.config,
            &self.health,
            &self.inheritance,
            self.write_plane.clone(),
            Arc::new(self.source.clone()),
        )
        .await
    }

    async fn keep_mirror_led(&self) {
        if self.mirroring.is_some() {
            mirroring::take_over(&self.consensus, &self.mirror, &self.peer.age(&self.consensus), &*self.write_plane)
                .await;
        }
    }

    async fn keep_alarm(&self) {
        if self.config.disarms_nospace {
            alarm::end_when_there_is_room(&self.consensus, &*self.write_plane).await;
        }
    }

    /// Deletes or keeps the predecessor's data once this member is a voter, and then keeps applying `--members-file`.
    async fn keep_members(&self) {
        // A member that has applied its own promotion has every entry that was committed before its predecessor left.
        while !self.consensus.is_voter() {
            tokio::time::sleep(self.config.election_timeout()).await;
        }
        let path = self.config.data_dir.clone();
        let consensus = self.consensus.clone();
        let settle = move || old_data::settle(&path, |old| consensus.prove_contains(old));
        if let Ok(Err(error)) = tokio::task::spawn_blocking(settle).await {
            tracing::warn!(%error, "failed to clean up the old data of the member that this one replaces; will retry on the next start");
        }
        let directory = self.peer.directory();
        let timeout = self.config.election_timeout();
        healing::retire(&self.consensus, &self.config.healing, &directory, timeout, &self.health).await;
    }

    /// Maintains this member's connections to the other cells, once the cluster has more than one.
    async fn keep_cells(&self) {
        let routing = async {
            if let Some((_, entry)) = &self.read {
                cells::keep(entry.cells(), &self.config, self.host.clients.handle()).await;
            }
        };
        tokio::join!(routing, cells::contact_leaders(&self.coordinator, &self.config, &self.peer));
    }

    /// Joins the cluster. A member whose data has diverged can't join yet, so it starts listening early to report the
    /// reason to clients and probes.
    async fn join_or_say_why_not(&self) -> anyhow::Result<()> {
        let mut joining = pin!(self.join());
        let mut is_quarantined = self.is_quarantined.clone();
        tokio::select! {
            joined = &mut joining => return joined,
            Ok(_) = is_quarantined.wait_for(|is_quarantined| *is_quarantined) => {}
        }
        self.open()?;
        joining.await
    }

    /// Starts serving clients. Safe to call more than once.
    fn open(&self) -> anyhow::Result<()> {
        if let Some((_, entry)) = &self.read {
            self.front.open(entry.clone());
        }
        self.health.set(Condition::Starting, false);
        self.front.admission.set(Admitting::Yes);
        self.host.listen(&self.front)
    }

    /// Waits for a mirror's first copy. If that takes a long time, serves probes and `/status` in the meantime.
    async fn await_first_copy(&self) -> anyhow::Result<()> {
        let mut copying = pin!(mirroring::await_first_copy(&self.consensus, &self.mirror));
        if tokio::time::timeout(mirroring::QUICK_COPY, &mut copying).await.is_err() {
            self.front.admission.set(Admitting::AfterCopy);
            self.host.listen(&self.front)?;
            copying.await;
        }
        Ok(())
    }

    /// Waits until the state is loaded and there is a leader, then publishes this member's name and client URLs.
    async fn join(&self) -> anyhow::Result<()> {
        self.await_first_copy().await?;
        if let Some((fanout, _)) = &self.read {
            fanout.ready().await;
        }
        if self.mirroring.is_some() {
            mirroring::await_confirmation(&self.peer.age(&self.consensus)).await;
        }
        let member = tail::Member {
            id: self.identity.member_id,
            name: self.config.name.clone(),
            peer_urls: self.config.peer_urls.clone(),
            client_urls: self.config.published_client_urls(),
            is_learner: false,
        };
        let publish = tailwater_api::write::PublishMember { member: Some(member) };
        self.commit(Command::PublishMember(publish))
            .await
            .context("failed to publish this member's name and client URLs to the cluster")?;
        tracing::info!(name = self.config.name, "published local member to cluster through raft");
        let own = MemberId(self.identity.member_id);
        let members = self.peer.directory().members();
        let config = self.config.clone();
        let identity = self.identity;
        // This may block on DNS lookups.
        let outdated = move || {
            // Check again, because the member list on disk may have been missing the newest members.
            wrong_disk::check(&config, identity, &members).map(|()| address::outdated(own, &members, &config.peer_urls))
        };
        if let Some(remedy) = tokio::task::spawn_blocking(outdated).await?? {
            tracing::warn!("{remedy}");
        }
        if self.consensus.catch_up_wanted().borrow().is_none() {
            // The member has caught up without a state copy, so a partial copy from an earlier run is obsolete.
            if let Err(error) = self.consensus.event_log().discard_staging() {
                tracing::warn!(%error, "failed to remove the files left by an interrupted data copy; will retry on the next start");
            }
        }
        let version = self.config.api_server(self.identity).storage_version();
        let (_, facts) = self.source.transfer_begin()?;
        let decided = Fact::ClusterVersion(version.clone());
        if !facts.contains(&decided) {
            let set = SetClusterVersion { version };
            self.commit(Command::SetClusterVersion(set)).await.context("cannot set the cluster version")?;
        }
        Ok(())
    }

    /// Proposes a command, and retries while there is no leader or a long log replay is in progress.
    async fn commit(&self, command: Command) -> Result<(), ProposeError> {
        loop {
            match self.write_plane.propose(Proposal::internal(command.clone())).await {
                Ok(applied) => {
                    // Wait for the read plane, so that even the first client sees the change.
                    let Some((fanout, _)) = &self.read else { return Ok(()) };
                    return fanout.reach(applied.position).await.map_err(|_| ProposeError::Stopped);
                }
                // These errors also occur while the raft log is replayed, which can take a long time after a crash.
                Err(
                    ProposeError::NoLeader
                    | ProposeError::LeaderChanged
                    | ProposeError::TooManyRequests
                    | ProposeError::Timeout,
                ) => tokio::time::sleep(PUBLISH_PAUSE).await,
                Err(error) => return Err(error),
            }
        }
    }

    fn corruption_check(&self) -> CorruptionCheck {
        CorruptionCheck {
            consensus: self.consensus.clone(),
            directory: self.peer.directory(),
            link: self.config.link(),
            write_plane: self.write_plane.clone(),
        }
    }

    /// Transfers leadership, drains client connections, then syncs and closes the files.
    pub(crate) fn drain(self) {
        if let Some((_, entry)) = &self.read {
            entry.server().drain();
        }
        self.host.control.block_on(self.hand_over());
        let Self { consensus, read, peer, host, mirroring, archiving, .. } = self;
        drop(archiving);
        // The port is already closed during the drain. Without another node, a slow drain only adds downtime.
        host.drain_with(peer.knows_other_nodes(), || {
            if let Some((fanout, _)) = &read {
                fanout.stop();
            }
            if let Some((_, entry)) = &read {
                entry.cells().drain();
            }
        });
        // Shut down in the background, because the mirror may be running a comparison that reads the whole store.
        if let Some(runtime) = mirroring {
            runtime.shutdown_background();
        }
        peer.stop();
        consensus.stop();
        tracing::info!("server stopped");
    }

    /// Transfers leadership before shutdown, so that writes don't have to wait for an election.
    async fn hand_over(&self) {
        let own = MemberId(self.identity.member_id);
        if self.consensus.status().leader != own {
            return;
        }
        let members = self.peer.directory().members();
        let active = self.peer.active();
        let is_successor = |member: &&Member| !member.is_learner && member.id != own && active.contains(&member.id);
        let candidates: Vec<_> = members.iter().filter(is_successor).map(|member| member.id).collect();
        if candidates.is_empty() {
            return;
        }
        match self.consensus.hand_over(&candidates).await {
            Ok(successor) => tracing::info!(successor = format!("{:x}", successor.0), "handed over leadership"),
            Err(error) => tracing::warn!(%error, "failed to transfer leadership before stopping"),
        }
    }
}
