//! Runs the router's core for the clients' writes.

use std::collections::BTreeMap;

use tailwater_api::write::command::Command;
use tailwater_consensus::Consensus;
use tailwater_model::MemberId;
use tailwater_plane::Plane as _;
use tailwater_plane::ProposeError;
use tailwater_plane::route::{Next, Outcome, Repeat, Route};
use tailwater_plane::settling::RequestIds;
use tailwater_state::Applied;

use super::{Event, World};
use crate::member::At;
use crate::operation::{Ask, Reply};
use crate::violation::Checked;

/// How often a router looks for a new leader, and how long it tries, in microseconds.
const LOOK: u64 = 50_000;
const TIMEOUT: u64 = 3_000_000;

pub(super) struct Routes {
    ids: RequestIds,
    by_operation: BTreeMap<u64, Routed>,
}

struct Routed {
    gateway: At,
    command: Command,
    route: Route,
    deadline: u64,
    steps: u64,
    /// The member that has the current step, or `None` between two steps.
    asked: Option<MemberId>,
}

impl Default for Routes {
    fn default() -> Self {
        Self { ids: RequestIds::new(1), by_operation: BTreeMap::new() }
    }
}

impl World {
    pub(super) fn route(&mut self, gateway: At, operation: u64, command: Command) -> Checked {
        let route = Route::new(Repeat::of(&command));
        let routed = Routed { gateway, command, route, deadline: self.now + TIMEOUT, steps: 0, asked: None };
        self.routes.by_operation.insert(operation, routed);
        self.look_at_route(operation)
    }

    pub(super) fn look_at_route(&mut self, operation: u64) -> Checked {
        let Some(routed) = self.routes.by_operation.get(&operation) else { return Ok(()) };
        let Routed { gateway, asked, steps, deadline, .. } = *routed;
        let Some(own) = self.replica_at(gateway).filter(|_| self.now < deadline) else {
            let error = if asked.is_some() { ProposeError::Timeout } else { routed.route.give_up() };
            return self.end_route(operation, Err(error));
        };
        self.schedule(LOOK, Event::Route(operation));
        let leader = own.status().leader;
        match asked {
            _ if leader == MemberId(0) => Ok(()),
            None => self.take_step(operation, &own),
            Some(asked) if asked == leader => Ok(()),
            Some(_) => self.step_ended(operation, steps, Outcome::Failed(ProposeError::LeaderChanged)),
        }
    }

    pub(super) fn step_ended(&mut self, operation: u64, number: u64, outcome: Outcome<Applied>) -> Checked {
        let is_current = |routed: &&mut Routed| routed.steps == number && routed.asked.is_some();
        let Some(routed) = self.routes.by_operation.get_mut(&operation).filter(is_current) else { return Ok(()) };
        routed.asked = None;
        match routed.route.on_outcome(outcome) {
            Next::Done(result) => self.end_route(operation, result),
            Next::Unknown => self.end_route(operation, Err(ProposeError::LeaderChanged)),
            Next::Now | Next::Later => Ok(()),
        }
    }

    fn take_step(&mut self, operation: u64, own: &Consensus) -> Checked {
        let Routes { ids, by_operation } = &mut self.routes;
        let routed = by_operation.get_mut(&operation).expect("it is under way");
        routed.asked = Some(own.status().leader);
        routed.steps += 1;
        let step = routed.route.step(|| ids.next(own.known_log()?));
        let (gateway, ask) = (routed.gateway, Ask::Step(routed.steps, step, routed.command.clone()));
        self.send_request(gateway, operation, ask)
    }

    fn end_route(&mut self, operation: u64, result: Result<Applied, ProposeError>) -> Checked {
        let routed = self.routes.by_operation.remove(&operation).expect("it is under way");
        self.response(routed.gateway, operation, Reply::Proposed(result))
    }

    fn replica_at(&self, at: At) -> Option<Consensus> {
        Some(self.members[at.member].running.as_ref().filter(|_| self.is_running(at))?.consensus.clone())
    }
}
