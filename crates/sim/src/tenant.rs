//! Worlds in which a tenant sends random calls of every kind, and tries to exceed the quota on its prefix.
//!
//! The calls come in bursts. Between bursts, an operator compacts, and members crash or are cut off. After each burst,
//! a member's counters must match a full recount, and be within the bounds in docs/operating/tenants.md. At the end,
//! all members must have the same counters. `BUG=no-ceilings` keeps the cell below format level 9, and must fail.

mod calls;

use std::time::Duration;

use futures_util::future::join_all;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::tenants::{Amounts, Quota, quotas_request::Change};
use tailwater_api::write::command::Command;
use tailwater_consensus::Consensus;
use tailwater_model::{KeyRange, Revision};
use tailwater_plane::{Proposal, ProposeError};
use tailwater_state::ApplyError;
use tailwater_state::machine::FORMAT_LEVEL;
use tokio::time::sleep;

use crate::member::Running;
use crate::processes::{Hooks, MEMBERS, Processes};
use crate::stage::Stage;
use crate::violation::{Checked, Guarantee, broken, check};
use crate::world::quotas::{self, CEILINGS_LEVEL};
use crate::{Sink, Violation};

const PREFIX: &str = "t/";
const BURSTS: usize = 40;
/// Long enough for an election, and for the format level to be raised automatically.
const CALM_FOR: Duration = Duration::from_secs(10);
const RETRY: Duration = Duration::from_millis(100);

/// A planted bug, which the checks must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TenantBug {
    /// The cell stays at a format level that doesn't limit quota exemptions.
    NoCeilings,
}

impl TenantBug {
    /// All planted bugs.
    pub const ALL: [Self; 1] = [Self::NoCeilings];
}

/// The result of a world with a tenant.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TenantReport {
    /// The first guarantee that was broken.
    pub violation: Option<Violation>,
    /// Calls that succeeded.
    pub allowed: u64,
    /// Calls that the quota refused.
    pub refused: u64,
    /// Bursts that ended close to the live-bytes limit.
    pub at_bytes_ceiling: u64,
    /// Bursts that ended close to the limit on counted history bytes.
    pub at_history_ceiling: u64,
    /// Crashes and network partitions.
    pub faults: u64,
}

struct World {
    stage: Stage,
    processes: Processes,
}

/// The documented limits on how much a prefix may hold.
#[derive(Debug)]
struct Bounds {
    bytes: u64,
    keys: u64,
    /// The bound on the history bytes counted in one period. A new period begins when a compaction reaches the start of
    /// the current one, so the store holds the history of at most two periods.
    history_bytes: u64,
}

/// Runs a world to completion. `sink` receives the lines of a readable trace.
///
/// # Errors
/// Fails if the temporary directory or the runtime can't be created.
pub fn run_tenant(seed: u64, bug: Option<TenantBug>, sink: Option<Sink>) -> std::io::Result<TenantReport> {
    Stage::run(seed, sink, async |stage| {
        let level = if bug == Some(TenantBug::NoCeilings) { CEILINGS_LEVEL - 1 } else { FORMAT_LEVEL };
        let world = World { processes: Processes::new(&stage, 0).announcing(level), stage };
        let mut report = TenantReport::default();
        let play = async {
            tokio::select! {
                biased;
                violation = world.processes.run(&world.stage, &world) => Err(violation),
                checked = world.play(&mut report) => checked,
            }
        };
        let checked = tokio::task::unconstrained(Box::pin(play)).await;
        for member in 0..MEMBERS {
            world.processes.crash(&world.stage, member);
        }
        TenantReport { violation: checked.err(), ..report }
    })
}

impl Hooks for World {
    fn seconds(&self, _: usize) -> u64 {
        self.stage.unix_seconds()
    }

    fn on_ready(&self, _: usize, _: &Running) {}
}

impl World {
    async fn play(&self, report: &mut TenantReport) -> Checked {
        let stage = &self.stage;
        sleep(CALM_FOR).await;
        // Some tenants already exceed their quota when it is set.
        if stage.chance(300) {
            let puts = calls::first_keys(&mut stage.random.lock());
            self.send(puts, report).await;
        }
        let (bounds, unlimited_to) = self.set_quota().await?;
        let compactions = [0, 50, 300][stage.index(3)];
        let favourite = stage.index(calls::KINDS_OF_BURSTS);
        for _ in 0..BURSTS {
            if stage.chance(80) {
                report.faults += 1;
                self.disturb();
            }
            if stage.chance(compactions) {
                self.compact().await;
            }
            let burst = calls::burst(&mut stage.random.lock(), favourite);
            self.send(burst, report).await;
            self.judge(stage.index(MEMBERS), &bounds, unlimited_to, report)?;
        }
        sleep(CALM_FOR).await;
        (0..MEMBERS).try_for_each(|member| self.judge(member, &bounds, unlimited_to, report))?;
        let states: Vec<_> = (0..MEMBERS).map(|member| self.state_of(member)).collect();
        let agree = states.iter().all(|state| state.is_some() && *state == states[0]);
        check(agree, Guarantee::Identical, || format!("the members' final states are {states:?}"))
    }

    /// Returns the bounds, and the last revision before they apply.
    async fn set_quota(&self) -> Checked<(Bounds, Revision)> {
        let limit = |low, high| self.stage.random.lock().between(low, high);
        let bytes = limit(500, 20_000);
        let keys = limit(5, 40);
        let history = limit(10_000, 2 << 20);
        let limits =
            Amounts { bytes: Some(bytes), keys: Some(keys), history_bytes: Some(history), ..Amounts::default() };
        let change = Change::Set(Quota { prefix: PREFIX.into(), limits: Some(limits), ..Quota::default() });
        let set = async |leader: Consensus| quotas::change(&leader, change).await;
        let answer = self.processes.ask_leader(&self.stage, set).await;
        sleep(RETRY).await;
        let (Some(Ok(())), Some((revision, held))) = (&answer, self.state_of(0)) else {
            return broken(Guarantee::Live, format!("a healthy cell didn't accept the quota: {answer:?}"));
        };
        let bounds = Bounds {
            bytes: held.bytes().max(bytes + bytes / 10) + bytes / 10 + (4 << 10),
            keys: held.keys().max(keys),
            history_bytes: history + history / 10 + (4 << 20),
        };
        self.stage.trace(|| format!("{limits:?} on {held:?} gives {bounds:?}"));
        Ok((bounds, revision))
    }

    fn disturb(&self) {
        let stage = &self.stage;
        let member = stage.index(MEMBERS);
        let away = stage.millis(10, 2000);
        let is_cut = stage.chance(300);
        stage.trace(|| format!("member {member} {} for {away:?}", if is_cut { "is cut off" } else { "crashes" }));
        if is_cut {
            return self.processes.cut(member, away);
        }
        // After a flush, the member recounts from its rows and keys, instead of replaying the raft log.
        if let Some(running) = self.processes.members.borrow()[member].running.as_ref().filter(|_| stage.chance(700)) {
            drop(running.consensus.event_log().flush());
        }
        self.processes.keep_down(stage, member, away);
    }

    async fn compact(&self) {
        let kept = self.stage.index(3) as i64 * self.stage.index(300) as i64;
        let compact = async move |leader: Consensus| {
            let revision = (leader.event_log().state().revision.0 - kept).max(1);
            leader
                .execute(Proposal::internal(Command::Compact(pb::CompactionRequest { revision, physical: false })))
                .await
                .is_ok()
        };
        let is_done = self.processes.ask_leader(&self.stage, compact).await;
        self.stage.trace(|| format!("compact all but {kept} revisions: {is_done:?}"));
    }

    /// Sends the commands all at once.
    async fn send(&self, commands: Vec<Command>, report: &mut TenantReport) {
        let propose = async |leader: Consensus| {
            join_all(commands.into_iter().map(|it| leader.execute(Proposal::internal(it)))).await
        };
        let answers = self.processes.ask_leader(&self.stage, propose).await.unwrap_or_default();
        let allowed = answers.iter().filter(|answer| answer.is_ok()).count();
        let refused = answers.iter().filter(|it| matches!(it, Err(ProposeError::Refused(ApplyError::NoSpace)))).count();
        self.stage.trace(|| format!("{} calls: {allowed} allowed, {refused} refused", answers.len()));
        report.allowed += allowed as u64;
        report.refused += refused as u64;
        sleep(if allowed + refused == 0 { 5 * RETRY } else { RETRY }).await;
    }

    /// Returns a member's revision and counters, if it is running and has applied the quota.
    fn state_of(&self, member: usize) -> Option<(Revision, Amounts)> {
        let members = self.processes.members.borrow();
        let running = members[member].running.as_ref()?;
        Some((running.consensus.event_log().state().revision, running.parts.quotas().first()?.used?))
    }

    fn judge(&self, member: usize, bounds: &Bounds, unlimited_to: Revision, report: &mut TenantReport) -> Checked {
        let members = self.processes.members.borrow();
        let (Some(running), Some((_, used))) = (&members[member].running, self.state_of(member)) else { return Ok(()) };
        let Some(source) = &running.source else { return Ok(()) };
        quotas::check_counters(running, member)?;
        let stored = quotas::history(running, source, &KeyRange::prefixed(PREFIX.into()), unlimited_to);
        self.stage.trace(|| format!("member {member} has {used:?}, and stores {stored:?} bytes of history"));
        let holds = used.bytes() <= bounds.bytes
            && used.keys() <= bounds.keys
            && used.history_bytes() <= bounds.history_bytes
            && stored.as_ref().is_ok_and(|stored| *stored <= 2 * bounds.history_bytes);
        report.at_bytes_ceiling += u64::from(used.bytes() + 64 > bounds.bytes);
        report.at_history_ceiling += u64::from(used.history_bytes() + 2048 > bounds.history_bytes);
        check(holds, Guarantee::Counted, || {
            format!("member {member} has {used:?} and stores {stored:?} bytes of history, above {bounds:?}")
        })
    }
}
