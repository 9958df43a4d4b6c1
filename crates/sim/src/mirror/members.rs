//! The members: production replicas and mirrors, whose threads take turns every few virtual milliseconds.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use tailwater_consensus::{Chosen, Consensus, ConsensusConfig, Parts, PeerTransport, SourceReady, assemble};
use tailwater_eventlog::LocalSource;
use tailwater_mirror::{Mirror, MirrorConfig};
use tailwater_model::{Cursor, HistoryId, Member as Listed, MemberId, Position, Revision, Source as _};
use tailwater_raft_log::{SimDisk, SyncMode};
use tokio::time::{Instant, sleep};

use super::network::{Network, url};
use super::{MEMBERS, RIVAL, STRANGER, World};
use crate::member::{ELECTION_TICKS, REQUEST_TIMEOUT, TICK, listed};
use crate::violation::{Guarantee, broken};

/// Time between consecutive turns of a member's threads.
const TURN: Duration = Duration::from_millis(2);

pub(super) struct Member {
    disk: SimDisk,
    pub(super) running: Option<Running>,
    /// Whether the member is cut off from the other members. It can still reach the etcds and its clients.
    pub(super) is_isolated: bool,
}

pub(super) struct Running {
    pub(super) consensus: Consensus,
    pub(super) mirror: Mirror,
    pub(super) source: Option<LocalSource>,
    /// The history ID and revision at the end of each batch that this process has applied. These are the values that a
    /// fanout exposes.
    pub(super) shown: BTreeMap<Position, (HistoryId, Revision)>,
}

struct Wire {
    world: Weak<World>,
    from: usize,
}

impl Member {
    pub(super) fn new() -> Self {
        Self { disk: SimDisk::new(SyncMode::Honest), running: None, is_isolated: false }
    }
}

impl PeerTransport for Wire {
    fn send(&self, to: MemberId, message: Bytes) {
        let world = self.world.upgrade().expect("the world outlives its tasks");
        let from = self.from;
        let to = usize::try_from(to.0).expect("a small ID") - 1;
        world.clone().executor.spawn(None, async move {
            sleep(world.millis(0, 2)).await;
            let members = world.members.lock();
            let is_open = !members[from].is_isolated && !members[to].is_isolated;
            for running in members[to].running.iter().filter(|_| is_open) {
                running.consensus.receive(&message);
            }
        });
    }

    fn set_members(&self, _members: &[Listed]) {}
}

/// Starts a member's process from its disk.
pub(super) fn start(world: &Arc<World>, index: usize) {
    let directory = world.root.join(index.to_string());
    let id = index as u64 + 1;
    let is_rival = index == RIVAL;
    let (cluster_id, ids) = if is_rival { (2, id..=id) } else { (1, 1..=MEMBERS as u64) };
    let config = ConsensusConfig {
        source_urls: vec![url(0)],
        heartbeat_interval: Duration::from_micros(TICK),
        election_ticks: ELECTION_TICKS,
        request_timeout: REQUEST_TIMEOUT,
        block_cache_bytes: 1 << 20,
        ..ConsensusConfig::new(directory.clone(), MemberId(id), cluster_id, ids.map(listed).collect())
    };
    let any = || world.random.lock().any();
    let chosen = Chosen { salt: any(), proposer_id: any(), history_id: any(), seed: any() };
    let disk = world.members.lock()[index].disk.clone();
    let wire = Wire { world: Arc::downgrade(world), from: index };
    let (consensus, parts, waiting) = match assemble(config, Arc::new(disk), Arc::new(wire), chosen, 0) {
        Ok(assembled) => assembled,
        Err(error) => return world.judge(broken(Guarantee::Sound, format!("member {index} can't start: {error}"))),
    };
    let config = MirrorConfig {
        source_urls: if is_rival { vec![url(0)] } else { vec![url(0), url(STRANGER)] },
        dialer: Arc::new(Network(Arc::downgrade(world))),
        directory,
        request_timeout: REQUEST_TIMEOUT,
        cluster_id,
        quota_bytes: 0,
        now_ms: || 1000,
    };
    let mirror = Mirror::new(consensus.clone(), config);
    world.members.lock()[index].running = Some(Running { consensus, mirror, source: None, shown: BTreeMap::new() });
    let threads = Threads { world: world.clone(), index, parts, waiting, observed: None };
    world.executor.spawn(Some(index), threads.run());
}

/// Kills a member's process. Its state reverts to the last flush.
pub(super) fn crash(world: &World, index: usize) {
    world.executor.kill(index);
    let member = &mut world.members.lock()[index];
    member.disk = member.disk.kill();
    member.running = None;
}

struct Threads {
    world: Arc<World>,
    index: usize,
    parts: Parts,
    waiting: SourceReady,
    /// The member's history, and how far the oracle has read it.
    observed: Option<(LocalSource, Cursor)>,
}

impl Threads {
    async fn run(mut self) {
        let mut next_tick = Instant::now();
        loop {
            sleep(TURN).await;
            let is_tick = Instant::now() >= next_tick;
            if is_tick {
                next_tick = Instant::now() + Duration::from_micros(TICK);
            }
            if let Err(reason) = self.turn(is_tick) {
                return self.world.judge(broken(Guarantee::Sound, format!("member {} stopped: {reason}", self.index)));
            }
        }
    }

    fn turn(&mut self, is_tick: bool) -> Result<(), String> {
        self.parts.step_replica(is_tick)?;
        if self.parts.step_log()? {
            self.parts.step_replica(false)?;
        }
        while self.parts.step_apply()? {
            self.observe()?;
        }
        if is_tick { self.parts.step_upkeep() } else { Ok(()) }
    }

    /// Passes the member's applied changes to the oracle, and starts the mirror once the cell is founded.
    fn observe(&mut self) -> Result<(), String> {
        let mut members = self.world.members.lock();
        let running = members[self.index].running.as_mut().expect("its threads run");
        if let Some(source) = self.waiting.poll() {
            self.world.executor.spawn(Some(self.index), running.mirror.clone().run(source.clone()));
            running.source = Some(source.clone());
            self.observed = (self.index != RIVAL).then(|| (source.clone(), source.tail.end()));
        }
        let Some((source, cursor)) = &mut self.observed else { return Ok(()) };
        let end = source.tail.end();
        running.shown.insert(end.position, (end.history, end.revision));
        let view = running.consensus.mirror().borrow().clone();
        drop(members);
        let mut frames = Vec::new();
        if end.history == cursor.history {
            frames = source.follow(*cursor, usize::MAX, Duration::ZERO).map_err(|error| error.to_string())?;
        }
        *cursor = end;
        self.world.observe(view, &frames);
        Ok(())
    }
}

impl World {
    /// Returns a member that considers itself the leader, along with its write plane. It may be a deposed leader.
    pub(super) fn any_leader(&self) -> Option<(usize, Mirror)> {
        let members = self.members.lock();
        let running =
            members[..MEMBERS].iter().enumerate().filter_map(|(index, member)| Some((index, member.running.as_ref()?)));
        let leads =
            |(_, running): &(usize, &Running)| running.consensus.status().leader == running.consensus.member_id();
        let mut leaders: Vec<_> =
            running.filter(leads).map(|(index, running)| (index, running.mirror.clone())).collect();
        (!leaders.is_empty()).then(|| leaders.swap_remove(self.index(leaders.len())))
    }
}
