//! A member's way to the leader of its own cell, or of the home.

use std::sync::{Arc, Weak};

use tailwater_api::cells::{LeaderRequest, LeaderResponse};
use tailwater_api::write::{Caller, command::Command};
use tailwater_consensus::{Applied, Consensus, ConsensusStatus, LeaseInfo, ProposeError, Reply, Right, WritePlane};
use tailwater_model::{LeaseId, MemberId, Position, Revision};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::World;
use super::nodes::REQUEST_TIMEOUT;

pub(super) struct Plane {
    world: Weak<World>,
    from: usize,
    cell: usize,
}

impl Plane {
    pub(super) fn new(world: &Arc<World>, from: usize, cell: usize) -> Self {
        Self { world: Arc::downgrade(world), from, cell }
    }

    fn world(&self) -> Arc<World> {
        self.world.upgrade().expect("the world outlives its tasks")
    }

    /// Returns a member in reach that believes it leads. That may be a former leader.
    fn any_leader(&self) -> Option<(usize, Consensus)> {
        let world = self.world();
        let (members, nodes) = (world.members(self.cell), world.nodes.lock());
        let in_reach =
            members.into_iter().filter(|to| *to == self.from || !nodes[*to].is_cut && !nodes[self.from].is_cut);
        let running = in_reach.filter_map(|to| Some((to, nodes[to].consensus.clone()?)));
        let mut leaders: Vec<_> = running.filter(|(_, it)| it.status().leader == it.member_id()).collect();
        (!leaders.is_empty()).then(|| leaders.swap_remove(world.index(leaders.len())))
    }

    /// Runs `request` in the leader's process. It is only repeated if it had no effect.
    fn ask<T: Send + 'static>(
        &self,
        request: impl for<'a> Fn(&'a dyn WritePlane) -> Reply<'a, T> + Clone + Send + Sync + 'static,
    ) -> Reply<'_, T> {
        let asking = async move {
            loop {
                let world = self.world();
                world.delay().await;
                if let Some((leader, consensus)) = self.any_leader() {
                    let ((reply, answer), request) = (oneshot::channel(), request.clone());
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

impl WritePlane for Plane {
    fn propose_as(&self, caller: Option<Caller>, command: Command) -> Reply<'_, Applied> {
        self.propose_above(Revision(0), caller, command)
    }

    fn propose_above(&self, floor: Revision, caller: Option<Caller>, command: Command) -> Reply<'_, Applied> {
        self.ask(move |leader| leader.propose_above(floor, caller.clone(), command.clone()))
    }

    fn ask_cells(&self, request: LeaderRequest) -> Reply<'_, LeaderResponse> {
        Box::pin(async move {
            let asked = request.clone();
            let mut answer = self.ask(move |leader| leader.ask_cells(asked.clone())).await?;
            answer.word.iter_mut().for_each(|word| self.world().spoil_word(&request, word));
            Ok(answer)
        })
    }

    fn barrier(&self) -> Reply<'_, Position> {
        self.ask(|leader| leader.barrier())
    }

    fn lease_keep_alive(&self, id: LeaseId) -> Reply<'_, Option<i64>> {
        self.ask(move |leader| leader.lease_keep_alive(id))
    }

    fn lease_time_to_live(&self, id: LeaseId, keys: bool) -> Reply<'_, Option<LeaseInfo>> {
        self.ask(move |leader| leader.lease_time_to_live(id, keys))
    }

    fn check_lease(&self, caller: Caller, right: Right, id: Option<LeaseId>) -> Reply<'_, ()> {
        self.ask(move |leader| leader.check_lease(caller.clone(), right, id))
    }

    fn leases(&self) -> Reply<'_, Vec<LeaseId>> {
        self.ask(|leader| leader.leases())
    }

    fn move_leader(&self, to: MemberId) -> Reply<'_, ()> {
        self.ask(move |leader| leader.move_leader(to))
    }

    fn status(&self) -> ConsensusStatus {
        self.world().nodes.lock()[self.from].consensus.as_ref().expect("its gateway runs").status()
    }
}
