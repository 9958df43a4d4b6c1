//! A leader that stays tells what became of a write.

use tailwater_api::write::RequestId;
use tailwater_plane::Plane;
use tailwater_plane::route::{Outcome, Step};
use tailwater_plane::settling::RequestIds;

use super::cluster::{Call, Cluster};
use super::*;

struct Sender {
    cluster: Cluster,
    leader: u64,
    ids: RequestIds,
}

impl Sender {
    fn new() -> Self {
        let mut cluster = Cluster::new(3);
        let leader = cluster.leader();
        cluster.put(leader, "first");
        Self { cluster, leader, ids: RequestIds::new(9) }
    }

    fn id(&mut self) -> RequestId {
        self.ids.next(self.cluster.node(self.leader).consensus.known_log().unwrap()).unwrap()
    }

    fn begin(&mut self, step: Step) -> Call<Outcome<Applied>> {
        let leader = self.cluster.node(self.leader).consensus.clone();
        self.cluster.call(async move { step.take_at(&leader, Proposal::internal(put("key", 0))).await })
    }

    fn take(&mut self, step: Step) -> Outcome<Applied> {
        let call = self.begin(step);
        self.cluster.wait(call)
    }
}

#[test]
fn a_write_that_arrives_after_it_was_settled_is_refused() {
    let mut sender = Sender::new();
    let (late, other) = (sender.id(), sender.id());
    assert!(matches!(sender.take(Step::Settle(late)), Outcome::NoEffect));
    assert!(matches!(sender.take(Step::SendWithId(late)), Outcome::Failed(ProposeError::LeaderChanged)));
    assert!(matches!(sender.take(Step::SendWithId(other)), Outcome::Answered(applied) if revision(&applied) == 3));
}

#[test]
fn a_write_that_the_leader_has_taken_is_awaited() {
    let mut sender = Sender::new();
    let id = sender.id();
    drop(sender.begin(Step::SendWithId(id)));
    assert!(matches!(sender.take(Step::Settle(id)), Outcome::Answered(applied) if revision(&applied) == 3));
}

#[test]
fn after_a_forgotten_refusal_only_a_fresh_id_is_taken() {
    let mut sender = Sender::new();
    sender.cluster.node(sender.leader).limit_refusals(1);
    let [forgotten, kept, unasked] = [(); 3].map(|()| sender.id());
    for id in [forgotten, kept] {
        assert!(matches!(sender.take(Step::Settle(id)), Outcome::NoEffect));
    }
    for id in [forgotten, kept, unasked] {
        assert!(matches!(sender.take(Step::SendWithId(id)), Outcome::Failed(ProposeError::LeaderChanged)));
        assert!(matches!(sender.take(Step::Settle(id)), Outcome::NoEffect));
    }
    // No client has written meanwhile.
    let fresh = sender.id();
    assert!(matches!(sender.take(Step::SendWithId(fresh)), Outcome::Answered(applied) if revision(&applied) == 3));
}

#[test]
fn an_id_that_is_wrong_about_the_log_is_not_accepted() {
    let mut sender = Sender::new();
    let id = sender.id();
    let wrong = [
        RequestId { leader: 50, ..id },
        RequestId { term: id.term - 1, ..id },
        RequestId { history: !id.history, ..id },
        RequestId { position: id.position + 100, ..id },
    ];
    for id in wrong {
        assert!(matches!(sender.take(Step::SendWithId(id)), Outcome::Unsupported), "{id:?}");
    }
}
