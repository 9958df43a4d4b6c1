//! The members, and the writers and requests that run in their processes.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use async_trait::async_trait;
use tailwater_api::archive::{NotesRequest, NotesResponse};
use tailwater_archive::{Feed, Writer, WriterConfig};
use tailwater_consensus::plane::{Plane as _, Request};
use tailwater_consensus::{Chosen, Consensus};
use tailwater_model::Source;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::World;
use crate::member::{Clock, Member, Running, Waiting, listed};
use crate::network::{Outbox, Sent};
use crate::plan::Plan;
use crate::stage::Stage;
use crate::violation::{Guarantee, Violation};

pub(super) const MEMBERS: usize = 3;
/// Time between two turns of the members' threads, and the number of turns in a tick.
const TURN: Duration = Duration::from_millis(10);
const TURNS_OF_A_TICK: u64 = 10;
/// The world's start time, in Unix milliseconds.
const BEGAN_MS: u64 = 1_790_000_000_000;

pub(super) struct Processes {
    plan: Plan,
    members: RefCell<Vec<Member>>,
    outbox: Outbox,
    clock: Clock,
    /// For each member, until when it is down and until when it is cut off.
    away: RefCell<[(Instant, Instant); MEMBERS]>,
    /// Each task, with the member in whose process it runs.
    tasks: RefCell<Vec<(usize, Waiting<()>)>>,
    /// How far each member's time of day is ahead, in milliseconds.
    pub(super) clock_errors: [Cell<i64>; MEMBERS],
    /// What each member's writer shows to the operator.
    pub(super) problems: RefCell<[Option<String>; MEMBERS]>,
}

impl Processes {
    pub(super) fn new(stage: &Stage) -> Self {
        // These worlds copy no state, so the raft log must stay whole.
        let plan = Plan { raft_log_bytes: 1 << 30, ..Plan::new(&mut stage.random.lock(), None) };
        let all: Vec<_> = (1..=MEMBERS as u64).map(listed).collect();
        let member = |index: usize| {
            let mut member = Member::new(index, &stage.root, all[index].clone(), false);
            member.begun = Some(member.founding(all.clone()).beginning());
            member
        };
        let (members, away) = ((0..MEMBERS).map(member).collect(), [(stage.begun, stage.begun); MEMBERS]);
        let (members, away) = (RefCell::new(members), RefCell::new(away));
        Self {
            plan,
            members,
            outbox: Outbox::default(),
            clock: Clock::new(),
            away,
            tasks: RefCell::default(),
            clock_errors: Default::default(),
            problems: RefCell::default(),
        }
    }

    pub(super) fn keep_down(&self, world: &World, member: usize, time: Duration) {
        world.crash(member);
        self.away.borrow_mut()[member].0 = Instant::now() + time;
    }

    pub(super) fn cut(&self, member: usize, time: Duration) {
        self.away.borrow_mut()[member].1 = Instant::now() + time;
    }
}

/// Runs the members and their tasks until one of them fails.
pub(super) async fn run(world: &Rc<World>) -> Violation {
    let tasks = poll_fn(|context| {
        let mut tasks = world.processes.tasks.take();
        tasks.retain_mut(|(member, task)| {
            world.store.set_caller(*member);
            task.as_mut().poll(context).is_pending()
        });
        // A task that was added meanwhile is polled after the next turn.
        tasks.append(&mut world.processes.tasks.borrow_mut());
        world.processes.tasks.replace(tasks);
        Poll::Pending
    });
    let turns = async {
        let mut turns = 0_u64;
        loop {
            sleep(TURN).await;
            turns += 1;
            if let Err(what) = world.turn(turns.is_multiple_of(TURNS_OF_A_TICK)) {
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

impl World {
    pub(super) fn crash(&self, member: usize) {
        self.processes.tasks.borrow_mut().retain(|(owner, _)| *owner != member);
        self.processes.members.borrow_mut()[member].crash(Some(self.random.lock().any()));
    }

    fn now_ms(&self) -> u64 {
        BEGAN_MS + u64::try_from(self.begun.elapsed().as_millis()).expect("a short time")
    }

    fn clock_ms(&self, member: usize) -> u64 {
        self.now_ms().saturating_add_signed(self.processes.clock_errors[member].get())
    }

    /// Runs `work` in the process of a member that believes it leads. Returns `None` if there is none, or it crashes.
    pub(super) async fn ask_leader<T: 'static>(&self, work: impl AsyncFnOnce(Consensus) -> T + 'static) -> Option<T> {
        let leads = |(index, member): (usize, &Member)| {
            let consensus = &member.running.as_ref()?.consensus;
            (consensus.status().leader == member.id).then(|| (index, consensus.clone()))
        };
        let mut leaders: Vec<_> = self.processes.members.borrow().iter().enumerate().filter_map(leads).collect();
        let (index, consensus) = (!leaders.is_empty()).then(|| leaders.swap_remove(self.index(leaders.len())))?;
        drop(leaders);
        let (reply, answer) = oneshot::channel();
        let task = async move { drop(reply.send(work(consensus).await)) };
        self.processes.tasks.borrow_mut().push((index, Box::pin(task)));
        answer.await.ok()
    }

    fn turn(self: &Rc<Self>, is_tick: bool) -> Result<(), String> {
        let Processes { plan, members, outbox, clock, away, .. } = &self.processes;
        let (mut members, away, now) = (members.borrow_mut(), *away.borrow(), Instant::now());
        clock.set((self.now_ms() - BEGAN_MS) * 1000);
        for Sent { from, to, message } in std::mem::take(&mut *outbox.lock()) {
            let to = usize::try_from(to.0).expect("a small ID") - 1;
            if let Some(running) = members[to].running.as_ref().filter(|_| away[from].1 <= now && away[to].1 <= now) {
                running.consensus.receive(&message);
            }
        }
        for (index, member) in members.iter_mut().enumerate().filter(|(index, _)| away[*index].0 <= now) {
            let seconds = self.clock_ms(index) / 1000;
            if member.running.is_none() {
                let any = || self.random.lock().any();
                let chosen = Chosen { salt: any(), proposer_id: any(), history_id: any(), seed: any() };
                let started = member.start(index, plan, (chosen, seconds), outbox);
                started.map_err(|error| format!("member {index} can't start: {error}"))?;
            }
            let running = member.running.as_mut().expect("it was just started");
            step(running, seconds, is_tick).map_err(|reason| format!("member {index} stopped: {reason}"))?;
            if running.look_for_source(plan, member.id, clock) {
                self.start_writer(index, running);
            }
        }
        Ok(())
    }

    /// Starts a writer that reads either the member's event log or its fanout.
    fn start_writer(self: &Rc<Self>, member: usize, running: &Running) {
        let (Some(log), Some((fanout, _))) = (&running.source, &running.fanout) else { return };
        let is_member = self.chance(500);
        let source = if is_member { Arc::new(log.clone()) } else { fanout.source() };
        let config = WriterConfig { id: self.random.lock().any(), is_member, ..self.writer };
        let writer =
            Writer::new(self.archive.clone(), Box::new(Node { world: Rc::downgrade(self), member, source }), config);
        self.processes.tasks.borrow_mut().push((member, Box::pin(async { match Box::pin(writer.run()).await {} })));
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

struct Node {
    world: Weak<World>,
    member: usize,
    source: Arc<dyn Source>,
}

impl Node {
    fn world(&self) -> Rc<World> {
        self.world.upgrade().expect("the world outlives its tasks")
    }
}

#[async_trait(?Send)]
impl Feed for Node {
    async fn notes(&self, request: NotesRequest) -> Result<NotesResponse, String> {
        let answer =
            self.world().ask_leader(async |leader| leader.ask_leader(Request::Journal(request.into())).await).await;
        answer
            .ok_or("no leader answers")?
            .and_then(Box::<NotesResponse>::try_from)
            .map(|it| *it)
            .map_err(|error| error.to_string())
    }

    fn source(&self) -> Option<Arc<dyn Source>> {
        Some(self.source.clone())
    }

    async fn run(&self, call: Box<dyn FnOnce() + Send>) {
        // Writes go on between two reads.
        sleep(self.world().millis(0, 30)).await;
        call();
    }

    async fn stop_writes(&self) -> Result<(), String> {
        Err("no other cluster exists in this world".into())
    }

    fn now_ms(&self) -> u64 {
        self.world().clock_ms(self.member)
    }

    fn show_problem(&self, problem: Option<String>) {
        self.world().trace(|| format!("member {} shows {problem:?}", self.member));
        self.world().processes.problems.borrow_mut()[self.member] = problem;
    }
}
