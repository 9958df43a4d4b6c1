//! Reads that followers confirm: a follower's questions to the leader, and the bugs that can be planted in them.
//!
//! Besides the reads of clients and fanouts, followers get *probes*, at random and whenever they find a new leader. No
//! read may be confirmed at a position below one that any member had applied when the read began.

use std::collections::{BTreeMap, BTreeSet};

use tailwater_model::{Position, Term};
use tailwater_plane::ProposeError;
use tailwater_plane::reads::{Commit, Follower as _, Gathering, Witness};

use super::faults::Lift;
use super::{Event, World};
use crate::member::{At, Thread};
use crate::node::{Place, Spot};
use crate::operation::{Ask, Reply};
use crate::plan::Bug;
use crate::violation::{Checked, Guarantee, check};

/// The first operation ID of a question, which is higher than all others.
pub(super) const QUESTIONS: u64 = 1 << 42;
/// How long a follower waits for an answer, in microseconds.
const PATIENCE: u64 = 300_000;

#[derive(Default)]
pub(super) struct Questions {
    by_member: BTreeMap<usize, Asker>,
    asked: u64,
    pub(super) answered: u64,
    /// The highest position that a member is known to have applied.
    applied: Position,
    /// The terms whose leaders have answered a question.
    served_terms: BTreeSet<Term>,
    /// The term that each member led at its last tick.
    led_at_tick: BTreeMap<usize, Option<Term>>,
}

/// One run of a member, as a follower.
#[derive(Default)]
struct Asker {
    run: u64,
    last_witness: Option<Witness>,
    gathering: Gathering<Read>,
    under_way: Option<(u64, Vec<Read>)>,
}

struct Read {
    /// `None` for a probe.
    operation: Option<u64>,
    applied: Position,
}

impl World {
    /// Returns a member's word on its term, if it follows a leader and this world's reads go through followers.
    pub(super) fn witness_at(&self, at: At) -> Option<Witness> {
        self.running(at).filter(|_| self.plan.probe_gap.is_some() && self.is_running(at))?.consensus.witness()
    }

    /// Returns the member that feeds a fanout, directly or through relays, if that confirms its reads.
    pub(super) fn confirming_source(&self, node: usize) -> Option<At> {
        match self.nodes[node].running.as_ref()?.upstream? {
            Spot { place: Place::Node(relay), .. } => self.confirming_source(relay),
            Spot { place: Place::Member(member), run } => {
                let at = At { member, run };
                self.witness_at(at).and(self.running(at)).filter(|it| it.consensus.makes_quorum()).map(|_| at)
            }
        }
    }

    /// Adds a read to a follower's next question.
    pub(super) fn confirm_read(&mut self, at: At, operation: Option<u64>) -> Checked {
        if self.witness_at(at).is_none() {
            return Ok(());
        }
        let running = self.members.iter().filter_map(|member| member.running.as_ref());
        let applied = running.map(|running| running.consensus.status().applied).fold(self.questions.applied, Ord::max);
        self.questions.applied = applied;
        let read = Read { operation, applied };
        let joins = self.config.bug == Some(Bug::ReadJoinsQuestion);
        let asker = self.asker(at);
        if let Some((_, reads)) = asker.under_way.as_mut().filter(|_| joins) {
            reads.push(read);
            return Ok(());
        }
        if asker.gathering.join(read).expect("there are few reads") { self.ask_question(at) } else { Ok(()) }
    }

    fn ask_question(&mut self, at: At) -> Checked {
        let Some(reads) = self.asker(at).gathering.take(|_| true) else { return Ok(()) };
        self.questions.asked += 1;
        let operation = QUESTIONS + self.questions.asked;
        self.asker(at).under_way = Some((operation, reads));
        let reply = Box::new(Reply::Barrier(Err(ProposeError::Timeout)));
        self.schedule(PATIENCE, Event::Response { gateway: at, operation, reply });
        self.send_request(at, operation, self.witness_at(at).map_or(Ask::Barrier, Ask::Witnessed))
    }

    /// Handles the answer to a follower's question, or its timeout.
    pub(super) fn question_ended(&mut self, at: At, operation: u64, reply: &Reply) -> Checked {
        let Some((_, reads)) = self.asker(at).under_way.take_if(|(asked, _)| *asked == operation) else {
            return Ok(());
        };
        let confirmed = match *reply {
            Reply::Barrier(Ok(position)) => Some(position),
            Reply::Witnessed(commit) => {
                self.questions.answered += 1;
                self.questions.served_terms.insert(commit.term);
                self.running(at).expect("it has got the answer").consensus.learn_commit(commit);
                self.wake_soon(at, Thread::Replica);
                Some(commit.position)
            }
            _ => None,
        };
        self.trace.step(self.now, "question", &[at.member as u64, confirmed.unwrap_or_default().0]);
        for Read { operation, applied } in reads {
            // In the later stages, disks may all be rolled back or replaced, and positions begin again.
            let is_stale = self.is_first_stage() && confirmed.is_some_and(|position| position < applied);
            check(!is_stale, Guarantee::Linearizable, || {
                format!("member {} confirms a read at {confirmed:?}, but {applied} had been applied", at.member)
            })?;
            if let Some(operation) = operation {
                self.response(at, operation, Reply::Barrier(confirmed.ok_or(ProposeError::NoLeader)))?;
            }
        }
        self.ask_question(at)
    }

    fn asker(&mut self, at: At) -> &mut Asker {
        let asker = self.questions.by_member.entry(at.member).or_default();
        if asker.run != at.run {
            *asker = Asker { run: at.run, ..Asker::default() };
        }
        asker
    }

    /// Probes a random member, and schedules the next probe.
    pub(super) fn probe(&mut self) -> Checked {
        let Some(gap) = self.plan.probe_gap.filter(|_| self.is_first_stage()) else { return Ok(()) };
        let gap = self.between(1, gap);
        self.schedule(gap, Event::Probe);
        let member = self.random.index(self.members.len());
        self.confirm_read(At { member, run: self.members[member].run }, None)
    }

    /// Probes a member that has just found a leader, like the reads that have waited for one.
    pub(super) fn probe_new_leader(&mut self, at: At) -> Checked {
        let Some(witness) = self.witness_at(at) else { return Ok(()) };
        if self.asker(at).last_witness.replace(witness) == Some(witness) {
            return Ok(());
        }
        // A router leaves its question at once if the leader changes.
        if let Some((operation, _)) = self.asker(at).under_way {
            self.question_ended(at, operation, &Reply::Barrier(Err(ProposeError::LeaderChanged)))?;
        }
        self.confirm_read(at, None)
    }

    /// Moves the leadership to `to`, which reaches only the old leader. The others keep asking that one.
    pub(super) fn move_leader_unnoticed(&mut self, to: usize) {
        let Some(leader) = self.leading().filter(|leader| *leader != to) else { return };
        let others = (0..self.members.len()).filter(|other| ![leader, to].contains(other));
        let links: Vec<_> = others.map(|other| (to, other)).collect();
        for (from, to) in &links {
            self.network.set_cut(*from, *to, true);
        }
        self.schedule(500_000, Event::Lift(Lift::Links(links)));
        self.move_leader(to);
    }

    pub(super) fn copy_role(&mut self, at: At) {
        let led = self.running(at).and_then(|running| running.consensus.led_term());
        self.questions.led_at_tick.insert(at.member, led);
    }

    /// Returns the answer that a planted bug makes member `to` give at once.
    pub(super) fn planted_answer(&self, to: usize, ask: &Ask) -> Option<Reply> {
        let (Ask::Witnessed(Witness { term, .. }), Some(running)) = (ask, &self.members[to].running) else {
            return None;
        };
        let has_served = self.questions.served_terms.contains(term);
        let led = match self.config.bug? {
            Bug::TwoOfFiveConfirm if has_served => running.consensus.led_term(),
            Bug::NewLeaderConfirms => running.consensus.led_term(),
            Bug::RoleCopyConfirms if has_served => *self.questions.led_at_tick.get(&to)?,
            _ => None,
        };
        let commit = Commit { position: Position(running.consensus.status().committed), term: Term(0) };
        (led == Some(*term)).then_some(Reply::Witnessed(commit))
    }
}
