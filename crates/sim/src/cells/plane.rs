//! A member's connection to the leader of its own cell, or of another cell.

use std::borrow::Cow;
use std::sync::{Arc, Weak};

use tailwater_api::cells::{Cell, leader_request};
use tailwater_api::write::command::Command;
use tailwater_consensus::plane::{Plane, Proposal, Request, Response};
use tailwater_consensus::{Applied, Consensus, ConsensusStatus, ProposeError, Reply};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::World;
use super::nodes::REQUEST_TIMEOUT;

#[derive(Clone)]
pub(super) struct SimPlane {
    world: Weak<World>,
    from: usize,
    cell: usize,
    /// The URLs to connect to, one of which must be a member's peer URL. `None` when connecting to the member's own
    /// cell.
    urls: Option<Vec<String>>,
}

impl SimPlane {
    pub(super) fn new(world: &Arc<World>, from: usize, cell: usize) -> Self {
        Self { world: Arc::downgrade(world), from, cell, urls: None }
    }

    pub(super) fn to(world: Weak<World>, from: usize, cell: &Cell) -> Self {
        let index = usize::try_from(cell.cluster_id).expect("a small ID") - 1;
        Self { world, from, cell: index, urls: Some(cell.peer_urls.clone()) }
    }

    fn world(&self) -> Arc<World> {
        self.world.upgrade().expect("the world outlives its tasks")
    }

    /// Returns a reachable member that considers itself the leader. It may be a deposed leader.
    fn any_leader(&self) -> Option<(usize, Consensus)> {
        let world = self.world();
        let is_found =
            |urls: &Vec<String>| world.members(self.cell).iter().any(|it| urls.contains(&world.peer_url(*it)));
        if !self.urls.as_ref().is_none_or(is_found) {
            return None;
        }
        let members = world.members(self.cell);
        let nodes = world.nodes.lock();
        let in_reach =
            members.into_iter().filter(|to| *to == self.from || !nodes[*to].is_cut && !nodes[self.from].is_cut);
        let running = in_reach.filter_map(|to| Some((to, nodes[to].consensus.clone()?)));
        let mut leaders: Vec<_> = running.filter(|(_, it)| it.status().leader == it.member_id()).collect();
        (!leaders.is_empty()).then(|| leaders.swap_remove(world.index(leaders.len())))
    }

    /// Runs `request` in the leader's process. The request is only retried if it had no effect.
    fn ask<T: Send + 'static>(
        &self,
        request: impl for<'a> Fn(&'a dyn Plane) -> Reply<'a, T> + Clone + Send + Sync + 'static,
    ) -> Reply<'_, T> {
        let asking = async move {
            loop {
                let world = self.world();
                world.delay().await;
                if let Some((leader, consensus)) = self.any_leader() {
                    let (reply, answer) = oneshot::channel();
                    let request = request.clone();
                    world.spawn_in(leader, async move { drop(reply.send(request(&consensus).await)) });
                    let answer = answer.await.unwrap_or(Err(ProposeError::LeaderChanged));
                    world.delay().await;
                    if !matches!(answer, Err(ProposeError::NoLeader)) {
                        return answer;
                    }
                }
                sleep(world.millis(20, 80)).await;
            }
        };
        Box::pin(async { timeout(REQUEST_TIMEOUT, asking).await.unwrap_or(Err(ProposeError::Timeout)) })
    }
}

impl Plane for SimPlane {
    fn propose<'a>(&'a self, proposal: Proposal<'a>) -> Reply<'a, Applied> {
        let Proposal { command, caller, floor, flow, .. } = proposal;
        let mut command = command.into_owned();
        self.world().spoil_repair(&mut command);
        self.ask(move |leader| {
            leader.propose(Proposal {
                command: Cow::Owned(command.clone()),
                caller: caller.clone(),
                floor,
                flow,
                stages: None,
            })
        })
    }

    fn ask_leader(&self, mut request: Request) -> Reply<'_, Response> {
        if let Request::Cells(request) = &mut request {
            self.world().spoil_question(request);
        }
        Box::pin(async move {
            if let Request::Cells(request) = &mut request
                && let Some(leader_request::Request::Moving(request)) = &mut request.request
            {
                self.world().spoil_move_request(self.cell, request);
                self.world().disturb(self, request).await;
            }
            let asked = request.clone();
            let mut response = self.ask(move |leader| leader.ask_leader(asked.clone())).await?;
            if let (Request::Cells(request), Response::Cells(answer)) = (&request, &mut response) {
                if let Some(word) = &mut answer.word {
                    self.world().spoil_word(request, word);
                }
                self.world().spoil_answer(answer);
                self.world().spoil_move_answer(self.cell, answer);
            }
            Ok(response)
        })
    }

    fn alarm_instead_of(&self, _: &Command) -> Option<Command> {
        None
    }

    fn status(&self) -> ConsensusStatus {
        self.world().nodes.lock()[self.from].consensus.as_ref().expect("its gateway runs").status()
    }
}
