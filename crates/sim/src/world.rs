//! The world: virtual time, the event queue and event dispatch.
//!
//! # Faults
//!
//! * Messages are lost, repeated and reordered.
//! * Links break, lose only large messages, work in one direction, or are very slow.
//! * Nodes pause, crash and lose power, and their clocks drift.
//! * Disks slow down, hang, fail, or are emptied, rolled back or swapped.
//! * The membership changes. Emptied members heal while old disks return and duplicates claim their places.
//! * Members hear that another one's streams have ended, after a crash and falsely at random.
//! * Up to four fanouts and relays move between sources. The simulator chooses those sources itself.
//!
//! # Checks
//!
//! `Guarantee` lists the checks, and `Bug` lists the planted bugs that they must find. The submodules describe their
//! own scenarios, such as slow disks in `sick`. No node may stay ready while it is stuck, or understate its age.
//!
//! After a restart of all members, each fanout must name the true leader (`BUG=LeaderToldOnce`). On some links only the
//! source repairs what a fanout believes, and on some only the fanout.
//!
//! Some watchers poll for progress, and are away during compactions. Their follow-ups must be exact, and a watch that
//! resumes must have missed nothing (`BUG=FollowUpAhead`, `BUG=DeletesForgotten`). The same watchers try each key from
//! just before its last event, which no fanout may skip.
//!
//! Fanouts pack their windows, which are tiny in two of three worlds. Watchers check each previous value
//! (`BUG=WrongPrevious`).
//!
//! Reads go through followers. `questions` checks each confirmed position, and has four planted bugs.
//!
//! One fanout starts again and again, and must have the true keys after each transfer (`BUG=ResumesByKey`). Its link
//! breaks often, and the next source may have merged more or less, or be a relay. No transfer pauses merging here.

mod admin;
mod bad_links;
mod calls;
mod clients;
mod compare;
mod copy;
mod faults;
mod first_start;
mod freshness;
mod heal;
mod nodes;
mod questions;
mod quiet;
pub(crate) mod quotas;
mod reads;
mod replace;
mod restart;
mod routes;
mod setback;
mod settle;
mod sick;
mod start;
mod turns;
mod undo;
mod watchers;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::time::Duration;

use bytes::Bytes;
use tailwater_model::{MemberId, Position};

use crate::link::Parcel;
use crate::member::{At, Clock, Member, Thread, listed};
use crate::network::{Network, Outbox, Sent, hands_over, without_commit};
use crate::node::{Node, Place};
use crate::operation::{Ask, Reply};
use crate::oracle::Oracle;
use crate::plan::{Bug, Plan, WorldConfig};
use crate::random::Random;
use crate::trace::{Sink, Trace};
use crate::violation::{Checked, Guarantee, Violation, broken};

use admin::Admin;
use bad_links::BadLinks;
use clients::Client;
pub(crate) use clients::has_no_effect;
pub(crate) use copy::Copy;
use faults::Lift;
pub(crate) use first_start::Asking;
use freshness::Vitals;
use heal::{Heal, Healing};
use setback::Setback;
use sick::Sick;
use undo::Undo;
use watchers::Watcher;

/// The world's start time, in seconds since 1970.
const BEGAN: u64 = 1_790_000_000;

/// An event scheduled at a virtual time.
enum Event {
    Tick(At),
    Turn(At, Thread),
    /// A raft message arrives. `from` is the sender's index and its ID when it sent the message; `to` is the connected
    /// process.
    Deliver {
        from: (usize, MemberId),
        to: At,
        message: Bytes,
    },
    /// A member sees another one's streams end.
    Disconnected(At, MemberId),
    /// A member learns from a refused connection that it was removed.
    Refused(At),
    /// A request reaches the presumed leader.
    Request {
        gateway: At,
        to: usize,
        operation: u64,
        ask: Box<Ask>,
    },
    /// A response reaches the gateway.
    Response {
        gateway: At,
        operation: u64,
        reply: Box<Reply>,
    },
    /// A router looks at the write with this operation ID.
    Route(u64),
    /// A fanout's read reaches the follower that confirms it.
    Confirm(At, u64),
    /// Some follower gets a read that only the oracle waits for.
    Probe,
    /// A client's think time ends.
    Client(usize),
    /// A client's operation times out.
    GiveUp {
        client: usize,
        operation: u64,
    },
    Watcher(usize),
    /// A watch client takes a random action.
    Whim(usize),
    Fault,
    Lift(Lift),
    /// Ends the bad-links scenario.
    EndFaults,
    /// All members lose power, and start again.
    RestartAll,
    /// Advances the scenario that rolls back a member's disk.
    Setback,
    Start(usize),
    /// A process with an empty directory, started at `since`, queries its peers.
    Ask {
        member: usize,
        since: u64,
    },
    /// A member asks another member whether their log histories match.
    Compare {
        from: usize,
        to: usize,
    },
    /// A member whose log history has diverged tries to rejoin the cell.
    Return(usize),
    /// A member is paused.
    Pause(usize),
    /// The operator takes the next step in replacing a member.
    Replace(usize),
    Heal(Heal),
    /// A member publishes its client URLs.
    Publish(At),
    StartNode(usize),
    /// Periodic maintenance of a standalone fanout.
    KeepNode {
        node: usize,
        run: u64,
    },
    NodeTurn {
        node: usize,
        run: u64,
        thread: Thread,
    },
    /// Polls a standalone fanout's source for new frames.
    FeedNode {
        node: usize,
        run: u64,
    },
    /// Frames reach a standalone fanout.
    NodeFed {
        node: usize,
        run: u64,
        epoch: u64,
        parcel: Parcel,
    },
    /// A member copies the next chunk of another member's state.
    Copy(At),
    /// The administrator takes the next step.
    Admin,
    /// Checks whether the world has settled.
    Settle,
}

struct Scheduled {
    at: u64,
    seq: u64,
    event: Event,
}

impl PartialEq for Scheduled {
    fn eq(&self, other: &Self) -> bool {
        self.seq == other.seq
    }
}

impl Eq for Scheduled {}

impl PartialOrd for Scheduled {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Scheduled {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.seq).cmp(&(other.at, other.seq))
    }
}

/// The result of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Hash of the trace. Identical runs have the same hash.
    pub trace: u64,
    /// Number of simulation steps.
    pub steps: u64,
    /// Number of client operations started.
    pub operations: u64,
    /// Number of client operations answered.
    pub answered: u64,
    /// Number of members at the end, including removed ones.
    pub members: usize,
    /// Number of crashes.
    pub crashes: u64,
    /// Number of injected faults of all kinds.
    pub faults: u64,
    /// Number of revisions created.
    pub revisions: u64,
    /// Number of events that watchers received.
    pub events: u64,
    /// Number of unsolicited progress notifications that polling watchers received.
    pub follow_ups: u64,
    /// Followers' questions that a leader has answered.
    pub questions: u64,
    /// Number of watches that resumed from a compacted revision.
    pub resumed: u64,
    /// Number of transfers that resumed after their link broke.
    pub resumed_transfers: u64,
    /// Number of leases that expired with keys attached.
    pub expired: u64,
    /// Number of times a single member's disk was rolled back.
    pub setbacks: u64,
    /// Number of disks wiped.
    pub emptied: u64,
    /// Number of members that were healed without an operator.
    pub healed: u64,
    /// Number of state copies installed.
    pub copies: u64,
    /// Number of membership changes.
    pub changes: u64,
    /// Number of times the cell shrank to one voter.
    pub shrunk: u64,
    /// Number of times a process detected that it was stuck.
    pub stuck: u64,
    /// Elapsed virtual time, in milliseconds.
    pub virtual_ms: u64,
    /// The guarantee that did not hold, if any.
    pub violation: Option<Violation>,
}

/// A cluster, its clients, its network and its disks.
pub(crate) struct World {
    config: WorldConfig,
    plan: Plan,
    random: Random,
    now: u64,
    queue: BinaryHeap<Reverse<Scheduled>>,
    seq: u64,
    network: Network,
    outbox: Outbox,
    /// Open raft connections, keyed by sender and receiver. The value holds the run numbers of the two processes that
    /// compared their log histories.
    connected: BTreeMap<(usize, usize), (u64, u64)>,
    /// Pairs of members whose comparison is already scheduled.
    comparing: BTreeSet<(usize, usize)>,
    members: Vec<Member>,
    /// The standalone fanouts.
    nodes: Vec<Node>,
    clients: Vec<Client>,
    routes: routes::Routes,
    questions: questions::Questions,
    watchers: Vec<Watcher>,
    admin: Admin,
    oracle: Oracle,
    trace: Trace,
    clock: Clock,
    /// Used only to provide the clock for tokio timers. No tasks run on it.
    runtime: tokio::runtime::Runtime,
    /// The time on tokio's clock, in microseconds.
    advanced: u64,
    operations: u64,
    /// Number of reads on standalone fanouts. Not included in `operations`.
    node_operations: u64,
    answered: u64,
    resumed_transfers: u64,
    crashes: u64,
    faults: u64,
    copies: u64,
    /// The settling deadline, set once the faults have ended. Missing it is a violation.
    settle_by: Option<u64>,
    setback: Setback,
    setbacks: u64,
    emptied: u64,
    healing: Healing,
    sick: Sick,
    bad_links: BadLinks,
    /// Until when the members' fanouts are slow. `None` before the scenario that restarts all members.
    busy_until: Option<u64>,
    vitals: BTreeMap<Place, Vitals>,
    /// When each commit index was first seen.
    commits: Vec<(u64, Position)>,
    stuck: u64,
    undo: Undo,
    /// Whether the world was already settled at the previous check.
    rested: bool,
    done: bool,
    /// The parent of all data directories. Deleted on drop.
    root: tempfile::TempDir,
}

impl World {
    pub(crate) fn new(config: WorldConfig, sink: Option<Sink>) -> std::io::Result<Self> {
        let mut random = Random::new(config.seed);
        let mut plan = Plan::new(&mut random, config.bug);
        if config.bug == Some(Bug::NotCompared) {
            // Trim the log often, because a trimmed log can't reveal where two log histories diverge.
            plan.raft_log_bytes = 1 << 10;
        }
        if config.bug == Some(Bug::CommitForgotten) {
            // Avoid flushes, because a flushed state also reveals which entries are committed.
            plan.raft_log_bytes = 1 << 30;
        }
        if config.bug == Some(Bug::StateBeforeNumbers) {
            // Make state copies frequent and slow.
            plan.raft_log_bytes = 1 << 10;
            plan.copy_bytes = 1 << 9;
        }
        let network = Network::new(plan.members, plan.termless, &mut random);
        let root = directory()?;
        let members =
            (0..plan.members).map(|index| Member::new(index, root.path(), listed(index as u64 + 1), false)).collect();
        let clients = (0..plan.clients).map(Client::new).collect();
        let nodes = (0..plan.nodes).map(|_| Node::new(&plan, &mut random)).collect();
        let mut watchers: Vec<_> = (0..plan.watchers).map(|_| Watcher::new(&plan, &mut random)).collect();
        watchers.extend((0..plan.pollers).map(|_| Watcher::polling(&plan, &mut random)));
        let mut world = Self {
            config,
            random,
            now: 0,
            queue: BinaryHeap::new(),
            seq: 0,
            network,
            outbox: Outbox::default(),
            connected: BTreeMap::new(),
            comparing: BTreeSet::new(),
            members,
            nodes,
            clients,
            routes: routes::Routes::default(),
            questions: questions::Questions::default(),
            watchers,
            admin: Admin::new(plan.members),
            oracle: Oracle::default(),
            trace: Trace::new(sink),
            clock: Clock::new(),
            runtime: tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build()?,
            advanced: 0,
            operations: 0,
            node_operations: 0,
            answered: 0,
            resumed_transfers: 0,
            crashes: 0,
            faults: 0,
            copies: 0,
            settle_by: None,
            setback: Setback::default(),
            setbacks: 0,
            emptied: 0,
            healing: Healing::default(),
            sick: Sick::default(),
            bad_links: BadLinks::default(),
            busy_until: None,
            vitals: BTreeMap::new(),
            commits: Vec::new(),
            stuck: 0,
            undo: Undo::default(),
            rested: false,
            done: false,
            plan,
            root,
        };
        world.populate();
        Ok(world)
    }

    fn populate(&mut self) {
        for member in 0..self.members.len() {
            self.schedule(0, Event::Start(member));
        }
        for node in 0..self.nodes.len() {
            self.schedule(1_000_000, Event::StartNode(node));
        }
        for client in 0..self.clients.len() {
            self.schedule(2_000_000, Event::Client(client));
        }
        for watcher in 0..self.watchers.len() {
            self.schedule(2_500_000, Event::Whim(watcher));
        }
        if self.plan.fault_gap.is_some() {
            self.schedule(2_000_000, Event::Fault);
        }
        if self.plan.probe_gap.is_some() {
            self.schedule(2_000_000, Event::Probe);
        }
        if self.plan.admin_gap.is_some() {
            self.schedule(3_000_000, Event::Admin);
        }
        let plan = &self.plan;
        self.trace.say(0, || format!("{plan:?}"));
    }

    /// Runs the world to completion.
    pub(crate) fn run(mut self) -> Report {
        let mut violation = None;
        while !self.done {
            if let Err(found) = self.step() {
                self.trace.say(self.now, || format!("VIOLATION {found}"));
                violation = Some(found);
                break;
            }
        }
        Report {
            trace: self.trace.hash(),
            steps: self.trace.steps(),
            operations: self.operations,
            answered: self.answered,
            members: self.members.len(),
            crashes: self.crashes,
            faults: self.faults,
            revisions: u64::try_from(self.oracle.truth.revision().0 - 1).unwrap_or(0),
            events: self.watchers.iter().map(Watcher::received).sum(),
            follow_ups: self.watchers.iter().map(|watcher| watcher.follow_ups).sum(),
            questions: self.questions.answered,
            resumed: self.watchers.iter().map(|watcher| watcher.resumed).sum(),
            resumed_transfers: self.resumed_transfers,
            expired: self.oracle.leases.expired(),
            setbacks: self.setbacks,
            emptied: self.emptied,
            healed: self.healing.healed,
            copies: self.copies,
            changes: self.admin.changes(),
            shrunk: self.admin.shrunk(),
            stuck: self.stuck,
            virtual_ms: self.now / 1000,
            violation,
        }
    }

    fn step(&mut self) -> Checked {
        let Some(Reverse(Scheduled { at, event, .. })) = self.queue.pop() else {
            return broken(Guarantee::Live, "the event queue is empty");
        };
        self.now = at;
        self.clock.set(at);
        self.happen(event)?;
        self.collect()
    }

    fn happen(&mut self, event: Event) -> Checked {
        match event {
            Event::Tick(at) => self.tick(at),
            Event::Turn(at, thread) => self.turn(at, thread),
            Event::Deliver { from, to, message } => self.deliver(from, to, &message),
            Event::Refused(at) => {
                self.refused(at);
                Ok(())
            }
            Event::Request { gateway, to, operation, ask } => {
                self.request(gateway, to, operation, *ask);
                Ok(())
            }
            Event::Response { gateway, operation, reply } => self.response(gateway, operation, *reply),
            Event::Route(operation) => self.look_at_route(operation),
            Event::Confirm(at, operation) => self.confirm_read(at, Some(operation)),
            Event::Probe => self.probe(),
            Event::Client(client) => self.client(client),
            Event::GiveUp { client, operation } => self.give_up(client, operation),
            Event::Watcher(watcher) => self.poll_watcher(watcher),
            Event::Whim(watcher) => self.whim(watcher),
            Event::Disconnected(at, other) => {
                self.report_disconnected(at, other);
                Ok(())
            }
            Event::Fault => {
                self.fault();
                Ok(())
            }
            Event::Lift(lift) => {
                self.lift(&lift);
                Ok(())
            }
            Event::EndFaults => {
                self.end_faults();
                Ok(())
            }
            Event::RestartAll => {
                self.restart_all();
                Ok(())
            }
            Event::Setback => self.go_on_with_setback(),
            Event::Start(member) => self.start(member),
            Event::Ask { member, since } => self.ask(member, since),
            Event::Compare { from, to } => {
                self.compare_log_histories(from, to);
                Ok(())
            }
            Event::Return(member) => self.return_stray(member),
            Event::Pause(member) => {
                self.pause(member);
                Ok(())
            }
            Event::Replace(member) => self.replace(member),
            Event::Heal(step) => self.heal(step),
            Event::Publish(at) => self.publish(at),
            Event::StartNode(node) => {
                self.start_node(node);
                Ok(())
            }
            Event::KeepNode { node, run } => self.keep_node(node, run),
            Event::NodeTurn { node, run, thread } => self.turn_node(node, run, thread),
            Event::FeedNode { node, run } => {
                self.feed_node(node, run);
                Ok(())
            }
            Event::NodeFed { node, run, epoch, parcel } => {
                self.node_fed(node, run, epoch, parcel);
                Ok(())
            }
            Event::Copy(at) => self.copy(at),
            Event::Admin => self.administer(),
            Event::Settle => self.settle(),
        }
    }

    /// Schedules an event `delay` microseconds from now.
    fn schedule(&mut self, delay: u64, event: Event) {
        self.seq += 1;
        self.queue.push(Reverse(Scheduled { at: self.now + delay, seq: self.seq, event }));
    }

    fn between(&mut self, low: u64, high: u64) -> u64 {
        self.random.between(low, high)
    }

    /// Drains the outbox and routes its messages through the network.
    fn collect(&mut self) -> Checked {
        let sent = std::mem::take(&mut *self.outbox.lock());
        for Sent { from, to, message } in sent {
            let sender = self.members[from].id;
            let Some(to) = self.index_of(to) else { continue };
            if !self.is_connected(from, to) {
                let delay = self.between(100, 10_000);
                self.compare_soon(from, to, delay);
                continue;
            }
            let Some(message) = self.network.sent(message, &mut self.random) else {
                let what = format!("member {from} sent entries without the previous entry's term");
                return broken(Guarantee::Sound, what);
            };
            if self.config.bug == Some(Bug::SlowLeader) && hands_over(&message) {
                continue;
            }
            let is_untold = self.config.bug == Some(Bug::LossUntold) && self.members[to].lacks.is_some();
            let message = if is_untold { without_commit(message) } else { message };
            self.trace.bytes(&message);
            let at = At { member: to, run: self.members[to].run };
            let Some(slowness) = self.carry_raft_message(from, to, message.len()) else { continue };
            for delay in self.network.route(from, to, &mut self.random) {
                self.schedule(
                    delay + slowness,
                    Event::Deliver { from: (from, sender), to: at, message: message.clone() },
                );
            }
            if self.network.is_cut(from, to) && self.random.chance(100) {
                let to = self.members[to].id;
                if let Some(running) = &self.members[from].running {
                    running.consensus.report_unreachable(to);
                }
            }
        }
        Ok(())
    }

    /// Advances tokio's clock to the virtual time.
    fn advance(&mut self) {
        let passed = self.now - self.advanced;
        if passed > 0 {
            self.advanced = self.now;
            self.runtime.block_on(tokio::time::advance(Duration::from_micros(passed)));
        }
    }

    /// Whether the world has yet to settle for the first time. Random faults are only injected until then.
    fn is_first_stage(&self) -> bool {
        matches!(self.sick, Sick::Ahead) && !self.undo.has_begun() && !self.healing.has_had_outage
    }

    fn is_running(&self, at: At) -> bool {
        self.members[at.member].run == at.run && self.members[at.member].running.is_some()
    }
}

/// Creates a temporary directory, in memory if possible.
fn directory() -> std::io::Result<tempfile::TempDir> {
    let memory = std::path::Path::new("/dev/shm");
    let builder = || {
        let mut builder = tempfile::Builder::new();
        builder.prefix("tailwater-sim-");
        builder
    };
    if memory.is_dir()
        && let Ok(dir) = builder().tempdir_in(memory)
    {
        return Ok(dir);
    }
    builder().tempdir()
}
