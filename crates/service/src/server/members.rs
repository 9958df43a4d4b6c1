//! What a node asks of the members.

use std::net::SocketAddr;

use futures_util::future::BoxFuture;
use tailwater_api::tail::MaintainResponse;
use tailwater_api::tail::maintain_request::Task;
use tailwater_eventlog::StoreHash;
use tailwater_model::{MemberId, Revision};
use tailwater_rpc::status::Fault;
use tailwater_state::{Authenticated, Shown};

use crate::snapshot::SnapshotChunks;

/// A member's future answer.
pub type Asking<T> = BoxFuture<'static, Result<T, Fault>>;

/// What an [`ApiServer`](super::ApiServer) asks of the members, apart from the writes and barriers of its write plane.
///
/// A fanout has no store and no secrets, so it needs every method. A member implements only the first.
pub trait Members: Send + Sync {
    /// Runs a task on a member, which may be this node. Without a task, the member only reports its status.
    fn maintain(&self, member: MemberId, task: Option<Task>) -> Asking<MaintainResponse>;

    /// Asks for the hash of a member's store up to a revision. `None` means the newest revision.
    fn hash(&self, _at: Option<Revision>) -> Option<Asking<StoreHash>> {
        None
    }

    /// Asks for a snapshot. Unless it `may_be_stale`, it has every write that was acknowledged before this call.
    fn snapshot(&self, _may_be_stale: bool) -> Option<Asking<SnapshotChunks>> {
        None
    }

    /// Asks who has this password or simple token, by a state at least as recent as this node's. The answer is `None` if
    /// the credentials are invalid.
    fn check_login(&self, _shown: Shown) -> Option<Asking<Option<Authenticated>>> {
        None
    }

    /// Returns what to show in place of the members' client URLs.
    fn listed_urls(&self) -> Option<&ListedUrls> {
        None
    }

    /// Returns the quota of the member whose size the write plane reports, if it is known.
    fn quota_bytes(&self) -> Option<u64> {
        None
    }
}

/// The [`Members`] of a server that reaches no other node, as in the simulator.
pub struct NoMembers;

impl Members for NoMembers {
    fn maintain(&self, _: MemberId, _: Option<Task>) -> Asking<MaintainResponse> {
        Box::pin(async { Err(Fault::unserved("etcdserverpb.Maintenance", tailwater_api::grpc::MEMBER)) })
    }
}

/// What a node without a store shows in place of the members' client URLs.
pub struct ListedUrls {
    /// This node's own client URLs.
    pub own: Vec<String>,
    /// The nodes like this one, if it lists them.
    pub tier: Option<ListedTier>,
}

/// What a node knows about the nodes like it, and about the members for which they stand.
pub struct ListedTier {
    /// Returns the URLs of a few ready nodes for the client at an address. There is at least one.
    pub choose: Box<dyn Fn(SocketAddr) -> BoxFuture<'static, Vec<String>> + Send + Sync>,
    /// Returns the members that are known to be down.
    pub members_down: Box<dyn Fn() -> Vec<MemberId> + Send + Sync>,
    /// Whether the tier is listed even if the members serve clients.
    pub replaces_members: bool,
}

impl ListedUrls {
    /// Without a `tier`, the node lists its `own` URLs if the members serve no clients.
    #[must_use]
    pub fn new(own: Vec<String>, tier: Option<ListedTier>) -> Self {
        Self { own, tier }
    }
}
