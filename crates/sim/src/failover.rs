//! Worlds in which three members keep losing their leader, while other nodes route plain puts to it.
//!
//! Each write puts a key of its own, so a second run shows as version 2. First come single faults, during which no
//! write may fail. One of them breaks streams while the leader stays. In the storm that follows, faults overlap, requests
//! arrive seconds late, members keep few outcomes and refusals, and the cell may be restored. Then writes may fail, but
//! none may run twice, and a settled answer must equal the old leader's. `FailoverBug` lists the planted bugs.
//!
//! The writes pass through fanouts, which judge their routes (`fleet`). Before the storm, the cell loses its quorum,
//! and then one route is cut for a long time. In the storm, routes are cut at random.

mod fanout;
mod faults;
mod fleet;
mod links;
mod router;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{try_join_all, try_join3};
use tailwater_api::etcdserverpb::{self as pb, request_op::Request};
use tailwater_api::write::command::Command;
use tailwater_consensus::Consensus;
use tailwater_model::{History as _, HistoryPoint, KeyRange, MemberId};
use tailwater_plane::ProposeError;
use tailwater_plane::settling::RequestIds;
use tailwater_state::{Answer, Applied};
use tokio::time::sleep;

use crate::member::Running;
use crate::oracle::truth::Truth;
use crate::processes::{Hooks, MEMBERS, Processes};
use crate::stage::Stage;
use crate::violation::{Checked, Guarantee, check};
use crate::world::has_no_effect;
use crate::{Sink, Violation};

const CLIENTS: usize = 6;
/// No request is delayed for longer.
const DELAY_MS_MAX: u64 = 3000;

/// Bugs that can be planted in the settling of writes, and in the judging of routes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FailoverBug {
    /// A leader proposes a command whatever the term of its request ID.
    TermUnchecked,
    /// A leader calls a write "without effect" while it still has that write queued or uncommitted.
    SettledEarly,
    /// A leader takes a write that arrives after it has called that write "without effect".
    NotRefused,
    /// A leader that has forgotten outcomes claims to know them all.
    ClaimsComplete,
    /// A leader proposes commands without their IDs.
    DropsIds,
    /// A restored cell settles the writes of the history before it.
    RestoreUnnoticed,
    /// A write whose stream has broken counts as unsent.
    ResentAfterCut,
    /// A fanout judges its route as if the last leader that it heard of still led.
    LeaderAssumed,
    /// A fanout doubts its route only when a connection fails, and not when calls get no answers.
    SilenceIgnored,
}

impl FailoverBug {
    /// The bugs that make a write run twice.
    pub const OF_WRITES: &[Self] = &[
        Self::TermUnchecked,
        Self::SettledEarly,
        Self::NotRefused,
        Self::ClaimsComplete,
        Self::DropsIds,
        Self::RestoreUnnoticed,
        Self::ResentAfterCut,
    ];
    /// The bugs that make a fanout misjudge its route.
    pub const OF_ROUTES: &[Self] = &[Self::LeaderAssumed, Self::SilenceIgnored];
}

/// The result of a world that loses its leaders.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct FailoverReport {
    /// The first guarantee that was broken.
    pub violation: Option<Violation>,
    /// All writes.
    pub writes: u64,
    /// Writes that a leader has settled as applied.
    pub settled: u64,
    /// Writes that were sent again, after a leader had settled that they had no effect.
    pub sent_again: u64,
    /// Writes whose outcome stayed unknown.
    pub unknown: u64,
    /// Cuts between a fanout and the leader or its relay.
    pub cuts: u64,
    /// How often a fanout has found its route broken.
    pub broken_routes: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    SingleFaults,
    /// One fault at a time, but each lasts long enough to fail writes.
    Outages,
    Storm,
    End,
}

struct World {
    stage: Stage,
    processes: Processes,
    bug: Option<FailoverBug>,
    phase: Cell<Phase>,
    /// Whether each stream breaks if its answer is a little late.
    breaks_streams: Cell<bool>,
    ids: RequestIds,
    /// By the numbers of their IDs.
    attempts: RefCell<BTreeMap<u64, router::Attempt>>,
    fanouts: RefCell<Vec<fanout::Fanout>>,
    links: links::Links,
    truth: RefCell<Truth>,
    /// By key: the answer of the leader that applied the write, and what the client was told.
    applied: RefCell<BTreeMap<Bytes, Answer>>,
    told: RefCell<BTreeMap<Bytes, Result<Applied, ProposeError>>>,
    report: RefCell<FailoverReport>,
}

/// Runs a world to completion. `sink` receives the lines of a readable trace.
///
/// # Errors
/// Fails if the temporary directory or the runtime can't be created.
pub fn run_failover(seed: u64, bug: Option<FailoverBug>, sink: Option<Sink>) -> std::io::Result<FailoverReport> {
    Stage::run(seed, sink, async |stage| {
        let world = Rc::new(World {
            processes: Processes::new(&stage, 0),
            stage,
            bug,
            phase: Cell::new(Phase::SingleFaults),
            breaks_streams: Cell::new(false),
            ids: RequestIds::new(1),
            attempts: RefCell::default(),
            fanouts: RefCell::default(),
            links: links::Links::default(),
            truth: RefCell::default(),
            applied: RefCell::default(),
            told: RefCell::default(),
            report: RefCell::default(),
        });
        let playing = async {
            tokio::select! {
                biased;
                violation = world.processes.run(&world.stage, &*world) => Err(violation),
                checked = world.play() => checked,
            }
        };
        let checked = tokio::task::unconstrained(Box::pin(playing)).await;
        for member in 0..MEMBERS {
            world.processes.crash(&world.stage, member);
        }
        FailoverReport { violation: checked.err(), ..world.report.take() }
    })
}

impl Hooks for World {
    fn seconds(&self, _: usize) -> u64 {
        self.stage.unix_seconds()
    }

    fn on_ready(&self, _: usize, _: &Running) {}
}

impl World {
    async fn play(self: &Rc<Self>) -> Checked {
        self.steady_leader().await?;
        let faults = async {
            self.single_faults().await?;
            if self.has_fanouts() {
                self.phase.set(Phase::Outages);
                self.lose_quorum().await?;
                self.lasting_cut().await?;
            }
            self.phase.set(Phase::Storm);
            self.storm().await?;
            self.links.repair();
            self.phase.set(Phase::End);
            Ok(())
        };
        try_join3(faults, try_join_all((0..CLIENTS).map(|client| self.write(client))), self.run_fanouts()).await?;
        sleep(Duration::from_millis(DELAY_MS_MAX)).await;
        self.steady_leader().await?;
        self.observe()?;
        self.told.borrow().iter().try_for_each(|(key, told)| self.judge(key, told))
    }

    /// The bugs that are planted in the members are found sooner without fanouts.
    fn has_fanouts(&self) -> bool {
        self.bug.is_none_or(|bug| bug == FailoverBug::ResentAfterCut || FailoverBug::OF_ROUTES.contains(&bug))
    }

    async fn write(self: &Rc<Self>, client: usize) -> Checked {
        while self.phase.get() != Phase::End {
            self.report.borrow_mut().writes += 1;
            let key = Bytes::from(self.report.borrow().writes.to_string());
            let told = self.route(client, &key, self.any_command(key.clone())).await;
            check(told.is_ok() || self.phase.get() != Phase::SingleFaults, Guarantee::Live, || {
                format!("a single fault has failed write {key:?}: {told:?}")
            })?;
            self.told.borrow_mut().insert(key, told);
            sleep(self.stage.millis(0, 150)).await;
        }
        Ok(())
    }

    fn any_command(&self, key: Bytes) -> Command {
        // The outcome of a write that reads stays unknown anyway, which a planted bug must not profit from.
        let reads = self.bug.is_none() && self.in_storm(200);
        let put = pb::PutRequest { key: key.clone(), prev_kv: reads && self.stage.chance(500), ..Default::default() };
        let get = Request::RequestRange(pb::RangeRequest { key, ..Default::default() });
        let delete = Request::RequestDeleteRange(pb::DeleteRangeRequest { key: "none".into(), ..Default::default() });
        let success = match self.stage.index(4) {
            0 => vec![Request::RequestPut(put)],
            1 => vec![delete, Request::RequestPut(put)],
            2 if reads => vec![Request::RequestPut(put), get.clone()],
            _ => return Command::Put(put),
        };
        let branch = |all: Vec<_>| all.into_iter().map(|request| pb::RequestOp { request: Some(request) }).collect();
        Command::Txn(pb::TxnRequest { compare: Vec::new(), success: branch(success), failure: branch(vec![get]) })
    }

    fn in_storm(&self, per_mille: u32) -> bool {
        self.phase.get() == Phase::Storm && self.stage.chance(per_mille)
    }

    fn replica(&self, member: usize) -> Option<Consensus> {
        Some(self.processes.members.borrow()[member].running.as_ref()?.consensus.clone())
    }

    /// Records all that any member has applied.
    fn observe(&self) -> Checked {
        let mut truth = self.truth.borrow_mut();
        for (index, member) in self.processes.members.borrow().iter().enumerate() {
            let source = member.running.as_ref().and_then(|running| running.source.as_ref());
            let Some(source) = source.filter(|source| source.tail.end().revision > truth.revision()) else { continue };
            let from = HistoryPoint { revision: truth.revision().next(), sub: 0 };
            let read = source.read(&[KeyRange::all()], from, source.tail.end().revision, false, usize::MAX);
            for found in read.expect("nothing is compacted").events {
                truth.record(index, &[found.event])?;
            }
        }
        Ok(())
    }

    fn judge(&self, key: &Bytes, told: &Result<Applied, ProposeError>) -> Checked {
        let truth = self.truth.borrow();
        let stored = truth.live(key, truth.revision());
        let runs = stored.map_or(0, |event| event.envelope().version);
        let runs_max = i64::from(!told.as_ref().is_err_and(has_no_effect));
        check(runs <= runs_max, Guarantee::AtMostOnce, || format!("write {key:?} ran {runs} times: {told:?}"))?;
        let Ok(Applied { answer, .. }) = told else { return Ok(()) };
        let revision = match answer {
            Answer::Put(pb::PutResponse { header, .. }) | Answer::Txn(pb::TxnResponse { header, .. }) => {
                header.map_or(0, |header| header.revision)
            }
            _ => 0,
        };
        check(stored.is_some_and(|event| event.revision().0 == revision), Guarantee::Durable, || {
            format!("write {key:?} is not at revision {revision}")
        })?;
        let applied = self.applied.borrow();
        check(applied.get(key).is_none_or(|first| first == answer), Guarantee::Linearizable, || {
            format!("write {key:?} was settled with {answer:?}, but its leader had {:?}", applied[key])
        })
    }
}

fn id_of(member: usize) -> MemberId {
    MemberId(member as u64 + 1)
}

fn index_of(member: MemberId) -> usize {
    usize::try_from(member.0).expect("a small ID") - 1
}
