//! Routes requests from a gateway to the leader, and responses back.
//!
//! As in production, each gateway runs next to a member. A request goes to the local replica if that replica is the
//! leader or doesn't know of one. Otherwise it crosses the network to the known leader. Only `routes` retries; any
//! other request times out if it is lost.

use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use protobuf::Message as _;
use tailwater_consensus::Consensus;
use tailwater_model::MemberId;
use tailwater_plane::reads::Commit;
use tailwater_plane::{Plane, Request};

use super::{Event, World, quotas};
use crate::member::{At, Served, Thread};
use crate::network::has_entries;
use crate::operation::{Ask, Reply};
use crate::plan::Bug;
use crate::violation::Checked;

async fn serve(consensus: Consensus, operation: u64, ask: Ask) -> Reply {
    match ask {
        Ask::Propose(command) => {
            Reply::Proposed(Plane::propose(&consensus, quotas::proposal(operation, command)).await)
        }
        Ask::Step(number, step, command) => {
            Reply::Step(number, step.take_at(&consensus, quotas::proposal(operation, command)).await)
        }
        Ask::Quota(change) => Reply::Quota(quotas::change(&consensus, *change).await),
        Ask::Barrier => Reply::Barrier(consensus.barrier().await),
        Ask::Witnessed(witness) => {
            let answer = consensus.ask_leader(Request::Witnessed(witness)).await.and_then(Commit::try_from);
            answer.map_or_else(|error| Reply::Barrier(Err(error)), Reply::Witnessed)
        }
        Ask::KeepAlive(lease) => Reply::KeepAlive(consensus.lease_keep_alive(lease).await),
        Ask::Claim(asked) => {
            let (claim, answer) = *asked;
            Reply::Claim(claim.member.id, consensus.admit(&claim, &[], |_| std::future::ready(answer)).await)
        }
        Ask::MoveLeader(to) => {
            // The result is not needed, because a leader change is observed separately.
            let _moved = consensus.move_leader(to).await;
            Reply::MoveLeader
        }
    }
}

impl World {
    /// Sends a request from a member's gateway to the node that the member considers the leader.
    pub(super) fn send_request(&mut self, gateway: At, operation: u64, ask: Ask) -> Checked {
        let Some(running) = &self.members[gateway.member].running else { return Ok(()) };
        let leader = running.consensus.status().leader;
        let to = if leader == MemberId(0) { Some(gateway.member) } else { self.index_of(leader) };
        let Some(to) = to else { return Ok(()) };
        if to == gateway.member {
            self.request(gateway, to, operation, ask);
            return Ok(());
        }
        if self.network.is_cut(gateway.member, to) {
            return Ok(());
        }
        let twice = self.config.bug == Some(Bug::ProposedTwice) && self.random.chance(20);
        if twice {
            let delay = self.network.delay(&mut self.random);
            self.schedule(delay, Event::Request { gateway, to, operation, ask: Box::new(ask.clone()) });
        }
        let delay = self.network.delay(&mut self.random);
        self.schedule(delay, Event::Request { gateway, to, operation, ask: Box::new(ask) });
        Ok(())
    }

    pub(super) fn index_of(&self, id: MemberId) -> Option<usize> {
        self.members.iter().position(|member| member.id == id)
    }

    /// Handles a request that has arrived at a member.
    pub(super) fn request(&mut self, gateway: At, to: usize, operation: u64, ask: Ask) {
        self.trace.step(self.now, "request", &[to as u64, operation]);
        self.advance();
        if let Some(reply) = self.planted_answer(to, &ask) {
            let at = At { member: to, run: self.members[to].run };
            return self.schedule_replies(at, vec![(operation, gateway, reply)]);
        }
        let member = &mut self.members[to];
        let Some(running) = &mut member.running else { return };
        let reply = Box::pin(serve(running.consensus.clone(), operation, ask));
        running.served.push(Served { operation, gateway, reply });
        let at = At { member: to, run: member.run };
        // The first poll submits the request to the replica.
        let ready = self.poll_ready(at);
        self.schedule_replies(at, ready);
        self.wake_soon(at, Thread::Replica);
    }

    /// Polls a member's pending requests and sends the responses that are ready.
    pub(super) fn poll_served(&mut self, at: At) -> Checked {
        let ready = self.poll_ready(at);
        self.schedule_replies(at, ready);
        Ok(())
    }

    fn poll_ready(&mut self, at: At) -> Vec<(u64, At, Reply)> {
        let mut ready = Vec::new();
        let _entered = self.runtime.enter();
        let Some(running) = &mut self.members[at.member].running else { return ready };
        let mut context = Context::from_waker(Waker::noop());
        running.served.retain_mut(|served| match Pin::as_mut(&mut served.reply).poll(&mut context) {
            Poll::Ready(reply) => {
                ready.push((served.operation, served.gateway, reply));
                false
            }
            Poll::Pending => true,
        });
        ready
    }

    fn schedule_replies(&mut self, at: At, ready: Vec<(u64, At, Reply)>) {
        for (operation, gateway, reply) in ready {
            let delay = if gateway.member == at.member {
                0
            } else if self.network.is_cut(at.member, gateway.member) {
                continue;
            } else {
                self.network.delay(&mut self.random)
            };
            self.schedule(delay, Event::Response { gateway, operation, reply: Box::new(reply) });
        }
    }

    /// Delivers a raft message. A paused member processes it when it resumes.
    pub(super) fn deliver(&mut self, (from, sender): (usize, MemberId), to: At, message: &[u8]) -> Checked {
        // The connection is gone if the receiver has stopped or restarted.
        let member = &self.members[to.member];
        let Some(running) = member.running.as_ref().filter(|_| member.run == to.run) else { return Ok(()) };
        if running.consensus.is_removed(sender) {
            // The transport notifies the sender, which may not know that it was removed.
            let is_reachable = !self.network.is_cut(to.member, from) && self.members[from].id == sender;
            if is_reachable && running.consensus.confirms_removals() {
                let delay = self.network.delay(&mut self.random);
                let at = At { member: from, run: self.members[from].run };
                self.schedule(delay, Event::Refused(at));
            }
            return Ok(());
        }
        running.consensus.receive(message);
        if has_entries(message) {
            self.has_received(to.member);
        }
        self.trace.say(self.now, || describe(message));
        self.trace.step(self.now, "receive", &[to.member as u64, message.len() as u64]);
        self.wake_soon(to, Thread::Replica);
        Ok(())
    }

    /// Notifies a member that its messages were refused because it was removed.
    pub(super) fn refused(&mut self, at: At) {
        if let Some(running) = self.members[at.member].running.as_ref().filter(|_| self.is_running(at)) {
            self.trace.step(self.now, "refused", &[at.member as u64]);
            running.consensus.report_removed();
            self.wake_soon(at, Thread::Replica);
        }
    }
}

/// Formats a raft message for the trace.
fn describe(bytes: &[u8]) -> String {
    let mut message = raft::eraftpb::Message::default();
    if message.merge_from_bytes(bytes).is_err() {
        return "unreadable".to_owned();
    }
    let raft::eraftpb::Message { from, to, term, log_term, index, commit, reject, .. } = message;
    let kind = message.msg_type();
    let entries = message.entries.len();
    format!("{kind:?} {from}->{to} term {term} at {log_term}.{index} commit {commit} entries {entries} reject {reject}")
}
