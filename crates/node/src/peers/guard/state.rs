//! What the guard of the peer port reads from the state of a member or relay.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use futures_util::FutureExt as _;
use tailwater_api::tail::policy::Needs;
use tailwater_consensus::Consensus;
use tailwater_eventlog::LocalSource;
use tailwater_fanout::Fanout;
use tailwater_model::{CellTable, Fact, Member};
use tailwater_transport::{Directory, Registered};

use crate::settings::Inheritance;

/// The first three methods are called for each frame of a stranger's stream.
pub(crate) trait NodeState: Send + Sync {
    /// Whether auth is on, as far as this node has come.
    fn has_auth(&self) -> bool;

    /// Whether this node has come far enough for that to count. Once true, it stays so.
    fn knows_auth(&self) -> bool;

    fn inherits_need_for_certificates(&self) -> bool;

    /// Whether the members say that clients have certificates from the authority of peers.
    fn inherits_shared_authority(&self) -> bool;

    fn has_users(&self) -> bool;

    /// Returns the peer URLs of the members of all cells.
    fn registered(&self) -> Vec<Registered>;

    fn own_registered_urls(&self) -> Vec<String>;
}

pub(crate) struct MemberState {
    pub(crate) consensus: Consensus,
    pub(crate) directory: Arc<Directory>,
    /// The members at the time the data directory was created.
    pub(crate) first_members: Vec<Member>,
    pub(crate) source: Arc<OnceLock<LocalSource>>,
    /// Whether the member has applied every entry that it knew to be committed at its start.
    pub(crate) is_caught_up: Box<dyn Fn() -> bool + Send + Sync>,
    pub(crate) knows_auth: AtomicBool,
}

pub(crate) struct RelayState {
    fanout: Fanout,
    directory: Arc<Directory>,
    inheritance: Arc<Inheritance>,
    knows_auth: AtomicBool,
    had_auth: AtomicBool,
}

impl MemberState {
    fn has_fact(&self, is_wanted: impl Fn(&Fact) -> bool) -> bool {
        self.source.get().is_some_and(|source| source.tail.snapshot().1.iter().any(is_wanted))
    }

    fn is_own(&self, member: &Member) -> bool {
        member.id == self.consensus.member_id()
    }

    /// A new member passes through earlier lists of members, until it applies the entry that has added it.
    fn members(&self) -> Vec<Member> {
        let mut members = self.directory.members();
        if !members.iter().any(|member| self.is_own(member)) {
            members.extend_from_slice(&self.first_members);
        }
        members
    }
}

impl NodeState for MemberState {
    fn has_auth(&self) -> bool {
        self.source.get().is_some_and(|source| source.tail.has_auth())
    }

    /// A new member and a new mirror get keys before they get the entry that has enabled auth.
    fn knows_auth(&self) -> bool {
        let adds_this =
            |fact: &Fact| matches!(fact, Fact::Members(members) if members.iter().any(|it| self.is_own(it)));
        let awaits_etcd = || self.consensus.mirror().borrow().state.awaits_first_copy();
        latch(&self.knows_auth, || (self.is_caught_up)() && self.has_fact(adds_this) && !awaits_etcd())
    }

    fn inherits_need_for_certificates(&self) -> bool {
        false
    }

    fn inherits_shared_authority(&self) -> bool {
        false
    }

    fn has_users(&self) -> bool {
        self.has_fact(|fact| matches!(fact, Fact::Auth(auth) if !auth.users.is_empty()))
    }

    fn registered(&self) -> Vec<Registered> {
        let mut others = self.members();
        others.retain(|member| !self.is_own(member));
        registered(self.directory.cluster_id(), others, self.consensus.table().borrow().as_deref())
    }

    fn own_registered_urls(&self) -> Vec<String> {
        self.members().into_iter().filter(|member| self.is_own(member)).flat_map(|member| member.peer_urls).collect()
    }
}

impl RelayState {
    pub(crate) fn new(fanout: Fanout, directory: Arc<Directory>, inheritance: Arc<Inheritance>) -> Self {
        Self { fanout, directory, inheritance, knows_auth: AtomicBool::new(false), had_auth: AtomicBool::new(false) }
    }
}

impl NodeState for RelayState {
    /// Auth doesn't end because the relay has dropped its state to copy it again.
    fn has_auth(&self) -> bool {
        let is_lost = self.had_auth.load(Ordering::Relaxed) && !self.fanout.is_ready();
        let has_auth = is_lost || self.fanout.peek().auth.enabled;
        self.had_auth.store(has_auth, Ordering::Relaxed);
        has_auth
    }

    fn knows_auth(&self) -> bool {
        latch(&self.knows_auth, || self.fanout.is_ready() && self.inheritance.applied().now_or_never().is_some())
    }

    fn inherits_need_for_certificates(&self) -> bool {
        self.inheritance.read(|settings| settings.policy.as_ref().is_some_and(|it| it.needs() != Needs::Nothing))
    }

    fn inherits_shared_authority(&self) -> bool {
        self.inheritance.may_share_authority()
    }

    fn has_users(&self) -> bool {
        !self.fanout.peek().auth.users.is_empty()
    }

    fn registered(&self) -> Vec<Registered> {
        registered(self.directory.cluster_id(), self.directory.members(), self.fanout.peek().cells.as_deref())
    }

    fn own_registered_urls(&self) -> Vec<String> {
        Vec::new()
    }
}

/// Returns whether `holds` is true, or has been at an earlier call.
fn latch(has_held: &AtomicBool, holds: impl FnOnce() -> bool) -> bool {
    if !has_held.load(Ordering::Acquire) && holds() {
        has_held.store(true, Ordering::Release);
    }
    has_held.load(Ordering::Acquire)
}

/// Returns the URLs of `members`, and those of the other cells in `table`.
fn registered(cluster_id: u64, members: Vec<Member>, table: Option<&CellTable>) -> Vec<Registered> {
    let own = members.into_iter().flat_map(|member| member.peer_urls).map(|url| Registered { cluster_id, url });
    let cells = table.into_iter().flat_map(CellTable::cells).filter(|cell| cell.cluster_id != cluster_id);
    let others = cells
        .flat_map(|cell| cell.peer_urls.iter().map(|url| Registered { cluster_id: cell.cluster_id, url: url.clone() }));
    own.chain(others).collect()
}
