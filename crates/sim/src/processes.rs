//! A three-member cell whose threads all run at fixed intervals, and the tasks that run in the members' processes.

use std::cell::RefCell;
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use tailwater_consensus::{Chosen, Consensus};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use crate::member::{Clock, Member, Running, Waiting, listed};
use crate::network::{Outbox, Sent};
use crate::plan::Plan;
use crate::stage::Stage;
use crate::violation::{Guarantee, Violation};

pub(crate) const MEMBERS: usize = 3;
/// The interval between turns of the members' threads, and the number of turns per tick.
const TURN: Duration = Duration::from_millis(10);
const TURNS_OF_A_TICK: u64 = 10;

pub(crate) struct Processes {
    plan: Plan,
    pub(crate) members: RefCell<Vec<Member>>,
    outbox: Outbox,
    clock: Clock,
    /// For each member, when its downtime ends and when its partition ends.
    away: RefCell<[(Instant, Instant); MEMBERS]>,
    /// Each task, paired with the member whose process runs it.
    tasks: RefCell<Vec<(usize, Waiting<()>)>>,
}

/// World-specific behaviour for the members.
pub(crate) trait Hooks {
    /// Returns a member's wall-clock time, in seconds since 1970.
    fn seconds(&self, member: usize) -> u64;
    /// Called once in each process, when its history becomes available.
    fn on_ready(&self, member: usize, running: &Running);
    /// Called before a task of this member runs.
    fn on_poll(&self, _member: usize) {}
}

impl Processes {
    pub(crate) fn new(stage: &Stage, quota_bytes: u64) -> Self {
        // These worlds don't support state copies, so the raft log must never be trimmed.
        let plan = Plan {
            raft_log_bytes: 1 << 30,
            quota_bytes,
            has_distant_members: false,
            ..Plan::new(&mut stage.random.lock(), None)
        };
        let all: Vec<_> = (1..=MEMBERS as u64).map(listed).collect();
        let member = |index: usize| {
            let mut member = Member::new(index, &stage.root, all[index].clone(), false);
            member.begun = Some(member.founding(all.clone()).beginning());
            member
        };
        let members = (0..MEMBERS).map(member).collect();
        let away = [(stage.begun, stage.begun); MEMBERS];
        let members = RefCell::new(members);
        let away = RefCell::new(away);
        Self { plan, members, outbox: Outbox::default(), clock: Clock::new(), away, tasks: RefCell::default() }
    }

    /// Caps the cell's format level, as a member does that supports no higher one.
    pub(crate) fn announcing(self, format_level: u32) -> Self {
        Self { plan: Plan { format_level, ..self.plan }, ..self }
    }

    pub(crate) fn crash(&self, stage: &Stage, member: usize) {
        self.tasks.borrow_mut().retain(|(owner, _)| *owner != member);
        self.members.borrow_mut()[member].crash(Some(stage.random.lock().any()));
    }

    pub(crate) fn keep_down(&self, stage: &Stage, member: usize, time: Duration) {
        self.crash(stage, member);
        self.away.borrow_mut()[member].0 = Instant::now() + time;
    }

    pub(crate) fn cut(&self, member: usize, time: Duration) {
        self.away.borrow_mut()[member].1 = Instant::now() + time;
    }

    pub(crate) fn is_cut(&self, member: usize) -> bool {
        Instant::now() < self.away.borrow()[member].1
    }

    /// Runs a task in a member's process, until the process crashes.
    pub(crate) fn spawn(&self, member: usize, task: impl Future<Output = ()> + 'static) {
        self.tasks.borrow_mut().push((member, Box::pin(task)));
    }

    /// Runs `work` in the process of a member that believes it is the leader. Returns `None` if there is no such
    /// member, or it crashes.
    pub(crate) async fn ask_leader<T: 'static>(
        &self,
        stage: &Stage,
        work: impl AsyncFnOnce(Consensus) -> T + 'static,
    ) -> Option<T> {
        let leads = |(index, member): (usize, &Member)| {
            let consensus = &member.running.as_ref()?.consensus;
            (consensus.status().leader == member.id).then(|| (index, consensus.clone()))
        };
        let mut leaders: Vec<_> = self.members.borrow().iter().enumerate().filter_map(leads).collect();
        let (index, consensus) = (!leaders.is_empty()).then(|| leaders.swap_remove(stage.index(leaders.len())))?;
        drop(leaders);
        let (reply, answer) = oneshot::channel();
        self.spawn(index, async move { drop(reply.send(work(consensus).await)) });
        answer.await.ok()
    }

    /// Runs the members and their tasks until one of them fails.
    pub(crate) async fn run(&self, stage: &Stage, hooks: &impl Hooks) -> Violation {
        let tasks = poll_fn(|context| {
            let mut tasks = self.tasks.take();
            tasks.retain_mut(|(member, task)| {
                hooks.on_poll(*member);
                task.as_mut().poll(context).is_pending()
            });
            // Tasks that were added in the meantime are polled after the next turn.
            tasks.append(&mut self.tasks.borrow_mut());
            self.tasks.replace(tasks);
            Poll::Pending
        });
        let turns = async {
            let mut turns = 0_u64;
            loop {
                sleep(TURN).await;
                turns += 1;
                if let Err(what) = self.turn(stage, hooks, turns.is_multiple_of(TURNS_OF_A_TICK)) {
                    return Violation { guarantee: Guarantee::Sound, what };
                }
            }
        };
        tokio::select! {
            biased;
            violation = turns => violation,
            violation = tasks => violation,
        }
    }

    fn turn(&self, stage: &Stage, hooks: &impl Hooks, is_tick: bool) -> Result<(), String> {
        let Self { plan, members, outbox, clock, away, .. } = self;
        let mut members = members.borrow_mut();
        let away = *away.borrow();
        let now = Instant::now();
        clock.set(u64::try_from(stage.begun.elapsed().as_millis()).expect("a short time") * 1000);
        for Sent { from, to, message } in std::mem::take(&mut *outbox.lock()) {
            let to = usize::try_from(to.0).expect("a small ID") - 1;
            if let Some(running) = members[to].running.as_ref().filter(|_| away[from].1 <= now && away[to].1 <= now) {
                running.consensus.receive(&message);
            }
        }
        for (index, member) in members.iter_mut().enumerate().filter(|(index, _)| away[*index].0 <= now) {
            let seconds = hooks.seconds(index);
            if member.running.is_none() {
                let any = || stage.random.lock().any();
                let chosen = Chosen { salt: any(), proposer_id: any(), history_id: any(), seed: any() };
                let started = member.start(index, plan, (chosen, seconds), outbox);
                started.map_err(|error| format!("member {index} can't start: {error}"))?;
            }
            let running = member.running.as_mut().expect("it was just started");
            step(running, seconds, is_tick).map_err(|reason| format!("member {index} stopped: {reason}"))?;
            if running.look_for_source(plan, member.id, clock) {
                hooks.on_ready(index, running);
            }
        }
        Ok(())
    }
}

fn step(running: &mut Running, seconds: u64, is_tick: bool) -> Result<(), String> {
    let parts = &mut running.parts;
    parts.set_now(seconds);
    parts.step_replica(is_tick)?;
    while parts.step_log()? {
        parts.step_replica(false)?;
    }
    while parts.step_apply()? {}
    if let Some((_, fanout)) = &mut running.fanout {
        fanout.step_tail(Duration::ZERO);
    }
    if is_tick { parts.step_upkeep() } else { Ok(()) }
}
