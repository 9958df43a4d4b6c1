//! Worlds in which a three-member cell reaches its storage quota and then frees up space.
//!
//! A client writes through random members until it gets NOSPACE, then deletes keys and compacts. An operator raises and
//! disarms alarms by hand, sometimes using the members' IDs. Members crash or are cut off. Each member clears its own
//! alarm, as in production. Kubernetes' compactor passes the members' alarms, but no others.
//!
//! At each position, the members must agree on the alarms and on the number of bytes used. A manually raised alarm must
//! remain, and an alarm that a member has cleared must not be raised again until the store has grown. At the end, none
//! of the members' own alarms may remain.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join4;
use tailwater_api::etcdserverpb::{self as pb, alarm_request::AlarmAction};
use tailwater_api::write::{Caller, command::Command};
use tailwater_consensus::Consensus;
use tailwater_model::{Fact, Position};
use tailwater_plane::Proposal;
use tailwater_state::{Answer, Applied};
use tokio::time::{Instant, sleep};

use crate::member::Running;
use crate::processes::{Hooks, MEMBERS, Processes};
use crate::stage::Stage;
use crate::violation::{Checked, Guarantee, check};
use crate::{Sink, Violation};

const STORM_FOR: Duration = Duration::from_secs(15);
/// Time for the members to catch up and clear their alarms.
const CALM_FOR: Duration = Duration::from_secs(8);
/// How often a member checks its alarm.
const LOOK: Duration = Duration::from_millis(100);
const KEYS: usize = 30;
const VALUE_BYTES_MAX: usize = 3000;

/// The result of a world with a storage quota.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SpaceReport {
    /// The first guarantee that was broken.
    pub violation: Option<Violation>,
    /// Number of times the store filled up.
    pub filled: u64,
    /// Alarms that members have cleared.
    pub ended: u64,
    /// Alarms that the operator has raised.
    pub by_hand: u64,
    /// Crashes and network partitions.
    pub faults: u64,
}

struct World {
    stage: Stage,
    processes: Processes,
    quota_bytes: u64,
    is_stormy: Cell<bool>,
    /// For each position, the members that have an alarm and the number of bytes used, as seen by the first member to
    /// reach that position.
    seen: RefCell<BTreeMap<Position, (BTreeSet<u64>, u64)>>,
    /// The alarms that the operator has raised and not disarmed, by member.
    by_hand: RefCell<BTreeSet<u64>>,
    /// Like `by_hand`, but also includes alarms whose calls got no response.
    tried_by_hand: RefCell<BTreeSet<u64>>,
    /// For each member, when its last attempt to clear its alarm finished. `None` during an attempt.
    attempted: RefCell<BTreeMap<u64, Option<Instant>>>,
    report: RefCell<SpaceReport>,
}

/// Runs a world to completion. `sink` receives the lines of a readable trace.
///
/// # Errors
/// Fails if the temporary directory or the runtime can't be created.
pub fn run_space(seed: u64, sink: Option<Sink>) -> std::io::Result<SpaceReport> {
    Stage::run(seed, sink, async |stage| {
        let quota_bytes = stage.random.lock().between(50_000, 100_000);
        let world = Rc::new(World {
            processes: Processes::new(&stage, quota_bytes),
            quota_bytes,
            is_stormy: Cell::new(true),
            seen: RefCell::default(),
            by_hand: RefCell::default(),
            tried_by_hand: RefCell::default(),
            attempted: RefCell::default(),
            report: RefCell::default(),
            stage,
        });
        let checked = tokio::task::unconstrained(Box::pin(play(&world))).await;
        for member in 0..MEMBERS {
            world.processes.crash(&world.stage, member);
        }
        SpaceReport { violation: checked.err(), ..world.report.take() }
    })
}

async fn play(world: &Rc<World>) -> Checked {
    let acts = async {
        join4(world.storm(), world.write(), world.operate(), world.compact_like_kubernetes()).await;
        // The last fault may still be active after the fault phase ends.
        while !world.free(true).await {
            sleep(LOOK).await;
        }
        sleep(CALM_FOR).await;
        world.judge_end()
    };
    let judging = async {
        loop {
            sleep(Duration::from_millis(10)).await;
            world.compare_members()?;
            world.check_report()?;
        }
    };
    tokio::select! {
        biased;
        violation = world.processes.run(&world.stage, world) => Err(violation),
        checked = judging => checked,
        checked = acts => checked,
    }
}

impl Hooks for Rc<World> {
    fn seconds(&self, _: usize) -> u64 {
        self.stage.unix_seconds()
    }

    fn on_ready(&self, member: usize, running: &Running) {
        let world = Rc::clone(self);
        let consensus = running.consensus.clone();
        consensus.exempt_compactor();
        self.processes.spawn(member, async move {
            let note = |over| world.attempted.borrow_mut().insert(consensus.member_id().0, over);
            note(Some(Instant::now()));
            loop {
                sleep(LOOK).await;
                if consensus.may_end_alarm() {
                    note(None);
                    world.end_alarm(member, &consensus).await;
                    note(Some(Instant::now()));
                }
            }
        });
    }
}

fn alarm(action: AlarmAction, member_id: u64) -> Command {
    Command::Alarm(pb::AlarmRequest { action: action as i32, member_id, alarm: pb::AlarmType::Nospace as i32 })
}

fn alarms_of(running: &Running) -> Option<(Position, BTreeSet<u64>)> {
    let (end, facts) = running.source.as_ref()?.tail.snapshot();
    let alarms = facts.iter().filter_map(|fact| if let Fact::Alarms(alarms) = fact { Some(alarms) } else { None });
    Some((end.position, alarms.flatten().map(|alarm| alarm.member.0).collect()))
}

impl World {
    /// Proposes a command at the leader. A client's command includes the caller's identity.
    async fn execute(&self, is_clients: bool, command: Command) -> Option<Applied> {
        let caller = is_clients.then(Caller::default);
        let propose = async move |leader: Consensus| {
            leader.execute(Proposal { caller, ..Proposal::internal(command) }).await.ok()
        };
        self.processes.ask_leader(&self.stage, propose).await.flatten()
    }

    fn consensus(&self, member: usize) -> Option<Consensus> {
        Some(self.processes.members.borrow()[member].running.as_ref()?.consensus.clone())
    }

    async fn storm(&self) {
        let stage = &self.stage;
        while stage.begun.elapsed() < STORM_FOR {
            sleep(stage.millis(300, 5000)).await;
            let member = stage.index(MEMBERS);
            let away = stage.millis(10, 3000);
            let fault = ["crash", "flush and crash", "cut"][stage.index(3)];
            stage.trace(|| format!("{fault} for {away:?}; member {member}"));
            self.report.borrow_mut().faults += 1;
            if fault == "flush and crash" {
                drop(self.consensus(member).map(|consensus| consensus.event_log().flush()));
            }
            if fault == "cut" {
                self.processes.cut(member, away)
            } else {
                self.processes.keep_down(stage, member, away)
            }
        }
        self.is_stormy.set(false);
    }

    /// Writes through a random member, which checks its own quota as a router does.
    async fn write(&self) {
        let stage = &self.stage;
        while self.is_stormy.get() {
            sleep(stage.millis(1, 20)).await;
            let value = vec![0; stage.index(VALUE_BYTES_MAX)].into();
            let key = format!("k/{}", stage.index(KEYS)).into();
            let put = Command::Put(pb::PutRequest { key, value, ..Default::default() });
            let alarm = self.consensus(stage.index(MEMBERS)).and_then(|member| member.alarm_instead_of(&put));
            let is_put = alarm.is_none();
            let is_written = self.execute(is_put, alarm.unwrap_or(put)).await.is_some() && is_put;
            if !is_written && stage.chance(150) {
                self.free(stage.chance(300)).await;
            }
        }
    }

    /// Sends the txn that comes before each of Kubernetes' compactions, whenever a member sees an alarm.
    async fn compact_like_kubernetes(&self) {
        let put = pb::PutRequest { key: "compact_rev_key".into(), value: "1".into(), ..Default::default() };
        let success = vec![pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }];
        let txn = Command::Txn(pb::TxnRequest { success, ..Default::default() });
        while self.is_stormy.get() {
            sleep(self.stage.millis(20, 200)).await;
            if self.seen.borrow().values().next_back().is_none_or(|(alarms, _)| alarms.is_empty()) {
                continue;
            }
            let by_hand = || (self.by_hand.borrow().clone(), self.report.borrow().by_hand);
            let before = by_hand();
            let Some(applied) = self.execute(true, txn.clone()).await else { continue };
            self.stage.trace(|| format!("the compactor's txn passed at {}", applied.position));
            if !before.0.is_empty() && before == by_hand() {
                self.violate("the compactor passed an alarm that was raised by hand".to_owned());
            }
        }
    }

    /// Deletes one key or all keys, and compacts. Returns whether it succeeded.
    async fn free(&self, deletes_all: bool) -> bool {
        let (key, range_end) =
            if deletes_all { ("k/".to_owned(), "k0") } else { (format!("k/{}", self.stage.index(KEYS)), "") };
        let delete = pb::DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv: false };
        let Some(Applied { answer: Answer::DeleteRange(deleted), .. }) =
            self.execute(true, Command::DeleteRange(delete)).await
        else {
            return false;
        };
        let revision = deleted.header.map_or(0, |header| header.revision);
        self.stage.trace(|| format!("compact at {revision}"));
        let compact = Command::Compact(pb::CompactionRequest { revision, physical: false });
        let is_compacted = async move |leader: Consensus| {
            drop(leader.execute(Proposal::internal(compact)).await);
            leader.event_log().state().compacted.0 >= revision
        };
        self.processes.ask_leader(&self.stage, is_compacted).await == Some(true)
    }

    /// Raises alarms by hand, and usually disarms them again.
    async fn operate(&self) {
        let stage = &self.stage;
        while self.is_stormy.get() {
            sleep(stage.millis(1000, 9000)).await;
            let member = stage.index(MEMBERS + 1) as u64 + 1;
            self.tried_by_hand.borrow_mut().insert(member);
            let began = Instant::now();
            if let Some(applied) = self.execute(true, alarm(AlarmAction::Activate, member)).await {
                stage.trace(|| format!("alarm of {member:x} raised by hand at {}", applied.position));
                // Don't require the alarm to remain if the member was clearing its own alarm at the same moment,
                // because the member couldn't have seen the manually raised one.
                if self.attempted.borrow().get(&member).is_none_or(|over| over.is_some_and(|over| over < began)) {
                    self.by_hand.borrow_mut().insert(member);
                }
                self.report.borrow_mut().by_hand += 1;
            }
            sleep(stage.millis(100, 2000)).await;
            if self.is_stormy.get() {
                self.by_hand.borrow_mut().remove(&member);
                if self.execute(true, alarm(AlarmAction::Deactivate, member)).await.is_some() {
                    self.tried_by_hand.borrow_mut().remove(&member);
                }
            }
        }
    }

    async fn end_alarm(&self, member: usize, consensus: &Consensus) {
        let barrier = async |leader: Consensus| leader.barrier().await.ok();
        let Some(confirmed) = self.processes.ask_leader(&self.stage, barrier).await.flatten() else { return };
        let Some(command) = consensus.end_of_alarm(confirmed).await else { return };
        let id = consensus.member_id().0;
        let bytes = consensus.status().disk_bytes;
        self.stage.trace(|| format!("member {member} clears its alarm with {bytes} bytes"));
        if self.by_hand.borrow().contains(&id) {
            self.violate(format!("member {member} cleared an alarm that was raised by hand"));
        }
        if bytes + self.quota_bytes / 10 > self.quota_bytes {
            self.violate(format!(
                "member {member} cleared its alarm with {bytes} of {} bytes in use",
                self.quota_bytes
            ));
        }
        if let Some(applied) = self.execute(false, command).await {
            self.stage.trace(|| format!("alarm of {id:x} cleared at {}", applied.position));
            self.report.borrow_mut().ended += 1;
        }
    }

    fn violate(&self, what: String) {
        self.report.borrow_mut().violation.get_or_insert(Violation { guarantee: Guarantee::Alarmed, what });
    }

    fn check_report(&self) -> Checked {
        self.report.borrow().violation.clone().map_or(Ok(()), Err)
    }

    fn compare_members(&self) -> Checked {
        let mut seen = self.seen.borrow_mut();
        for (index, member) in self.processes.members.borrow().iter().enumerate() {
            let Some(running) = &member.running else { continue };
            let Some((position, alarms)) = alarms_of(running) else { continue };
            let own = (alarms, running.consensus.status().disk_bytes);
            let first = seen.entry(position).or_insert_with(|| own.clone());
            check(*first == own, Guarantee::Identical, || {
                format!(
                    "at position {position}, the alarms and bytes are {own:?} on member {index}, but {first:?} on \
                     another"
                )
            })?;
        }
        Ok(())
    }

    fn judge_end(&self) -> Checked {
        let seen = self.seen.borrow();
        let (left, _) = seen.values().last().cloned().unwrap_or_default();
        let own: Vec<_> = left.difference(&self.tried_by_hand.borrow()).copied().collect();
        check(own.is_empty(), Guarantee::Alarmed, || format!("the store is empty, but the alarms of {own:x?} remain"))?;
        // An alarm is cleared once a tenth of the quota is free, and is only raised again when another write exceeds
        // the quota. So it can be raised at most twice each time the store fills up, the second time by a lagging
        // member.
        let is_full = |(_, bytes): &&(_, u64)| bytes + 2 * VALUE_BYTES_MAX as u64 >= self.quota_bytes;
        let fills =
            seen.values().zip(seen.values().skip(1)).filter(|(before, after)| !is_full(before) && is_full(after));
        let mut report = self.report.borrow_mut();
        report.filled = fills.count() as u64;
        let ended_max = 2 * MEMBERS as u64 * report.filled;
        check(report.ended <= ended_max, Guarantee::Alarmed, || format!("the alarms flap: {report:?}"))
    }
}
