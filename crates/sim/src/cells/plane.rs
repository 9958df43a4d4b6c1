//! A member's connection to the leader of its own cell, or of another cell.

use std::borrow::Cow;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt as _};
use tailwater_api::cells::{Cell, leader_request};
use tailwater_api::write::{RequestId, command::Command};
use tailwater_cells::Coordinator;
use tailwater_consensus::Consensus;
use tailwater_model::Term;
use tailwater_plane::route::{Next, Outcome, Repeat, Route, Step};
use tailwater_plane::settling::{KnownLog, Settled};
use tailwater_plane::{ConsensusStatus, Plane, Proposal, ProposeError, Reply, Request, Response};
use tailwater_state::Applied;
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
    fn any_leader(&self) -> Option<(usize, Consensus, Coordinator)> {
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
        let running =
            in_reach.filter_map(|to| Some((to, nodes[to].consensus.clone()?, nodes[to].coordinator.clone()?)));
        let mut leaders: Vec<_> = running.filter(|(_, it, _)| it.status().leader == it.member_id()).collect();
        (!leaders.is_empty()).then(|| leaders.swap_remove(world.index(leaders.len())))
    }

    /// Takes the steps of a [`Route`], each in the process of a leader.
    fn ask<T: Send + 'static>(
        &self,
        repeat: Repeat,
        take: impl for<'a> Fn(&'a Coordinator, Step) -> BoxFuture<'a, Outcome<T>> + Clone + Send + Sync + 'static,
    ) -> Reply<'_, T> {
        let asking = async move {
            let mut route = Route::new(repeat);
            loop {
                let world = self.world();
                world.delay().await;
                if let Some((leader, consensus, coordinator)) = self.any_leader() {
                    let log = self.known_log().map(|log| KnownLog { leader: consensus.member_id(), ..log });
                    let step = route.step(|| world.request_ids.next(log?));
                    let term = consensus.status().term;
                    // This task outlives a crash of the leader, and must not keep its database open.
                    drop(consensus);
                    let (reply, outcome) = oneshot::channel();
                    let take = take.clone();
                    let known = world.clone();
                    world.spawn_in(leader, async move {
                        drop(reply.send(known.noting_given_up(leader, take(&coordinator, step)).await));
                    });
                    let outcome = tokio::select! {
                        biased;
                        outcome = outcome => outcome.ok(),
                        () = self.successor_after(term), if step != Step::Send => None,
                    };
                    world.delay().await;
                    match route.on_outcome(outcome.unwrap_or(Outcome::Failed(ProposeError::LeaderChanged))) {
                        Next::Done(result) => return result,
                        Next::Unknown => return Err(ProposeError::LeaderChanged),
                        Next::Now => continue,
                        Next::Later => {}
                    }
                }
                sleep(world.millis(20, 80)).await;
            }
        };
        Box::pin(async { timeout(REQUEST_TIMEOUT, asking).await.unwrap_or(Err(ProposeError::Timeout)) })
    }

    async fn successor_after(&self, term: Term) {
        while self.known_log().is_none_or(|log| log.term <= term) {
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Returns the sending member, if it is in the cell that it asks.
    fn own(&self) -> Option<Consensus> {
        self.world().nodes.lock()[self.from].consensus.clone().filter(|_| self.urls.is_none())
    }
}

impl Plane for SimPlane {
    fn propose<'a>(&'a self, proposal: Proposal<'a>) -> Reply<'a, Applied> {
        if proposal.id.is_some() {
            return Box::pin(async move {
                let own = self.own().ok_or(ProposeError::NoLeader)?;
                self.world().noting_given_up(self.from, own.propose(proposal)).await
            });
        }
        let Proposal { command, caller, floor, flow, .. } = proposal;
        let mut command = command.into_owned();
        self.world().spoil_repair(&mut command);
        if let Some(alarm) = self.alarm_instead_of(&command) {
            let raising = self.propose(Proposal::internal(alarm));
            return Box::pin(async { raising.await.and(Err(tailwater_state::ApplyError::NoSpace.into())) });
        }
        let repeat = Repeat::of(&command);
        let proposal = Proposal { command: Cow::Owned(command), caller, floor, flow, stages: None, id: None };
        self.ask(repeat, move |leader, step| step.take_at(leader, proposal.clone()).boxed())
    }

    fn handles_ids(&self) -> bool {
        true
    }

    fn known_log(&self) -> Option<KnownLog> {
        self.own()?.known_log()
    }

    fn settle(&self, id: RequestId) -> Reply<'_, Settled> {
        self.ask(Repeat::Harmless, move |leader, _| leader.settle(id).map(Outcome::from).boxed())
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
            if let Request::Cells(request) = &request
                && let Some(leader_request::Request::Contact(_)) = request.request
            {
                self.world().delay_contact(self.from, self.cell).await?;
            }
            let asked = request.clone();
            // Callers must also cope with a lost answer, so nothing is repeated for them.
            let asking =
                self.ask(Repeat::Never, move |leader, _| leader.ask_leader(asked.clone()).map(Outcome::from).boxed());
            let mut response = asking.await?;
            if let (Request::Cells(request), Response::Cells(answer)) = (&request, &mut response) {
                if let Some(home_state) = &mut answer.home_state {
                    self.world().spoil_home_state(request, home_state);
                    self.world().check_home_state(self.from, home_state);
                }
                self.world().spoil_answer(answer);
                self.world().spoil_move_answer(self.cell, answer);
            }
            Ok(response)
        })
    }

    fn alarm_instead_of(&self, command: &Command) -> Option<Command> {
        self.world().alarm_instead_of(self.from, command)
    }

    fn status(&self) -> ConsensusStatus {
        self.world().nodes.lock()[self.from].consensus.as_ref().expect("its gateway runs").status()
    }
}
