//! Simulated clients. Each sends one random request at a time, on a small set of keys.

use std::collections::BTreeMap;

use bytes::Bytes;
use tailwater_model::{KeyRange, LeaseId, Position, Revision};
use tailwater_plane::ProposeError;
use tailwater_state::ApplyError;

use super::admin::ADMIN;
use super::nodes::NODE_READS;
use super::questions::QUESTIONS;
use super::{Event, World};
use crate::member::At;
use crate::operation::{Ask, Kind, Operation, Reply};
use crate::plan::Bug;
use crate::violation::{Checked, Guarantee, check};

/// The client timeout, in microseconds.
const PATIENCE: u64 = 4_000_000;

/// A client.
pub(super) struct Client {
    index: usize,
    pub(super) state: State,
    /// The member whose gateway the client uses.
    member: usize,
    /// The lease that the client keeps alive.
    lease: Option<LeaseId>,
    /// The keys that the client has read, with their mod revisions.
    pub(super) seen: BTreeMap<Bytes, Revision>,
}

pub(super) enum State {
    Thinking,
    /// Waiting for the leader's response.
    Asking {
        operation: Operation,
        gateway: At,
        clocks: Vec<u64>,
    },
    /// Waiting for the client's node to catch up to the read position.
    Reading {
        operation: Operation,
        gateway: At,
        position: Position,
    },
}

impl Client {
    pub(super) fn new(index: usize) -> Self {
        Self { index, state: State::Thinking, member: index, lease: None, seen: BTreeMap::new() }
    }

    pub(super) fn is_idle(&self) -> bool {
        matches!(self.state, State::Thinking)
    }

    fn operation(&self) -> Option<(&Operation, At)> {
        match &self.state {
            State::Thinking => None,
            State::Asking { operation, gateway, .. } | State::Reading { operation, gateway, .. } => {
                Some((operation, *gateway))
            }
        }
    }
}

impl World {
    fn key(&mut self) -> Bytes {
        let key = self.random.between(0, self.plan.keys - 1);
        Bytes::from(format!("k/{key:02}"))
    }

    /// Picks a random range: one key, some keys, or all keys including leased ones.
    pub(super) fn some_range(&mut self) -> KeyRange {
        match self.random.index(4) {
            0 => KeyRange::all(),
            1 => {
                let a = self.key();
                let b = self.key();
                if a < b { KeyRange::Span(a, b) } else { KeyRange::Key(a) }
            }
            2 => KeyRange::Span(Bytes::from_static(b"k/"), Bytes::from_static(b"k0")),
            _ => KeyRange::Key(self.key()),
        }
    }

    /// Starts a client's next operation after its think time.
    pub(super) fn client(&mut self, index: usize) -> Checked {
        if !self.clients[index].is_idle() || self.settle_by.is_some() {
            return Ok(());
        }
        if self.operations >= self.config.operations {
            if !self.setback.is_delicate() {
                self.end_faults();
                return Ok(());
            }
            if !self.random.chance(100) {
                // Only send as much traffic as the disk rollback scenario needs.
                self.think(index);
                return Ok(());
            }
        }
        let count = self.members.len();
        let is_served = self.serves_clients(self.clients[index].member);
        if !is_served || self.random.chance(30) {
            self.clients[index].member = self.random.index(count);
        }
        let member = self.clients[index].member;
        if !self.serves_clients(member) {
            self.think(index);
            return Ok(());
        }
        let gateway = At { member, run: self.members[member].run };
        let kind = self.choose(index);
        self.operations += 1;
        self.change_quotas(gateway)?;
        let operation = self.oracle.asks(self.operations, kind);
        self.trace.say(self.now, || format!("client {index} at member {}: {operation:?}", gateway.member));
        self.begin(index, operation, gateway)
    }

    fn begin(&mut self, index: usize, operation: Operation, gateway: At) -> Checked {
        let id = operation.id;
        let clocks = self.all_clocks();
        match &operation.kind {
            Kind::Grant { lease, ttl } => {
                let seconds = u64::try_from(*ttl).expect("a TTL is positive");
                self.oracle.leases.asked(*lease, seconds * 1_000_000);
            }
            Kind::Revoke { lease } => self.oracle.leases.revoking(*lease),
            _ => {}
        }
        if operation.writes() {
            self.oracle.asked(id);
        }
        self.schedule(PATIENCE, Event::GiveUp { client: index, operation: id });
        let stale = self.config.bug == Some(Bug::StaleRead) && self.leads(gateway);
        match operation.ask() {
            Some(_) if stale && matches!(operation.kind, Kind::Read { .. }) => {
                self.clients[index].state = State::Reading { operation, gateway, position: Position(0) };
                self.reads(gateway)
            }
            Some(ask) => {
                self.clients[index].state = State::Asking { operation, gateway, clocks };
                match ask {
                    // Worlds with planted bugs send each write once, so that their seeds still expose those bugs.
                    Ask::Propose(command) if self.config.bug.is_none() => self.route(gateway, id, command),
                    Ask::Barrier if self.witness_at(gateway).is_some() => self.confirm_read(gateway, Some(id)),
                    ask => self.send_request(gateway, id, ask),
                }
            }
            None => {
                self.clients[index].state = State::Reading { operation, gateway, position: Position(0) };
                self.reads(gateway)
            }
        }
    }

    fn leads(&self, at: At) -> bool {
        let member = &self.members[at.member];
        member.running.as_ref().is_some_and(|running| running.consensus.status().leader == member.id)
    }

    fn choose(&mut self, index: usize) -> Kind {
        let roll = self.random.index(1000);
        if let Some(lease) = self.clients[index].lease
            && roll < 250
        {
            return match roll {
                0..100 => Kind::KeepAlive { lease },
                100..115 => {
                    self.clients[index].lease = None;
                    Kind::Revoke { lease }
                }
                // Renew one last time, then let the lease expire.
                115..125 => {
                    self.clients[index].lease = None;
                    Kind::KeepAlive { lease }
                }
                _ => {
                    let n = self.random.between(0, 5);
                    Kind::Put { key: Bytes::from(format!("l/{lease}/{n}")), lease, prev_kv: roll.is_multiple_of(2) }
                }
            };
        }
        if self.clients[index].lease.is_none() && roll < 60 {
            let lease = LeaseId(i64::try_from(self.operations + 1).expect("few operations"));
            return Kind::Grant { lease, ttl: i64::try_from(self.random.between(2, 5)).expect("small") };
        }
        if self.random.chance(self.plan.compactions) {
            let told = self.oracle.floor().0;
            let back = i64::try_from(self.random.between(0, 200)).expect("small");
            return Kind::Compact { at: Revision((told - back).max(1)), physical: roll.is_multiple_of(4) };
        }
        match roll {
            0..450 => Kind::Put { key: self.key(), lease: LeaseId(0), prev_kv: roll.is_multiple_of(3) },
            450..560 => {
                let key = self.key();
                let seen = self.clients[index].seen.get(&key).copied().unwrap_or(Revision(0));
                Kind::Swap { key, seen }
            }
            560..620 => {
                let first = self.random.between(0, self.plan.keys - 1);
                let key = |n: u64| Bytes::from(format!("k/{:02}", (first + n) % self.plan.keys));
                Kind::Together { puts: [key(0), key(1)], delete: key(2) }
            }
            620..700 => {
                let range = match self.random.index(3) {
                    0 => {
                        let a = self.key();
                        let b = self.key();
                        if a < b { KeyRange::Span(a, b) } else { KeyRange::Key(a) }
                    }
                    _ => KeyRange::Key(self.key()),
                };
                Kind::Delete { range, prev_kv: roll.is_multiple_of(2) }
            }
            _ => {
                let at = roll.is_multiple_of(10).then(|| {
                    let back = i64::try_from(self.random.between(0, 300)).expect("small");
                    Revision((self.oracle.floor().0 - back).max(1))
                });
                let limit = if roll.is_multiple_of(5) { self.random.index(5) } else { 0 };
                Kind::Read { range: self.some_range(), at, serializable: roll.is_multiple_of(3), limit }
            }
        }
    }

    fn think(&mut self, index: usize) {
        self.clients[index].state = State::Thinking;
        let delay = self.between(self.plan.think.0, self.plan.think.1);
        self.schedule(delay, Event::Client(index));
    }

    /// Ends a client's operation, answered or not, and schedules the next one.
    pub(super) fn finish(&mut self, index: usize, answered: bool) {
        self.answered += u64::from(answered);
        self.think(index);
    }

    pub(super) fn give_up(&mut self, index: usize, operation: u64) -> Checked {
        if self.clients[index].operation().is_none_or(|(under_way, _)| under_way.id != operation) {
            return Ok(());
        }
        self.trace.step(self.now, "give up", &[index as u64, operation]);
        self.clients[index].member = self.random.index(self.members.len());
        self.finish(index, false);
        Ok(())
    }

    /// Aborts the operations of all clients that are connected to a member.
    pub(super) fn disconnect_clients(&mut self, member: usize) {
        for index in 0..self.clients.len() {
            if self.clients[index].operation().is_some_and(|(_, gateway)| gateway.member == member) {
                self.finish(index, false);
            }
        }
    }

    /// Handles the leader's response when it reaches the gateway.
    pub(super) fn response(&mut self, gateway: At, operation: u64, reply: Reply) -> Checked {
        if let Reply::Claim(disk, answer) = &reply {
            self.claimed(gateway.member, *disk, answer);
            return Ok(());
        }
        if !self.is_running(gateway) {
            return Ok(());
        }
        if let Reply::Step(number, outcome) = reply {
            return self.step_ended(operation, number, outcome);
        }
        if operation >= QUESTIONS {
            return self.question_ended(gateway, operation, &reply);
        }
        if operation >= NODE_READS {
            return self.node_barrier(operation, &reply);
        }
        if operation >= ADMIN {
            return self.administered(operation, &reply);
        }
        let asking = |client: &&Client| client.operation().is_some_and(|(under_way, _)| under_way.id == operation);
        let Some(index) = self.clients.iter().find(asking).map(|client| client.index) else {
            return self.late(operation, &reply);
        };
        if !matches!(self.clients[index].state, State::Asking { .. }) {
            return Ok(());
        }
        let State::Asking { operation, gateway, clocks } =
            std::mem::replace(&mut self.clients[index].state, State::Thinking)
        else {
            return Ok(());
        };
        self.trace.step(self.now, "response", &[index as u64, operation.id]);
        self.trace.say(self.now, || format!("client {index}: operation {}: {reply:?}", operation.id));
        match reply {
            Reply::Proposed(Ok(applied)) => {
                self.has_written()?;
                self.oracle.answered(&operation, &applied.answer)?;
                self.learn(index, &operation, clocks);
                self.finish(index, true);
            }
            Reply::Proposed(Err(error)) => {
                // An out-of-space error counts as progress, because the write was committed before it was refused. Many
                // writes in a row may be refused.
                if matches!(error, ProposeError::Refused(ApplyError::NoSpace)) {
                    self.has_written()?;
                }
                self.failed(&operation, &error)?;
                self.finish(index, false);
            }
            Reply::Barrier(Ok(position)) => {
                self.clients[index].state = State::Reading { operation, gateway, position };
                return self.reads(gateway);
            }
            Reply::KeepAlive(Ok(ttl)) => {
                self.kept_alive(index, &operation, ttl, clocks)?;
                self.finish(index, true);
            }
            Reply::Barrier(Err(_))
            | Reply::KeepAlive(Err(_))
            | Reply::MoveLeader
            | Reply::Witnessed(_)
            | Reply::Step(..)
            | Reply::Quota(Ok(()) | Err(_))
            | Reply::Claim(..) => self.finish(index, false),
        }
        Ok(())
    }

    /// Checks a response whose client has already given up. The response must still be correct.
    fn late(&mut self, operation: u64, reply: &Reply) -> Checked {
        match reply {
            Reply::Proposed(Err(error)) if has_no_effect(error) => self.oracle.refused(operation, &error.to_string()),
            _ => Ok(()),
        }
    }

    fn learn(&mut self, index: usize, operation: &Operation, clocks: Vec<u64>) {
        let client = &mut self.clients[index];
        match &operation.kind {
            Kind::Grant { lease, .. } => {
                client.lease = Some(*lease);
                self.oracle.leases.renewed(*lease, clocks);
            }
            Kind::Put { key, .. } | Kind::Swap { key, .. } => {
                let newest = self.oracle.truth.live(key, self.oracle.truth.revision());
                client.seen.insert(key.clone(), newest.map_or(Revision(0), |event| event.revision()));
            }
            _ => {}
        }
    }

    fn failed(&mut self, operation: &Operation, error: &ProposeError) -> Checked {
        if has_no_effect(error) {
            self.oracle.refused(operation.id, &error.to_string())?;
        }
        let ProposeError::Refused(refused) = error else { return Ok(()) };
        let fits = match (&operation.kind, refused) {
            (Kind::Put { lease, .. } | Kind::Revoke { lease }, ApplyError::LeaseNotFound) => {
                let left = self.oracle.truth.leased(*lease).next().is_some();
                check(!left, Guarantee::Lease, || format!("lease {:x} was not found, but still has keys", lease.0))?;
                *lease != LeaseId(0)
            }
            // A compaction can legitimately fail, either because another compaction has already passed its revision, or
            // because its member hadn't reached that revision yet.
            (Kind::Compact { .. }, ApplyError::Compacted) => true,
            (Kind::Compact { at, .. }, ApplyError::FutureRevision) => *at > operation.floor,
            (kind, ApplyError::NoSpace) => {
                self.has_quotas() && (operation.writes() || matches!(kind, Kind::Grant { .. }))
            }
            _ => false,
        };
        check(fits, Guarantee::Linearizable, || format!("{operation:?} was refused: {refused}"))?;
        if let Kind::Put { lease, .. } = operation.kind {
            for client in self.clients.iter_mut().filter(|client| client.lease == Some(lease)) {
                client.lease = None;
            }
        }
        Ok(())
    }

    fn kept_alive(&mut self, index: usize, operation: &Operation, ttl: Option<i64>, clocks: Vec<u64>) -> Checked {
        let Kind::KeepAlive { lease } = operation.kind else { return Ok(()) };
        match ttl {
            Some(_) => self.oracle.leases.renewed(lease, clocks),
            None => {
                let left = self.oracle.truth.leased(lease).next().is_some();
                check(!left, Guarantee::Lease, || format!("lease {:x} was not found, but still has keys", lease.0))?;
                self.clients[index].lease = None;
            }
        }
        Ok(())
    }
}

/// Whether the error guarantees that the command was not applied and never will be.
pub(crate) fn has_no_effect(error: &ProposeError) -> bool {
    match error {
        ProposeError::Refused(_)
        | ProposeError::TooLarge
        | ProposeError::TooManyRequests
        | ProposeError::NotEnoughStarted
        | ProposeError::UnhealthyCluster
        | ProposeError::LearnerNotReady
        | ProposeError::BadTransferee
        | ProposeError::IdUnsupported
        | ProposeError::NoLeader => true,
        ProposeError::LeaderChanged
        | ProposeError::Timeout
        | ProposeError::Stopped
        | ProposeError::Storage(_)
        | ProposeError::Mirror { .. } => false,
    }
}
