//! Runs complete members on a single thread. The test steps each member, and messages are passed in memory.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::ControlFlow;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};
use rand::RngExt;
use rand::rngs::StdRng;
use tailwater_eventlog::{CopyStep, EventLog, LogState, Staged};
use tailwater_model::{Position, Tail};
use tailwater_plane::Proposal;
use tailwater_raft_log::{Disk, SimDisk, SyncMode};
use tailwater_state::machine::FORMAT_LEVEL;
use tailwater_testkit::PATIENCE;

use super::*;
use crate::{Chosen, Parts, PeerTransport, SourceReady, assemble};

/// Messages that were sent but not delivered yet.
type Mail = Arc<Mutex<VecDeque<(u64, u64, Bytes)>>>;

/// The format level supported by each member that runs an earlier release.
type Levels = Arc<Mutex<BTreeMap<u64, u32>>>;

struct Wire {
    from: u64,
    mail: Mail,
    members: Arc<Mutex<Vec<Member>>>,
    /// Members that have sent a message, which makes their address known.
    diverged_peers: Arc<Mutex<BTreeSet<u64>>>,
    leader: Option<u64>,
    levels: Levels,
}

impl PeerTransport for Wire {
    fn send(&self, to: MemberId, message: Bytes) {
        let mut read = Message::default();
        read.merge_from_bytes(&message).unwrap();
        let is_append = read.msg_type() == MessageType::MsgAppend;
        assert!(!is_append || read.index == 0 || read.log_term > 0, "the entry before was trimmed: {read:?}");
        let is_member = self.members.lock().iter().any(|member| member.id == to);
        if is_member || self.diverged_peers.lock().contains(&to.0) {
            self.mail.lock().push_back((self.from, to.0, message));
        }
    }

    fn set_members(&self, members: &[Member]) {
        *self.members.lock() = members.to_vec();
    }

    fn format_level(&self, of: MemberId) -> u32 {
        self.levels.lock().get(&of.0).copied().unwrap_or(FORMAT_LEVEL)
    }

    fn find_led(&self, members: &[Member]) -> Option<(Member, MemberId)> {
        self.leader.and_then(|leader| Some((members.first()?.clone(), MemberId(leader))))
    }
}

/// A call in progress.
pub(super) struct Call<T>(Pin<Box<dyn Future<Output = T>>>);

impl<T> Call<T> {
    pub(super) fn new(call: impl Future<Output = T> + 'static) -> Self {
        Self(Box::pin(call))
    }

    /// Returns the result if it is ready.
    pub(super) fn poll(&mut self) -> Option<T> {
        match self.0.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(answer) => Some(answer),
            Poll::Pending => None,
        }
    }
}

pub(super) struct Node {
    pub(super) consensus: Consensus,
    disk: SimDisk,
    /// If set, upkeep and log run in the middle of a replica step, after this many reads of the log's files.
    pub(super) interrupted: Option<usize>,
    parts: Option<Parts>,
    ready: SourceReady,
    source: Option<LocalSource>,
    /// The member list last passed to the transport.
    pub(super) told: Arc<Mutex<Vec<Member>>>,
    diverged_peers: Arc<Mutex<BTreeSet<u64>>>,
    /// Why the member stopped.
    pub(super) reason: Option<String>,
}

impl Node {
    /// Steps each thread until it has nothing to do.
    fn work(&mut self, is_tick: bool) {
        let Some(parts) = &mut self.parts else { return };
        let mut work = || -> Result<(), String> {
            match self.interrupted {
                Some(reads) => drop(parts.step_replica_amid(is_tick, &self.disk, reads)?),
                None => parts.step_replica(is_tick)?,
            }
            while parts.step_log()? {}
            while parts.step_apply()? {}
            parts.step_replica(false)
        };
        if let Err(reason) = work() {
            self.reason = Some(reason);
            // A real log thread keeps working through its queue until all senders are gone.
            let _ = self.parts.take().map(|mut parts| parts.step_log());
        }
        if self.source.is_none() {
            self.source = self.ready.poll();
        }
    }

    pub(super) fn tail(&self) -> &Tail {
        &self.source.as_ref().expect("founded").tail
    }

    pub(super) fn source(&self) -> &LocalSource {
        self.source.as_ref().expect("founded")
    }

    /// The first index of the member's raft log.
    pub(super) fn first_index(&self) -> u64 {
        self.parts.as_ref().unwrap().raft_log().first_index()
    }

    pub(super) fn applied(&self) -> Position {
        self.consensus.status().applied
    }

    /// Steps one thread: 0 is replica, 1 is log, 2 is apply, and anything else is upkeep.
    pub(super) fn turn(&mut self, thread: u32) {
        let Some(parts) = &mut self.parts else { return };
        let end = match thread {
            0 => parts.step_replica(false),
            1 => parts.step_log().map(drop),
            2 => parts.step_apply().map(drop),
            _ => parts.step_upkeep(),
        };
        if let Err(reason) = end {
            self.reason = Some(reason);
            self.parts = None;
        }
    }

    /// Steps only the replica thread, with a tick.
    pub(super) fn tick_replica(&mut self) {
        self.parts.as_mut().unwrap().step_replica(true).unwrap();
    }

    /// Steps only the apply thread.
    pub(super) fn apply(&mut self) {
        self.parts.as_mut().unwrap().step_apply().unwrap();
    }

    pub(super) fn limit_refusals(&mut self, count_max: usize) {
        self.parts.as_mut().unwrap().limit_refusals(count_max);
    }

    pub(super) fn upkeep(&mut self) {
        if let Some(parts) = &mut self.parts {
            parts.step_upkeep().unwrap();
        }
    }
}

pub(super) struct Cluster {
    runtime: tokio::runtime::Runtime,
    mail: Mail,
    pub(super) nodes: BTreeMap<u64, Node>,
    dirs: BTreeMap<u64, tempfile::TempDir>,
    pub(super) disks: BTreeMap<u64, SimDisk>,
    /// Links that drop all messages, as (from, to).
    pub(super) broken: BTreeSet<(u64, u64)>,
    pub(super) raft_log_bytes: u64,
    pub(super) strict: bool,
    pub(super) levels: Levels,
    runs: u64,
}

pub(super) fn member(id: u64) -> Member {
    Member {
        id: MemberId(id),
        name: format!("m{id}"),
        peer_urls: vec![format!("http://peer-{id}:2380")],
        ..Default::default()
    }
}

impl Cluster {
    /// Creates this many members, none of which has been stepped yet.
    pub(super) fn new(members: u64) -> Self {
        let mut cluster = Self::empty();
        let initial: Vec<_> = (1..=members).map(member).collect();
        for id in 1..=members {
            cluster.start(id, &initial, |_| {});
        }
        cluster
    }

    pub(super) fn empty() -> Self {
        Self {
            runtime: tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap(),
            mail: Mail::default(),
            nodes: BTreeMap::new(),
            dirs: BTreeMap::new(),
            disks: BTreeMap::new(),
            broken: BTreeSet::new(),
            raft_log_bytes: 64 << 20,
            strict: true,
            levels: Levels::default(),
            runs: 0,
        }
    }

    /// Starts or restarts a member.
    pub(super) fn start(&mut self, id: u64, initial: &[Member], adjust: impl Fn(&mut ConsensusConfig)) {
        let result = self.try_start(id, initial, adjust);
        result.unwrap();
    }

    pub(super) fn try_start(
        &mut self,
        id: u64,
        initial: &[Member],
        adjust: impl Fn(&mut ConsensusConfig),
    ) -> Result<(), crate::StartError> {
        self.stop(id);
        self.runs += 1;
        let dir = self.dirs.entry(id).or_insert_with(|| tempfile::tempdir().unwrap());
        let disk = self.disks.entry(id).or_insert_with(|| SimDisk::new(SyncMode::Honest)).clone();
        let mut config = ConsensusConfig {
            member_id: MemberId(id),
            initial_members: initial.to_vec(),
            raft_log_bytes: self.raft_log_bytes,
            learners_max: 1,
            strict_reconfig_check: self.strict,
            ..config(dir.path())
        };
        adjust(&mut config);
        let told = Arc::new(Mutex::new(Vec::new()));
        let diverged_peers = Arc::default();
        let wire = Wire {
            from: id,
            mail: Arc::clone(&self.mail),
            members: Arc::clone(&told),
            diverged_peers: Arc::clone(&diverged_peers),
            leader: self.leading(),
            levels: Arc::clone(&self.levels),
        };
        let run = self.runs * 100 + id;
        let chosen = Chosen { salt: run, proposer_id: run, history_id: run, seed: run };
        let (consensus, parts, ready) = assemble(config, Arc::new(disk.clone()), Arc::new(wire), chosen, 0)?;
        let (parts, source, reason) = (Some(parts), ready.poll(), None);
        self.nodes.insert(
            id,
            Node { consensus, disk, interrupted: None, parts, ready, source, told, diverged_peers, reason },
        );
        Ok(())
    }

    /// Kills a member without flushing its state.
    pub(super) fn stop(&mut self, id: u64) {
        self.nodes.remove(&id);
    }

    /// Gives the member a new, empty disk.
    pub(super) fn wipe(&mut self, id: u64) {
        self.stop(id);
        self.dirs.remove(&id);
        self.disks.remove(&id);
    }

    /// Stops a member cleanly, flushing its state.
    pub(super) fn halt(&mut self, id: u64) {
        self.node(id).consensus.events.flush().unwrap();
        self.stop(id);
    }

    pub(super) fn node(&mut self, id: u64) -> &mut Node {
        self.nodes.get_mut(&id).unwrap()
    }

    /// Runs each member once and delivers its messages. Returns `false` if there were none.
    pub(super) fn exchange(&mut self) -> bool {
        self.nodes.values_mut().for_each(|node| node.work(false));
        self.deliver_mail()
    }

    /// Delivers the messages that were sent. Returns `false` if there were none.
    pub(super) fn deliver_mail(&mut self) -> bool {
        let mail = std::mem::take(&mut *self.mail.lock());
        let has_mail = !mail.is_empty();
        self.deliver(mail);
        has_mail
    }

    /// Runs all members until no messages are left, without advancing time.
    pub(super) fn settle(&mut self) {
        for _ in 0..500 {
            if !self.exchange() {
                return;
            }
        }
        panic!("never quiet");
    }

    /// Steps random threads, and delays, duplicates or drops messages, without advancing time.
    pub(super) fn shuffle(&mut self, rng: &mut StdRng, turns: usize) {
        if self.nodes.is_empty() {
            return;
        }
        for _ in 0..turns {
            let ids: Vec<u64> = self.nodes.keys().copied().collect();
            let id = ids[rng.random_range(0..ids.len())];
            let message = {
                let mut mail = self.mail.lock();
                let at = if rng.random_range(0..4) == 0 { rng.random_range(0..=mail.len()) } else { 0 };
                match rng.random_range(0..40) {
                    0 => mail.remove(at).and(None),
                    1 => mail.get(at).cloned(),
                    2..20 => mail.remove(at),
                    _ => None,
                }
            };
            match message {
                Some(message) => self.deliver([message].into()),
                None => {
                    if let Some(node) = self.nodes.get_mut(&id) {
                        node.turn(rng.random_range(0..4));
                    }
                }
            }
        }
    }

    fn deliver(&mut self, mail: VecDeque<(u64, u64, Bytes)>) {
        for (from, to, message) in mail {
            if let Some(node) = self.nodes.get(&to).filter(|_| !self.broken.contains(&(from, to))) {
                node.diverged_peers.lock().insert(from);
                node.consensus.receive(&message);
                let is_removed =
                    node.consensus.is_removed(MemberId(from)) && !node.consensus.has_left_behind(MemberId(from));
                let refuses = is_removed && node.consensus.confirms_removals() && !self.broken.contains(&(to, from));
                if let Some(sender) = self.nodes.get(&from).filter(|_| refuses) {
                    sender.consensus.report_removed();
                }
            }
        }
    }

    /// Asks the leader to hand over, and returns its request to the successor without delivering it.
    pub(super) fn begin_transfer(&mut self, leader: u64, to: u64) -> Bytes {
        self.ticks(1);
        self.node(leader).consensus.shared.inbox.lock().move_leader = Some(vec![MemberId(to)]);
        self.node(leader).turn(0);
        self.mail.lock().pop_back().unwrap().2
    }

    /// Transfers leadership, without advancing time after the request.
    pub(super) fn transfer(&mut self, leader: u64, to: u64) {
        let request = self.begin_transfer(leader, to);
        self.node(to).consensus.receive(&request);
        self.settle();
        assert_eq!(self.leading(), Some(to));
    }

    pub(super) fn ticks(&mut self, ticks: usize) {
        for _ in 0..ticks {
            self.nodes.values_mut().for_each(|node| node.work(true));
            self.settle();
        }
    }

    /// Ticks until there is a leader that can serve, and returns its ID.
    pub(super) fn leader(&mut self) -> u64 {
        for _ in 0..200 {
            self.ticks(1);
            if let Some(id) = self.leading() {
                return id;
            }
        }
        panic!("no leader");
    }

    /// Returns the bootstrapped leader with the highest term.
    pub(super) fn leading(&self) -> Option<u64> {
        let leading = |(id, node): (&u64, &Node)| {
            let status = node.consensus.status();
            let leads = node.parts.is_some() && status.leader == MemberId(*id) && node.source.is_some();
            leads.then_some((status.term, *id))
        };
        self.nodes.iter().filter_map(leading).max().map(|(_, id)| id)
    }

    /// Cuts a member off, or connects it again.
    pub(super) fn cut_off(&mut self, id: u64, cut: bool) {
        for other in 1..=20 {
            for link in [(id, other), (other, id)] {
                if cut {
                    self.broken.insert(link)
                } else {
                    self.broken.remove(&link)
                };
            }
        }
    }

    pub(super) fn call<T: 'static>(&mut self, call: impl Future<Output = T> + 'static) -> Call<T> {
        // A call may start a timer at any poll.
        let (runtime, mut call) = (self.runtime.handle().clone(), Box::pin(call));
        let mut call = Call::new(std::future::poll_fn(move |context| {
            let _inside = runtime.enter();
            call.as_mut().poll(context)
        }));
        // A call that the handle itself rejects completes immediately.
        match call.poll() {
            Some(answer) => Call(Box::pin(std::future::ready(answer))),
            None => call,
        }
    }

    pub(super) fn propose(&mut self, id: u64, command: Command) -> Call<Result<Applied, ProposeError>> {
        let consensus = self.node(id).consensus.clone();
        self.call(async move { consensus.execute(Proposal::internal(command)).await })
    }

    pub(super) fn barrier(&mut self, id: u64) -> Call<Result<Position, ProposeError>> {
        let consensus = self.node(id).consensus.clone();
        self.call(async move { consensus.barrier().await })
    }

    pub(super) fn wait<T>(&mut self, mut call: Call<T>) -> T {
        for _ in 0..200 {
            self.settle();
            if let Some(answer) = call.poll() {
                return answer;
            }
            self.ticks(1);
        }
        panic!("no answer");
    }

    /// Proposes on a member and waits for the answer.
    pub(super) fn ask(&mut self, id: u64, command: Command) -> Result<Answer, ProposeError> {
        let call = self.propose(id, command);
        self.wait(call).map(|applied| applied.answer)
    }

    pub(super) fn put(&mut self, id: u64, key: &str) {
        self.ask(id, put(key.to_owned(), 0)).unwrap();
    }

    /// Copies the state of member `from` into the staging directory of member `to`.
    pub(super) fn copy(&mut self, from: u64, to: u64) -> Staged {
        let source = self.node(from).consensus.events.clone();
        copy(&source, &self.node(to).consensus.events)
    }

    /// Asserts that the tails of all running members end at the same cursor.
    pub(super) fn assert_same(&mut self) {
        self.ticks(3);
        let ends: Vec<_> =
            self.nodes.values().filter(|node| node.parts.is_some()).map(|node| node.tail().end()).collect();
        assert!(ends.windows(2).all(|pair| pair[0] == pair[1]), "{ends:?}");
    }

    /// Appends garbage to a stopped member's log, as a power loss during a write would.
    pub(super) fn tear_log(&mut self, id: u64) {
        let disk = &self.disks[&id];
        let name = disk.list().unwrap().into_iter().rfind(|name| name.ends_with(".log")).unwrap();
        let file = disk.open(&name).unwrap();
        file.write_at(file.size().unwrap(), &[b't'; 40]).unwrap();
    }

    /// Removes the last quarter of a stopped member's newest segment.
    pub(super) fn shorten_log(&mut self, id: u64) {
        let disk = &self.disks[&id];
        let name = disk.list().unwrap().into_iter().rfind(|name| name.ends_with(".log")).unwrap();
        let bytes = disk.read(&name).unwrap();
        let end = bytes.iter().rposition(|byte| *byte != 0).unwrap() + 1;
        disk.put(&name, &bytes[..end * 3 / 4]);
    }
}

/// Copies the state of `source` into the staging directory of `target`.
pub(super) fn copy(source: &EventLog, target: &EventLog) -> Staged {
    let mut staging = target.staging().unwrap();
    let hold = source.copy_begin(Duration::from_secs(60));
    staging.begin(hold.point()).unwrap();
    let mut at = None;
    let mut add = |state: &LogState, rows: Vec<_>| {
        if at.replace(*state).is_none() {
            staging.begin_state(*state).unwrap();
        }
        staging.add_state(&rows).unwrap();
        ControlFlow::Continue(())
    };
    source.copy_state(1 << 20, &mut add).unwrap();
    let revision = at.unwrap().revision;
    while staging.complete() < revision {
        match staging.next_step() {
            CopyStep::Base { after } => {
                let rows = source.copy_base(staging.point(), after.as_ref(), 1 << 20).unwrap();
                staging.add_base(&rows, rows.is_empty()).unwrap();
            }
            CopyStep::Log { after } => {
                let copy = source.copy_log(staging.point().history, after, 1 << 20).unwrap();
                staging.add_log(&copy.rows, copy.complete).unwrap();
            }
        }
    }
    staging.finish().unwrap()
}

/// Delivers messages immediately, on the sender's thread.
#[derive(Clone, Default)]
pub(super) struct Direct(pub(super) Arc<Mutex<BTreeMap<u64, Consensus>>>);

impl PeerTransport for Direct {
    fn send(&self, to: MemberId, message: Bytes) {
        let peer = self.0.lock().get(&to.0).cloned();
        if let Some(peer) = peer {
            peer.receive(&message);
        }
    }

    fn set_members(&self, _members: &[Member]) {}
}

impl Direct {
    /// Waits until one of the running members is the leader.
    pub(super) fn leader(&self) -> (u64, Consensus) {
        let began = Instant::now();
        loop {
            let running = self.0.lock().clone();
            if let Some((id, leader)) = running.iter().find(|(id, node)| node.status().leader == MemberId(**id)) {
                return (*id, leader.clone());
            }
            assert!(began.elapsed() < PATIENCE, "no leader");
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}
