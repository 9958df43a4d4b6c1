//! Handles a member's first start with an empty data directory. The member either founds a cell with its peers or joins
//! an existing one. It never reuses the ID of a member that has run before. Instead, it asks the leader for a new one.
//!
//! The members query each other on their peer URLs. [`first_start`] makes the decisions, and this module does the IO.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use futures_util::future::{join_all, select_ok};
use parking_lot::Mutex;
use tailwater_api::peer::{ClaimRequest, claim_response::Next};
use tailwater_config::Config;
use tailwater_config::unit::served;
use tailwater_config::urls::lead_to_same;
use tailwater_consensus::first_start::{self, FirstStart, GroupView, Own, Running, Step, Told, Waits, Word};
use tailwater_consensus::first_start::{Beginning, Standing, State};
use tailwater_data_dir::{DataDir, EmptyDir, Locked};
use tailwater_model::Member;
use tailwater_report::health::{Condition, Health, Specifics};
use tailwater_state::machine::FORMAT_LEVEL;
use tailwater_transport::{
    Asker, Backoff, Directory, LinkConfig, PeerPort, PortServer, StandingService, Start, ask_standing, fetch_outline,
    send_claim,
};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::{from_archive, old_peers};
use crate::host::{Bound, end_at_once, serve_nodes, told_to_end};
use crate::settings::joining;

/// Timeout for a query to a single node.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Initial and maximum delay between queries to the same node.
const PAUSES: (Duration, Duration) = (Duration::from_millis(25), Duration::from_millis(250));
/// A joining member exits if its cell is silent for this long. The service manager then restarts it.
const JOIN_PATIENCE: Duration = Duration::from_secs(10);
/// Interval between log lines while the member waits. The first line comes sooner.
const TELL_INTERVAL: Duration = Duration::from_secs(10);
const FIRST_TELL: Duration = Duration::from_secs(3);
/// Timeout for notifying the peers that this member was refused.
const REFUSED_TIMEOUT: Duration = Duration::from_millis(500);
/// How long peers have to disconnect when the temporary peer server (`WaitingPort`) closes.
const GRACE: Duration = Duration::from_millis(200);

/// The error message returned to other nodes until this member is running.
const NO_GROUP: &str = "this member is waiting for the others to found their cluster";

/// A temporary server that answers on the peer port until the member is running.
pub(crate) struct WaitingPort {
    server: PortServer,
    handle: Handle,
}

impl WaitingPort {
    /// Stops serving, so that the member can use the listeners. Blocks the calling thread.
    pub(crate) fn close(self) {
        self.handle.block_on(self.server.stop(GRACE));
    }
}

/// Blocks until the member may start, and returns its data directory. Returns immediately if the directory is already
/// initialized. Otherwise waits until the cell has been founded or joined.
///
/// # Errors
/// Fails if this member is not allowed to start. The message suggests a fix.
pub(crate) fn begin(
    locked: Locked,
    config: &Config,
    health: &Health,
    ports: &[Bound],
    handle: &Handle,
) -> anyhow::Result<(DataDir, Option<WaitingPort>)> {
    let (data_dir, port) = match locked {
        Locked::Begun(data_dir) => (data_dir, None),
        Locked::Empty(empty) => begin_empty(empty, config, health, ports, handle)?,
    };
    from_archive::adopt(&config.data_dir, &data_dir)?;
    Ok((data_dir, port))
}

fn begin_empty(
    mut empty: EmptyDir,
    config: &Config,
    health: &Health,
    ports: &[Bound],
    handle: &Handle,
) -> anyhow::Result<(DataDir, Option<WaitingPort>)> {
    if config.force_new_cluster {
        bail!(
            "--force-new-cluster requires an existing member's data directory, but {} is empty",
            empty.path.display()
        );
    }
    // Until the member is running, signals trigger their default action. PID 1 in a container ignores such signals, so
    // it needs explicit handlers.
    let mut ending = JoinSet::new();
    if std::process::id() == 1 {
        ending.spawn_on(async { told_to_end().await.map(|_| end_at_once(1)) }, handle);
    }
    let mut founding =
        config.founding.clone().context("the data directory was emptied while this member was starting")?;
    let restores = restores(config);
    // When restoring, don't assume that there is a cluster to join: the archive shows whether the cluster has run
    // before.
    founding.joins &= !restores;
    if !founding.joins && founding.members.len() == 1 {
        // There are no other members to consult.
        if restores && empty.told.disk == 0 {
            empty.tell(drawn())?;
        }
        handle.block_on(prepare_founding(config, [empty.told.disk].into_iter()))?;
        return Ok((empty.begin(founding.beginning())?, None));
    }
    // Use the name that the peers know. With DNS discovery, it differs from --name.
    let listed = founding.members.iter().find(|member| member.id.0 == founding.identity.member_id);
    let own = Own {
        name: listed.map_or(&config.name, |member| &member.name).clone(),
        peer_urls: config.peer_urls.clone(),
        client_urls: config.published_client_urls(),
        data_dir: config.data_dir.display().to_string(),
    };
    let joins = founding.joins;
    let others = founding.members.iter().filter(|member| member.id.0 != founding.identity.member_id);
    let other_urls: Vec<_> = others.flat_map(|member| member.peer_urls.clone()).collect();
    let asker = Asker { name: own.name.clone(), peer_urls: own.peer_urls.clone(), start: Start::Begun };
    let core = FirstStart::new(founding, own, empty.told.clone());
    let asker = Arc::new(Mutex::new(asker));
    let shown = Arc::new(Mutex::new(core.standing()));
    let mut start = Starting { config, health, link: config.link(), core, empty, joins, shown, asker };
    let port = start.serve(ports, handle)?;
    if joins {
        handle.block_on(joining::check(config, &other_urls))?;
    }
    let beginning = handle.block_on(start.decide())?;
    // A member that the leader has admitted has its disk ID as its member ID.
    if beginning.identity.member_id == start.empty.told.disk {
        tracing::warn!(
            data_dir = %config.data_dir.display(),
            "the cluster has admitted this member with a new ID, because it has no data; if it should have some, check \
             that its disk is mounted"
        );
    }
    Ok((start.empty.begin(beginning)?, Some(port)))
}

/// Restores the archive if the flags ask for that. Fails if the members with these `disks` must not found a cluster.
async fn prepare_founding(config: &Config, disks: impl Iterator<Item = u64>) -> anyhow::Result<()> {
    if !restores(config) {
        served::check_founding(config)?;
    }
    from_archive::prepare(config, disks).await
}

fn restores(config: &Config) -> bool {
    config.archiving.as_ref().is_some_and(|archiving| archiving.restores)
}

fn drawn() -> Told {
    Told { disk: rand::random_range(1..=u64::MAX), founders: Vec::new() }
}

struct Starting<'a> {
    config: &'a Config,
    health: &'a Health,
    link: LinkConfig,
    core: FirstStart,
    empty: EmptyDir,
    joins: bool,
    /// The state that the temporary peer server reports to other members.
    shown: Arc<Mutex<Standing>>,
    /// How this member identifies itself in its queries to other nodes.
    asker: Arc<Mutex<Asker>>,
}

impl Starting<'_> {
    /// Starts answering queries from peers.
    fn serve(&mut self, ports: &[Bound], handle: &Handle) -> anyhow::Result<WaitingPort> {
        if self.empty.told.disk == 0 {
            self.draw()?;
        }
        let shown = self.shown.clone();
        // A guarded peer port tells the members' settings only to a caller that it can confirm here.
        let service = StandingService::new(move || shown.lock().clone())
            .with_passes(self.config.pass_key.clone(), Arc::new(Directory::new(0)));
        let server = PeerPort::without_group(NO_GROUP).add_service(service.into_server()).into_server();
        serve_nodes(&server, ports, handle)?;
        Ok(WaitingPort { server, handle: handle.clone() })
    }

    /// Gives the directory a new random disk ID.
    fn draw(&mut self) -> anyhow::Result<()> {
        self.tell(drawn())
    }

    /// Saves the disk ID and founders in `told` durably, before any peer can see them.
    fn tell(&mut self, told: Told) -> anyhow::Result<()> {
        self.empty.tell(told.clone())?;
        self.core.on_written(told);
        *self.shown.lock() = self.core.standing();
        Ok(())
    }

    /// Queries the peers until it is clear how this member should start.
    async fn decide(&mut self) -> anyhow::Result<Beginning> {
        let (words, mut heard) = mpsc::channel(16);
        let mut asked = BTreeSet::new();
        let mut asking = JoinSet::new();
        let begun = Instant::now();
        let mut next_tell = FIRST_TELL;
        let mut next_claim = Duration::ZERO;
        let mut refusal = String::new();
        loop {
            for urls in self.core.nodes() {
                if asked.insert(urls.clone()) {
                    asking.spawn(ask(urls.clone(), self.asker.clone(), self.link.clone(), words.clone()));
                }
            }
            let waits = match self.core.next(begun.elapsed()) {
                Step::Begin(beginning) => return Ok(beginning),
                Step::Refuse(by_hand) if self.config.healing.is_on && self.core.may_claim() => {
                    if begun.elapsed() >= next_claim {
                        refusal = self.claim(&by_hand).await?;
                        next_claim = begun.elapsed() + PAUSES.1;
                    }
                    Waits::Operator(format!("{refusal}. This member keeps asking. {by_hand}"))
                }
                Step::Refuse(reason) => return Err(self.refuse(reason).await),
                Step::Hold(founders) => {
                    prepare_founding(self.config, founders.iter().map(|founder| founder.disk)).await?;
                    self.tell(Told { founders, ..self.empty.told.clone() })?;
                    continue;
                }
                Step::Wait(waits) => waits,
            };
            if let Waits::Silent { reasons, .. } = &waits
                && self.joins
                && begun.elapsed() >= JOIN_PATIENCE
            {
                bail!(first_start::nobody_to_join(reasons));
            }
            if begun.elapsed() >= next_tell {
                next_tell = begun.elapsed() + TELL_INTERVAL;
                let joins = self.joins || !refusal.is_empty();
                tell(&waits, joins);
                self.health.report(Condition::Starting, Some(Specifics::default().summary(summary(&waits, joins))));
                self.health.wake();
                self.asker.lock().start = Start::Waits;
            }
            // Wake up regularly, because elapsed time alone can change the decision.
            let first = tokio::time::timeout(PAUSES.1, heard.recv()).await.ok().flatten();
            for (urls, word) in first.into_iter().chain(std::iter::from_fn(|| heard.try_recv().ok())) {
                self.core.hear(&urls, word);
            }
        }
    }

    /// Asks the leader for a new ID, and returns the reason this member must keep waiting. `by_hand` describes the
    /// manual alternative for an operator.
    async fn claim(&mut self, by_hand: &str) -> anyhow::Result<String> {
        let Some(urls) = self.core.leader() else {
            let reason = if self.core.has_address_of_leader() {
                "the leader has this member's peer URLs: it has just died, or another process runs there"
            } else {
                "the cluster has no leader"
            };
            return Ok(reason.into());
        };
        let Config { name, peer_urls, healing, .. } = self.config;
        let claim = ClaimRequest {
            name: name.clone(),
            peer_urls: peer_urls.clone(),
            client_urls: self.config.published_client_urls(),
            disk: self.empty.told.disk,
            token: healing.token.clone(),
            format_level: FORMAT_LEVEL,
        };
        let timeout = self.config.request_timeout();
        let sent = select_ok(urls.iter().map(|url| Box::pin(send_claim(claim.clone(), url, timeout, &self.link))));
        let answer = match sent.await.map(|(answer, _)| answer) {
            Ok(answer) => answer,
            Err(error) => return Ok(format!("the request to the leader failed: {error}")),
        };
        match answer.next() {
            Next::Wait => {}
            Next::DrawAgain => self.draw()?,
            Next::GiveUp => {
                let reason = format!("{by_hand}. The cluster won't admit it automatically: {}", answer.reason);
                return Err(self.refuse(reason).await);
            }
        }
        Ok(answer.reason)
    }

    /// Notifies the peers that this member can't start, so that they can report the problem to operators. The reason
    /// goes to this member's log.
    async fn refuse(&self, reason: String) -> anyhow::Error {
        let asker = Asker { start: Start::Refused, ..self.asker.lock().clone() };
        let urls = self.core.nodes().flatten();
        let told = urls.map(|url| ask_standing(&asker, url, REFUSED_TIMEOUT, &self.link));
        // Ignore failures: the peers are notified again on the next start.
        join_all(told).await;
        anyhow::Error::msg(reason)
    }
}

fn summary(waits: &Waits, joins: bool) -> String {
    match waits {
        Waits::Silent { members, .. } => format!("waiting for other members: {members}"),
        Waits::Operator(_) if joins => "this member can't join its cluster yet; its log says why".into(),
        Waits::Operator(_) => "the new cluster can't be created; this member's log says why".into(),
        Waits::Others => "waiting for other members to proceed".into(),
    }
}

fn tell(waits: &Waits, joins: bool) {
    match waits {
        Waits::Silent { members, reasons } => tracing::warn!(
            members,
            reasons,
            "waiting for other members: all of them must respond before a new cluster can be created; start them, or \
             correct --initial-cluster"
        ),
        Waits::Operator(reason) if joins => tracing::warn!(reason, "this member can't join its cluster yet"),
        Waits::Operator(reason) => tracing::warn!(reason, "the new cluster can't be created"),
        Waits::Others => tracing::info!("waiting for other members to proceed"),
    }
}

/// Polls one node on all of its URLs until the receiver of the `words` channel is dropped.
async fn ask(urls: Vec<String>, asker: Arc<Mutex<Asker>>, link: LinkConfig, words: mpsc::Sender<(Vec<String>, Word)>) {
    let mut backoff = Backoff::new(PAUSES.0, PAUSES.1);
    loop {
        let asker = asker.lock().clone();
        let asked = urls.iter().map(|url| Box::pin(ask_once(&asker, url, &link)));
        let word = match select_ok(asked).await {
            Ok((word, _)) => {
                backoff.reset();
                word
            }
            Err(reason) => Word::Silent(reason),
        };
        if words.send((urls.clone(), word)).await.is_err() {
            return;
        }
        backoff.wait().await;
    }
}

async fn ask_once(asker: &Asker, url: &str, link: &LinkConfig) -> Result<Word, String> {
    let standing = ask_standing(asker, url, TIMEOUT, link).await.map_err(|error| error.to_string())?;
    let State::Member { is_caught_up } = standing.state else { return Ok(Word::Waiting(standing)) };
    let founders = standing.founders;
    let description = fetch_outline(url, 0, TIMEOUT, link).await.map_err(|error| error.to_string())?;
    let node = description.node;
    let members = description.members;
    let own = asker.peer_urls.clone();
    let members = tokio::task::spawn_blocking(|| as_named(members, own)).await.map_err(|error| error.to_string())?;
    if old_peers::lists(&members, &asker.peer_urls) {
        link.old_peers.check(&node.name, &node.version).map_err(|refusal| refusal.to_string())?;
    }
    let group = GroupView {
        id: node.id,
        name: node.name,
        cluster_id: node.cluster_id,
        has_history: node.ready,
        applied: node.reached.position,
        members,
        leader: description.leader,
        term: description.term,
    };
    Ok(Word::Running(Box::new(Running { founders, is_caught_up, group })))
}

/// Replaces this member's URLs in `members` with `own` if both resolve to the same addresses (for example, a host name
/// and its IP address). May block on DNS lookups.
fn as_named(mut members: Vec<Member>, own: Vec<String>) -> Vec<Member> {
    for member in &mut members {
        member.peer_urls.sort();
    }
    if members.iter().all(|member| member.peer_urls != own)
        && let Some(this) = members.iter_mut().find(|member| lead_to_same(&member.peer_urls, &own))
    {
        this.peer_urls = own;
    }
    members
}
