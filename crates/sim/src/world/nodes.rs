//! Standalone fanouts: their sources, scheduling, faults and reads.

use tailwater_fanout::{Fanout, MemberSource, RangeQuery, ReadError};
use tailwater_model::{MemberId, Revision, Source};

use super::bad_links::Flaw;
use super::{Event, World};
use crate::link::Parcel;
use crate::member::{At, Thread};
use crate::node::{NodeRead, Place, Spot};
use crate::operation::{Ask, Kind, Reply};
use crate::plan::Bug;
use crate::violation::{Checked, Guarantee, broken};

/// The first request ID for reads on standalone fanouts, which is higher than any of the administrator's.
pub(super) const NODE_READS: u64 = 1 << 41;
/// The read timeout, in microseconds.
const PATIENCE: u64 = 4_000_000;
/// Maximum number of batches sent in one step.
const PARCELS_MAX: usize = 8;
/// The probability that the link breaks after a transfer step, per thousand.
const BROKEN_TRANSFERS: u32 = 200;
/// Maximum downtime of the node that restarts repeatedly, in microseconds.
const RESTART_MAX: u64 = 100_000;

impl World {
    /// Whether this run of the process is still alive.
    pub(super) fn is_there(&self, spot: Spot) -> bool {
        match spot.place {
            Place::Member(member) => self.is_running(At { member, run: spot.run }),
            Place::Node(node) => self.nodes[node].run == spot.run && self.nodes[node].running.is_some(),
        }
    }

    pub(super) fn paused_until(&self, place: Place) -> u64 {
        match place {
            Place::Member(member) => self.members[member].paused_until,
            Place::Node(node) => self.nodes[node].paused_until,
        }
    }

    /// Picks a process for a client to connect to. It may be down, but removed members are excluded. Otherwise, after
    /// many removals, clients would rarely find the remaining member.
    pub(super) fn some_place(&mut self) -> Place {
        let members: Vec<usize> = (0..self.members.len()).filter(|member| !self.members[*member].gone).collect();
        // Standalone fanouts get double weight, because they are few but just as important to test.
        let index = self.random.index(members.len() + 2 * self.nodes.len());
        members.get(index).map_or_else(|| Place::Node((index - members.len()) / 2), |member| Place::Member(*member))
    }

    /// Returns a process's current run and its fanout, if the fanout can serve.
    pub(super) fn fanout_at(&self, place: Place) -> Option<(Spot, &Fanout)> {
        if self.paused_until(place) > self.now || self.is_stuck(place) {
            return None;
        }
        let (run, fanout) = match place {
            Place::Member(member) => {
                let member = &self.members[member];
                (member.run, &member.running.as_ref()?.fanout.as_ref()?.0)
            }
            Place::Node(node) => (self.nodes[node].run, &self.nodes[node].running.as_ref()?.fanout),
        };
        // A standalone fanout must have completed its first transfer.
        let serves = match place {
            Place::Member(_) => fanout.snapshot().cursor.history.0 != 0,
            Place::Node(_) => fanout.is_ready(),
        };
        serves.then_some((Spot { place, run }, fanout))
    }

    pub(super) fn start_node(&mut self, node: usize) {
        if self.nodes[node].running.is_some() {
            return;
        }
        self.nodes[node].start(node, &self.plan, self.config.bug, &self.clock);
        let run = self.nodes[node].run;
        self.trace.step(self.now, "start node", &[node as u64, run]);
        self.schedule(1, Event::KeepNode { node, run });
    }

    /// Periodic maintenance: connects or switches sources, polls for new frames, and sometimes starts a read.
    pub(super) fn keep_node(&mut self, node: usize, run: u64) -> Checked {
        if !self.is_there(Spot { place: Place::Node(node), run }) {
            return Ok(());
        }
        let delay = self.between(20_000, 150_000);
        self.schedule(delay, Event::KeepNode { node, run });
        if self.nodes[node].paused_until > self.now {
            return Ok(());
        }
        let wants_another = self.judge_node(node)?;
        let is_cut = self.nodes[node].cut_until > self.now;
        let Some(running) = &self.nodes[node].running else { return Ok(()) };
        let upstream = running.upstream.filter(|spot| self.is_there(*spot) && !is_cut);
        // A removed member gets no more updates, and its followers notice that after a few seconds.
        let source = upstream.map(|spot| spot.place);
        let leaves = running.link.is_awaited()
            || wants_another
            || self.settle_by.is_none() && self.random.chance(10)
            || matches!(source, Some(Place::Member(member)) if self.is_quarantined(member))
            || matches!(source, Some(Place::Member(member)) if self.has_left(member)) && self.random.chance(30);
        if upstream.is_none() || leaves {
            self.connect(node, None);
            if !is_cut && let Some(found) = self.choose_upstream(node) {
                self.connect(node, Some(found));
                self.send_heartbeat(node);
            }
        }
        self.feed_soon(node);
        self.wake_node(node, Thread::Tail);
        self.wake_node(node, Thread::Deliver);
        if self.settle_by.is_none() && !self.undo.has_begun() && self.random.chance(300) {
            self.begin_node_read(node);
        }
        Ok(())
    }

    /// Picks a source that covers this node's ranges and is not downstream of it.
    fn choose_upstream(&mut self, node: usize) -> Option<Place> {
        let place = self.some_place();
        if self.paused_until(place) > self.now {
            return None;
        }
        match place {
            Place::Member(member) => {
                let running = self.members[member].running.as_ref()?;
                (running.source.is_some() && !self.is_quarantined(member)).then_some(place)
            }
            Place::Node(other) => {
                let candidate = &self.nodes[other];
                let fits = candidate.relays
                    && candidate.cut_until <= self.now
                    && candidate.scope.covers_all(self.nodes[node].scope.ranges())
                    && candidate.running.as_ref().is_some_and(|running| running.fanout.is_ready());
                let mut above = Some(Place::Node(other));
                while let Some(Place::Node(next)) = above {
                    if next == node {
                        return None;
                    }
                    above =
                        self.nodes[next].running.as_ref().and_then(|running| running.upstream).map(|spot| spot.place);
                }
                fits.then_some(place)
            }
        }
    }

    fn connect(&mut self, node: usize, to: Option<Place>) {
        let found: Option<(Spot, std::sync::Arc<dyn Source>)> = to.and_then(|place| match place {
            Place::Member(member) => {
                let running = self.members[member].running.as_ref()?;
                let fanout = running.fanout.as_ref().map(|(fanout, _)| fanout.clone());
                let source = MemberSource::new(running.source.clone()?, fanout);
                Some((Spot { place, run: self.members[member].run }, std::sync::Arc::new(source) as _))
            }
            Place::Node(other) => {
                let running = self.nodes[other].running.as_ref()?;
                Some((Spot { place, run: self.nodes[other].run }, running.fanout.source()))
            }
        });
        let (upstream, source) = found.unzip();
        let Some(running) = &mut self.nodes[node].running else { return };
        if running.upstream.is_some() || upstream.is_some() {
            running.upstream = upstream;
            running.arrival = 0;
            running.busy_until = 0;
            running.is_blocked = false;
            running.heard = self.now;
            running.link.connect(source);
            let to = match upstream.map(|spot| spot.place) {
                None => 0,
                Some(Place::Member(member)) => 1 + member as u64,
                Some(Place::Node(other)) => 1000 + other as u64,
            };
            self.trace.step(self.now, "connect", &[node as u64, to]);
        }
    }

    /// Disconnects all fanouts that follow this process.
    pub(super) fn disconnect_nodes(&mut self, place: Place) {
        for node in 0..self.nodes.len() {
            let upstream = self.nodes[node].running.as_ref().and_then(|running| running.upstream);
            if upstream.is_some_and(|spot| spot.place == place) {
                self.connect(node, None);
            }
        }
    }

    /// Schedules a poll for each fanout that follows a source with new frames.
    pub(super) fn feed_readers(&mut self, place: Place) {
        for node in 0..self.nodes.len() {
            let upstream = self.nodes[node].running.as_ref().and_then(|running| running.upstream);
            if upstream.is_some_and(|spot| spot.place == place) {
                self.feed_soon(node);
            }
        }
    }

    fn feed_soon(&mut self, node: usize) {
        let delay = self.between(10, 400);
        let Some(running) = &mut self.nodes[node].running else { return };
        if !std::mem::replace(&mut running.feed_due, true) {
            let run = self.nodes[node].run;
            self.schedule(delay, Event::FeedNode { node, run });
        }
    }

    /// Sends the available frames from a node's source to the node.
    pub(super) fn feed_node(&mut self, node: usize, run: u64) {
        if !self.is_there(Spot { place: Place::Node(node), run }) {
            return;
        }
        let Some(running) = &mut self.nodes[node].running else { return };
        running.feed_due = false;
        let Some(upstream) = running.upstream.filter(|_| !running.is_blocked && running.busy_until <= self.now) else {
            return;
        };
        if self.nodes[node].cut_until > self.now || self.paused_until(upstream.place) > self.now {
            // The next maintenance step will retry.
            return;
        }
        let flaw = self.flaw(upstream.place, Place::Node(node));
        for _ in 0..PARCELS_MAX {
            let lose = self.config.bug == Some(Bug::FrameLost) && self.random.chance(20);
            let delay = self.network.delay(&mut self.random);
            let now = self.now;
            let Some(running) = &mut self.nodes[node].running else { return };
            let Some((epoch, parcel)) = running.link.feed(lose) else { return };
            let events = parcel.iter().flatten().flat_map(|frame| &frame.events);
            let Some(takes) = Flaw::carry(flaw, events.map(|event| event.bytes().len()).sum()) else {
                running.is_blocked = true;
                return;
            };
            running.arrival = running.arrival.max(now + delay) + takes;
            if takes > 0 {
                running.busy_until = running.arrival;
            }
            let delay = running.arrival - now;
            self.schedule(delay, Event::NodeFed { node, run, epoch, parcel });
        }
        self.feed_soon(node);
    }

    pub(super) fn node_fed(&mut self, node: usize, run: u64, epoch: u64, parcel: Parcel) {
        if !self.is_there(Spot { place: Place::Node(node), run }) || self.nodes[node].cut_until > self.now {
            return;
        }
        if let Some(running) = &self.nodes[node].running {
            running.link.arrive(epoch, parcel);
            self.wake_node(node, Thread::Tail);
        }
    }

    pub(super) fn wake_node(&mut self, node: usize, thread: Thread) {
        let delay = match thread {
            Thread::History => self.between(100, 3_000),
            _ => self.between(10, 400),
        };
        let Some(running) = &mut self.nodes[node].running else { return };
        if !std::mem::replace(&mut running.due[thread as usize], true) {
            let run = self.nodes[node].run;
            self.schedule(delay, Event::NodeTurn { node, run, thread });
        }
    }

    pub(super) fn turn_node(&mut self, node: usize, run: u64, thread: Thread) -> Checked {
        let spot = Spot { place: Place::Node(node), run };
        if !self.is_there(spot) {
            return Ok(());
        }
        let paused = self.nodes[node].paused_until.saturating_sub(self.now);
        if paused > 0 {
            self.schedule(paused, Event::NodeTurn { node, run, thread });
            return Ok(());
        }
        let Some(running) = &mut self.nodes[node].running else { return Ok(()) };
        running.due[thread as usize] = false;
        match thread {
            Thread::Tail => {
                let was_ready = running.fanout.is_ready();
                if !running.parts.step_tail(std::time::Duration::ZERO) {
                    return broken(Guarantee::Sound, format!("the fanout of node {node} has ended"));
                }
                let again = running.link.has_arrived() || !running.fanout.is_ready() && running.upstream.is_some();
                let reached = running.fanout.snapshot().cursor.position.0;
                // Packing sometimes keeps up, and sometimes falls behind.
                while reached % 64 < 48 && running.parts.step_packing() {}
                self.resumed_transfers += running.link.take_resumed();
                let may_break =
                    running.link.takes_any_order() && running.upstream.is_some() && self.settle_by.is_none();
                if !running.fanout.is_ready() {
                    self.is_transferring(node);
                    // Break the link on purpose, because a transfer takes only a few turns and other faults would
                    // seldom interrupt one. The next source is chosen later, so that there are more writes, and more
                    // merges into the `base` column family, before the transfer resumes.
                    if may_break && node + 1 == self.nodes.len() && self.random.chance(BROKEN_TRANSFERS) {
                        self.connect(node, None);
                    }
                } else if !was_ready && self.plan.restarts_node && self.settle_by.is_none() {
                    self.compare_transferred(node)?;
                    if node + 1 == self.nodes.len() {
                        self.kill_node(node, RESTART_MAX);
                        return Ok(());
                    }
                }
                self.trace.step(self.now, "node tail", &[node as u64, reached]);
                self.wake_node(node, Thread::Deliver);
                self.feed_soon(node);
                self.feed_readers(spot.place);
                if again {
                    self.wake_node(node, Thread::Tail);
                }
                self.node_reads(node)
            }
            Thread::History => {
                if running.parts.step_history() {
                    self.trace.step(self.now, "node history", &[node as u64]);
                    self.wake_node(node, Thread::History);
                    self.wake_watchers(spot);
                }
                Ok(())
            }
            _ => {
                running.parts.step_deliver();
                self.wake_watchers(spot);
                Ok(())
            }
        }
    }

    /// Injects a random fault into a random standalone fanout.
    pub(super) fn node_fault(&mut self) {
        let node = self.random.index(self.nodes.len());
        match self.random.index(5) {
            0 | 1 => self.kill_node(node, 3_000_000),
            2 => {
                let end = self.now + self.between(50_000, 4_000_000);
                self.trace.step(self.now, "pause node", &[node as u64, end]);
                self.nodes[node].paused_until = end;
            }
            3 => {
                let end = self.now + self.between(100_000, 6_000_000);
                self.trace.step(self.now, "cut node", &[node as u64, end]);
                self.nodes[node].cut_until = end;
                self.connect(node, None);
                self.disconnect_nodes(Place::Node(node));
            }
            _ => self.connect(node, None),
        }
    }

    fn kill_node(&mut self, node: usize, away_max: u64) {
        if self.nodes[node].running.is_none() {
            return;
        }
        self.trace.step(self.now, "kill node", &[node as u64]);
        self.close_watchers(Place::Node(node));
        self.disconnect_nodes(Place::Node(node));
        self.nodes[node].running = None;
        self.nodes[node].paused_until = 0;
        self.nodes[node].cut_until = 0;
        let away = self.between(1_000, away_max);
        self.schedule(away, Event::StartNode(node));
    }

    /// Clears all faults on standalone fanouts.
    pub(super) fn heal_nodes(&mut self) {
        for node in 0..self.nodes.len() {
            let this = &mut self.nodes[node];
            this.paused_until = this.paused_until.min(self.now);
            this.cut_until = 0;
            if this.running.as_ref().is_some_and(|running| running.busy_until > self.now) {
                // Disconnect, because the frames in flight would still arrive at the slow link's pace.
                self.connect(node, None);
            }
            self.start_node(node);
        }
    }

    fn begin_node_read(&mut self, node: usize) {
        let Some(running) = &self.nodes[node].running else { return };
        if !running.fanout.is_ready() || running.reads.len() >= 4 {
            return;
        }
        let leader = running.fanout.snapshot().leader;
        let spans = self.nodes[node].scope.spans().to_vec();
        let range =
            if self.random.chance(300) { self.some_range() } else { spans[self.random.index(spans.len())].clone() };
        if !self.nodes[node].scope.covers(&range) {
            return;
        }
        let serializable = self.random.chance(300);
        let at = self.random.chance(200).then(|| {
            let back = i64::try_from(self.random.between(0, 300)).expect("small");
            Revision((self.oracle.floor().0 - back).max(1))
        });
        let limit = if self.random.chance(200) { self.random.index(5) } else { 0 };
        self.node_operations += 1;
        let id = NODE_READS + self.node_operations;
        let operation = self.oracle.asks(id, Kind::Read { range, at, serializable, limit });
        self.trace.say(self.now, || format!("node {node}: {operation:?}"));
        if !serializable && !self.ask_leader(node, leader, id) {
            return;
        }
        let position = serializable.then_some(tailwater_model::Position(0));
        let since = self.now;
        if let Some(running) = &mut self.nodes[node].running {
            running.reads.push(NodeRead { operation, since, position });
        }
    }

    /// Sends a read barrier to the follower that feeds the node, or else to the leader reported in its tail. The
    /// response takes the same path as responses to that member's own clients.
    fn ask_leader(&mut self, node: usize, leader: Option<MemberId>, id: u64) -> bool {
        if let Some(source) = self.confirming_source(node) {
            let delay = self.network.delay(&mut self.random);
            self.schedule(delay, Event::Confirm(source, id));
            return true;
        }
        let to = leader.and_then(|leader| self.index_of(leader)).filter(|_| self.nodes[node].cut_until <= self.now);
        let Some(to) = to else { return false };
        let gateway = At { member: to, run: self.members[to].run };
        let delay = self.network.delay(&mut self.random);
        self.schedule(delay, Event::Request { gateway, to, operation: id, ask: Box::new(Ask::Barrier) });
        true
    }

    /// Handles the barrier response for a read on a standalone fanout.
    pub(super) fn node_barrier(&mut self, id: u64, reply: &Reply) -> Checked {
        for node in 0..self.nodes.len() {
            let Some(running) = &mut self.nodes[node].running else { continue };
            let Some(at) = running.reads.iter().position(|read| read.operation.id == id) else { continue };
            match reply {
                Reply::Barrier(Ok(position)) => running.reads[at].position = Some(*position),
                _ => drop(running.reads.swap_remove(at)),
            }
            return self.node_reads(node);
        }
        Ok(())
    }

    /// Completes the reads whose position the node has reached.
    fn node_reads(&mut self, node: usize) -> Checked {
        let now = self.now;
        if self.nodes[node].paused_until > now {
            return Ok(());
        }
        let can_read = |fanout: &Fanout| fanout.is_ready() && !self.is_overtaken(fanout);
        let can_read = self.nodes[node].running.as_ref().is_some_and(|running| can_read(&running.fanout));
        let Some(running) = &mut self.nodes[node].running else { return Ok(()) };
        running.reads.retain(|read| now - read.since < PATIENCE);
        let reached = running.fanout.snapshot().cursor.position;
        if !can_read {
            return Ok(());
        }
        let is_due = |read: &mut NodeRead| read.position.is_some_and(|position| position <= reached);
        let due: Vec<NodeRead> = running.reads.extract_if(.., is_due).collect();
        for read in due {
            let Some(running) = &self.nodes[node].running else { return Ok(()) };
            let Kind::Read { range, at, limit, .. } = &read.operation.kind else { continue };
            let answer = running.fanout.range_here(RangeQuery::first(range.clone(), *at, *limit));
            let shown = running.shown;
            match answer {
                Ok(answer) => {
                    self.oracle.read(&read.operation, &answer, shown)?;
                    self.trace.step(now, "node read", &[node as u64, answer.header_revision.0.unsigned_abs()]);
                    if let Some(running) = &mut self.nodes[node].running {
                        running.shown = running.shown.max(answer.header_revision);
                    }
                }
                // The source is unreachable, or the fanout must resync.
                Err(ReadError::History(_) | ReadError::Stopped) => {}
                Err(error) => self.read_failed(&read.operation, &error)?,
            }
        }
        Ok(())
    }
}
