//! Tests what relays and followers pass on: request IDs, and barriers.

use tailwater_api::write::RequestId;
use tailwater_model::Term;
use tailwater_plane::reads::{Commit, Follower, Witness};
use tailwater_plane::settling::{KnownLog, Settled};

use super::*;

const LEADER: MemberId = MemberId(2);
const FOLLOWER: MemberId = MemberId(3);
const RELAY: MemberId = MemberId(50);
const TERM: Term = Term(7);
/// The position with which the leader answers a witness. Its answer to a plain barrier is 1.
const WITNESSED: Position = Position(2);

/// A leader that records the IDs of its writes.
#[derive(Default)]
struct Leader {
    proposed: Mutex<Vec<Option<RequestId>>>,
    /// While set, writes and witnesses get no answer.
    holds: watch::Sender<bool>,
}

impl Leader {
    async fn answer<T>(&self, value: T) -> Result<T, ProposeError> {
        drop(self.holds.subscribe().wait_for(|holds| !*holds).await);
        Ok(value)
    }
}

impl Plane for Leader {
    fn propose<'a>(&'a self, proposal: Proposal<'a>) -> Reply<'a, Applied> {
        self.proposed.lock().push(proposal.id.copied());
        Box::pin(self.answer(Applied { position: Position(1), answer: Answer::Done }))
    }

    fn ask_leader(&self, request: Request) -> Reply<'_, Response> {
        let Request::Witnessed(witness) = request else {
            return Box::pin(async { Ok(Response::Barrier(Position(1))) });
        };
        assert_eq!(witness, Witness { member: FOLLOWER, term: TERM });
        Box::pin(self.answer(Response::Witnessed(Commit { position: WITNESSED, term: TERM })))
    }

    fn handles_ids(&self) -> bool {
        true
    }

    fn settle(&self, id: RequestId) -> Reply<'_, Settled> {
        assert_eq!(*self.proposed.lock(), [Some(id)]);
        Box::pin(async { Ok(Settled::Applied(Applied { position: Position(1), answer: Answer::Done })) })
    }

    fn alarm_instead_of(&self, _: &Command) -> Option<Command> {
        None
    }

    fn status(&self) -> ConsensusStatus {
        ConsensusStatus { leader: LEADER, ..Default::default() }
    }
}

#[derive(Default)]
struct Voter {
    lacks_quorum: AtomicBool,
    learned: Mutex<Option<Commit>>,
}

impl Follower for Voter {
    fn witness(&self) -> Option<Witness> {
        Some(Witness { member: FOLLOWER, term: TERM })
    }

    fn makes_quorum(&self) -> bool {
        !self.lacks_quorum.load(Ordering::SeqCst)
    }

    fn learn_commit(&self, commit: Commit) {
        *self.learned.lock() = Some(commit);
    }
}

/// Returns a fanout's router, which sends to `target` and believes that `leader` leads.
fn fanout(nodes: &[&Served], target: MemberId, leader: MemberId) -> Router {
    let router = router(None, nodes, |_| {});
    router.learn_log_from(move || KnownLog { leader, term: TERM, ..KnownLog::default() });
    router.set_leader(target);
    router
}

fn follower(leader: &Served, voter: Arc<Voter>) -> Served {
    Served::serve(CLUSTER, FOLLOWER.0, |greeter| {
        greeter.directory().set_members(std::slice::from_ref(&leader.member));
        let (replica, config) = (Replica::with_leader(LEADER.0), RouterConfig::new(PATIENCE));
        let router = Router::of_member(replica.clone(), voter, greeter.clone(), config, Handle::current());
        WriteService::new(replica, Some(router), greeter, WriteServiceConfig::default())
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_is_settled_by_another_way_when_its_relay_is_lost() {
    let replica = Arc::new(Leader { holds: watch::Sender::new(true), ..Leader::default() });
    let leader = Served::start(LEADER.0, replica.clone());
    let relay = Served::relay(RELAY.0, fanout(&[&leader], LEADER, LEADER));
    let router = fanout(&[&relay, &leader], RELAY, LEADER);
    let losing = async {
        until("the leader has the write", async || !replica.proposed.lock().is_empty()).await;
        relay.stop().await;
    };
    let (applied, ()) = tokio::join!(router.propose(Proposal::internal(put("a"))), losing);
    applied.expect("settled");
    assert!(matches!(replica.proposed.lock()[..], [Some(id)] if id.leader == LEADER.0));
    leader.stop().await;
}

/// A fanout of 0.6.0 names its relay in the ID.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_relay_makes_its_own_id_after_refusing_one_that_names_the_relay() {
    let replica = Arc::new(Leader::default());
    let leader = Served::start(LEADER.0, replica.clone());
    let relay = Served::relay(RELAY.0, fanout(&[&leader], LEADER, LEADER));
    let router = fanout(&[&relay], RELAY, RELAY);
    router.propose(Proposal::internal(put("a"))).await.expect("answered");
    assert!(matches!(replica.proposed.lock()[..], [Some(id)] if id.leader == LEADER.0));
    relay.stop().await;
    leader.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_go_through_the_follower_unless_it_is_silent_or_refuses() {
    let (replica, voter) = (Arc::new(Leader::default()), Arc::new(Voter::default()));
    let leader = Served::start(LEADER.0, replica.clone());
    let follower = follower(&leader, voter.clone());
    let router = fanout(&[&leader, &follower], LEADER, LEADER);
    router.read_through(Some(FOLLOWER), LEADER);
    let is_witnessed = async || barrier(&router).await.expect("passed") == WITNESSED;
    let through_follower = async || {
        drop(router.take_reach());
        is_witnessed().await && router.take_reach().answered.is_none()
    };

    until("the follower confirms, which says nothing about the route", through_follower).await;
    assert_eq!(*voter.learned.lock(), Some(Commit { position: WITNESSED, term: TERM }));

    replica.holds.send_replace(true);
    assert!(!is_witnessed().await);
    replica.holds.send_replace(false);
    until("the follower confirms again", through_follower).await;

    voter.lacks_quorum.store(true, Ordering::SeqCst);
    assert!(!is_witnessed().await);
    assert!(router.take_reach().failed.is_empty());
    follower.stop().await;
    leader.stop().await;
}
