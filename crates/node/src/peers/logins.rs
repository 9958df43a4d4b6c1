//! Handles logins on nodes that hold only redacted secrets. Such a node asks a member or relay that has the real
//! secrets to check the credentials. A node that has inherited JWTs, and so has no key, always asks a member.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rand::seq::SliceRandom as _;
use tailwater_eventlog::LocalSource;
use tailwater_fanout::{Fanout, ReadSnapshot};
use tailwater_model::{Fact, Member, Position, Source as _};
use tailwater_rpc::status::{Code, Fault};
use tailwater_service::auth::{AuthDelegate, AuthTeller, LoginForwarder};
use tailwater_state::{Authenticated, Shown};
use tailwater_transport::{Directory, HashFailed, LinkConfig, LoginChecker, LoginLink};
use tokio::sync::{OnceCell, Semaphore};

use crate::peers::in_turn;
use crate::peers::snapshots::{fault, status};

/// Per-node timeout, long enough to allow for password checks queuing up on that node.
const TIMEOUT: Duration = Duration::from_secs(5);
/// A check leaves the shared connection if that is silent for this long, or takes this long to open.
const SILENCE_MAX: Duration = Duration::from_millis(700);
/// Logins wait in one of this many queues, by the user's name, so that one user's crowd doesn't delay the others.
const QUEUES: u8 = 64;
/// Each queue may have this many checks in flight, and all queues share some more. A member handles them on the thread
/// that carries raft's messages, so a larger burst would delay writes.
const OWN_CHECKS: usize = 2;
const SHARED_CHECKS: usize = 32;

/// The auth state of a member, with or without a read plane.
pub(crate) fn of_member(source: LocalSource) -> AuthTeller {
    Box::new(move || {
        let (at, facts) = source.transfer_begin().ok()?;
        facts.into_iter().find_map(|fact| if let Fact::Auth(auth) = fact { Some((at.position, auth)) } else { None })
    })
}

/// The auth state of a relay.
pub(crate) fn of_relay(fanout: Fanout) -> AuthTeller {
    Box::new(move || {
        let snapshot = fanout.snapshot();
        fanout.is_ready().then(|| (snapshot.cursor.position, (*snapshot.auth).clone()))
    })
}

/// Returns the handler that checks credentials for other nodes.
pub(crate) fn answer(delegate: Arc<AuthDelegate>) -> LoginChecker {
    Box::new(move |at, shown| {
        let delegate = delegate.clone();
        Box::pin(async move { delegate.check(at, shown).await.map_err(|fault| status(&fault)) })
    })
}

/// Returns the handler with which a member issues and verifies JWTs for other nodes.
pub(crate) fn answer_jwts(delegate: Arc<AuthDelegate>) -> LoginChecker {
    Box::new(move |at, shown| {
        let delegate = delegate.clone();
        Box::pin(async move { delegate.check_jwt(at, shown).await.map_err(|fault| status(&fault)) })
    })
}

/// Sorts the nodes by preference. The upstream relay comes first, because it may be the only reachable node. Members
/// follow in random order to spread the load. The leader is the busiest, so it comes last.
fn preferred(known: Vec<Member>, seen: &ReadSnapshot) -> Vec<Member> {
    let rank = |node: &Member| match seen.members.iter().any(|member| member.id == node.id) {
        false => 0,
        true if seen.leader == Some(node.id) => 2,
        true => 1,
    };
    let mut nodes = known;
    nodes.shuffle(&mut rand::rng());
    nodes.sort_by_key(rank);
    nodes
}

/// The kind of token that a [`Forwarder`] has issued and verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TokenKind {
    Simple,
    Jwt,
}

/// Has other nodes check credentials. All checks share one connection for as long as it works.
pub(crate) struct Forwarder {
    kind: TokenKind,
    fanout: Fanout,
    directory: Arc<Directory>,
    link: LinkConfig,
    shared: Mutex<Arc<OnceCell<LoginLink>>>,
    /// The last queue is for tokens.
    queues: Vec<Semaphore>,
    shared_checks: Semaphore,
    hasher: RandomState,
}

impl Forwarder {
    pub(crate) fn new(kind: TokenKind, fanout: Fanout, directory: Arc<Directory>, link: LinkConfig) -> Arc<Self> {
        let queues = (0..=QUEUES).map(|_| Semaphore::new(OWN_CHECKS)).collect();
        let shared_checks = Semaphore::new(SHARED_CHECKS);
        let hasher = RandomState::new();
        Arc::new(Self { kind, fanout, directory, link, shared: Mutex::default(), queues, shared_checks, hasher })
    }

    /// Returns the function that asks for this node's clients.
    pub(crate) fn for_clients(self: Arc<Self>) -> LoginForwarder {
        Box::new(move |shown| Box::pin(self.clone().ask(Position(0), shown)))
    }

    /// Returns the handler that asks for the nodes that follow this relay.
    pub(crate) fn for_readers(self: Arc<Self>) -> LoginChecker {
        Box::new(move |at, shown| {
            let asked = self.clone().ask(at, shown);
            Box::pin(async { asked.await.map_err(|fault| status(&fault)) })
        })
    }

    /// The check uses the state at `at` or later, and none older than this node's.
    ///
    /// # Errors
    /// Fails if no node can check the credentials. The last failure is converted into a client error.
    async fn ask(self: Arc<Self>, at: Position, shown: Shown) -> Result<Option<Authenticated>, Fault> {
        let seen = self.fanout.snapshot();
        let at = at.max(seen.cursor.position);
        let queue = match &shown {
            Shown::Password { name, .. } => self.hasher.hash_one(name).to_le_bytes()[0] % QUEUES,
            Shown::Token(_) => QUEUES,
        };
        let _turn = tokio::select! {
            biased;
            turn = self.queues[usize::from(queue)].acquire() => turn,
            turn = self.shared_checks.acquire() => turn,
        };
        if let Ok(answer) = Box::pin(self.ask_shared(&seen, at, shown.clone())).await {
            return Ok(answer);
        }
        Box::pin(self.ask_in_turn(&seen, at, &shown)).await.map_err(|failed| match failed {
            HashFailed::Failed(status) if status.code() != tonic::Code::Unimplemented => fault(&status),
            failed => {
                Fault::Other(Code::Unavailable, format!("tailwater: no member is available to check logins: {failed}"))
            }
        })
    }

    async fn ask_shared(
        &self,
        seen: &ReadSnapshot,
        at: Position,
        shown: Shown,
    ) -> Result<Option<Authenticated>, HashFailed> {
        let shared = self.shared.lock().clone();
        let opening = shared.get_or_try_init(|| Box::pin(self.in_turn(seen, |url| self.open(url))));
        let link = tokio::time::timeout(SILENCE_MAX, opening).await.map_err(|_| HashFailed::Silent)??;
        tokio::select! {
            answer = link.check(at, shown) => answer,
            () = link.silent_for(SILENCE_MAX) => Err(HashFailed::Silent),
        }
    }

    /// Tries each node until one can check the credentials. Its connection becomes the shared one.
    async fn ask_in_turn(
        &self,
        seen: &ReadSnapshot,
        at: Position,
        shown: &Shown,
    ) -> Result<Option<Authenticated>, HashFailed> {
        let question = |url| async move {
            let link = self.open(url).await?;
            let answer = link.check(at, shown.clone()).await?;
            *self.shared.lock() = Arc::new(link.into());
            Ok(answer)
        };
        self.in_turn(seen, question).await
    }

    async fn open(&self, url: String) -> Result<LoginLink, HashFailed> {
        let link = LoginLink::open(&url, self.directory.cluster_id(), TIMEOUT, &self.link).await?;
        Ok(if self.kind == TokenKind::Jwt { link.for_jwts() } else { link })
    }

    async fn in_turn<A, F: Future<Output = Result<A, HashFailed>>>(
        &self,
        seen: &ReadSnapshot,
        question: impl Fn(String) -> F,
    ) -> Result<A, HashFailed> {
        let nodes = preferred(self.directory.members(), seen);
        in_turn::ask_among(nodes, self.directory.cluster_id(), &self.link, question, |_| false).await
    }
}

#[cfg(test)]
mod tests {
    use tailwater_model::MemberId;

    use super::*;

    #[test]
    fn a_relay_is_asked_first_and_the_leader_last() {
        let member = |id| Member { id: MemberId(id), ..Default::default() };
        let members = vec![member(1), member(2), member(3)];
        let seen = ReadSnapshot { members: members.clone(), leader: Some(MemberId(1)), ..Default::default() };
        let known = [members, vec![member(9)]].concat();
        let ids: Vec<u64> = preferred(known, &seen).iter().map(|node| node.id.0).collect();
        assert_eq!((ids[0], ids[3], ids.len()), (9, 1, 4));
    }
}
