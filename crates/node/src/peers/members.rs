//! What a member's and a fanout's API asks of the members, over their peer ports.

use std::sync::Arc;

use tailwater_api::tail::MaintainResponse;
use tailwater_api::tail::maintain_request::Task;
use tailwater_eventlog::StoreHash;
use tailwater_model::{MemberId, Revision};
use tailwater_service::auth::LoginForwarder;
use tailwater_service::server::{Asking, ListedUrls, Members};
use tailwater_service::snapshot::SnapshotChunks;
use tailwater_state::{Authenticated, Shown};
use tailwater_transport::{Maintainer, RemoteSource};

use crate::peers::{hashes, maintenance, snapshots};

/// A fanout has no store and no secrets. It also stands in for members that serve no clients.
pub(crate) struct FromFanout {
    pub(crate) tasks: maintenance::Sender,
    pub(crate) snapshots: snapshots::Elsewhere,
    pub(crate) logins: LoginForwarder,
    pub(crate) listed_urls: ListedUrls,
    pub(crate) remote: Arc<RemoteSource>,
}

/// A member only sends maintenance tasks.
pub(crate) struct FromMember {
    pub(crate) tasks: maintenance::Sender,
    /// This member runs its own tasks directly, because its peer URL may lead elsewhere.
    pub(crate) own: (MemberId, Maintainer),
}

impl Members for FromFanout {
    fn maintain(&self, member: MemberId, task: Option<Task>) -> Asking<MaintainResponse> {
        maintenance::for_client(self.tasks.clone().send(self.tasks.request(member, task)))
    }

    fn hash(&self, at: Option<Revision>) -> Option<Asking<StoreHash>> {
        let asked = hashes::ask(self.tasks.directory.clone(), self.tasks.link.clone(), at.unwrap_or(Revision(0)));
        Some(Box::pin(async { asked.await.map_err(hashes::fault) }))
    }

    fn snapshot(&self, may_be_stale: bool) -> Option<Asking<SnapshotChunks>> {
        let elsewhere = self.snapshots.clone();
        Some(if may_be_stale { Box::pin(elsewhere.stale()) } else { Box::pin(elsewhere.current()) })
    }

    fn check_login(&self, shown: Shown) -> Option<Asking<Option<Authenticated>>> {
        Some((self.logins)(shown))
    }

    fn listed_urls(&self) -> Option<&ListedUrls> {
        Some(&self.listed_urls)
    }

    fn quota_bytes(&self) -> Option<u64> {
        self.remote.quota_bytes()
    }
}

impl Members for FromMember {
    fn maintain(&self, member: MemberId, task: Option<Task>) -> Asking<MaintainResponse> {
        let request = self.tasks.request(member, task);
        match &self.own {
            (id, maintain) if *id == member => maintenance::for_client(maintain(request)),
            _ => maintenance::for_client(self.tasks.clone().send(request)),
        }
    }
}
