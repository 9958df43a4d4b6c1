//! Connects a node to the other cells of its cluster, using the peer URLs in the table of cells.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::{join, join_all, join3};
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tailwater_api::cells::Cell;
use tailwater_cells::Coordinator;
use tailwater_config::Config;
use tailwater_gateway::{Cells, Forwarder};
use tailwater_model::MemberId;
use tailwater_transport::{DescribeClient, Directory, Greeter, LinkConfig, Router, RouterConfig};
use tokio::runtime::Handle;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use crate::peers::discovery;
use crate::peers::peer_side::PeerSide;
use crate::upstream::Upstream;

/// How often a leader fetches another cell's member list.
const MEMBERS_INTERVAL: Duration = Duration::from_secs(1);
/// A link to another cell is closed once it has been unused for at least this long.
const UNUSED_FOR: Duration = Duration::from_secs(30);

/// Keeps track of the other cells' replicas and revisions. Connections to replicas run on `clients`. Runs until dropped.
pub(crate) async fn keep(cells: &Cells, config: &Config, clients: &Handle) {
    let discover = async |(cell, forwarder): &(Cell, Forwarder)| {
        let mut upstream = Upstream::new(config);
        upstream.urls.clone_from(&cell.peer_urls);
        let tell = |is_ready| {
            if is_ready {
                tracing::info!(cell = cell.name, "found replicas of a cell")
            } else {
                tracing::warn!(
                    cell = cell.name,
                    "none of this cell's replicas is responding; rejecting requests for the cell's keys"
                )
            }
        };
        discovery::keep(forwarder, (&upstream, cell.cluster_id), clients, |_| {}, tell).await;
    };
    let discover_all = async {
        let mut changes = cells.others();
        loop {
            let others = changes.borrow_and_update().clone();
            tokio::select! {
                _ = join(join_all(others.iter().map(discover)), pending::<()>()) => {}
                _ = changes.changed() => {}
            }
        }
    };
    join(cells.run(), discover_all).await;
}

/// Keeps a member in contact with the other cells' leaders. Runs until dropped.
pub(crate) async fn contact_leaders(coordinator: &Coordinator, config: &Config, peer: &PeerSide) {
    let links = Arc::new(Mutex::new(BTreeMap::<_, Link>::new()));
    let known = links.clone();
    let config = config.clone();
    let peers = peer.handle().clone();
    let guard = peer.guard();
    coordinator.connect(Some(config.cell_settings()), move |cell| {
        // Only the table or root can name a cell. One that is about to be added calls back.
        if let Some(guard) = &guard {
            guard.expect_cell(cell.cluster_id, &cell.peer_urls);
        }
        let mut links = known.lock();
        let link =
            links.entry((cell.cluster_id, cell.peer_urls.clone())).or_insert_with(|| Link::to(cell, &config, &peers));
        link.is_used = true;
        link.router.clone()
    });
    let close_unused = async {
        loop {
            sleep(UNUSED_FOR).await;
            links.lock().retain(|_, link| std::mem::take(&mut link.is_used));
        }
    };
    join3(coordinator.listen_to_home(), coordinator.contact_cells(), close_unused).await;
}

/// The connection to one cell's leader.
struct Link {
    router: Arc<Router>,
    is_used: bool,
    _finding: AbortOnDropHandle<()>,
}

impl Link {
    fn to(cell: &Cell, config: &Config, peers: &Handle) -> Self {
        let directory = Arc::new(Directory::new(cell.cluster_id));
        let router_config = RouterConfig { link: config.link(), ..RouterConfig::new(config.request_timeout()) };
        // ID 0 identifies this node as a non-member, which may connect from any address.
        let router = Router::new(None, Greeter::new(MemberId(0), directory.clone()), router_config, peers.clone());
        let finding = find_members(cell.clone(), directory, router.clone(), config.link());
        Self { router: Arc::new(router), is_used: true, _finding: AbortOnDropHandle::new(peers.spawn(finding)) }
    }
}

/// Polls a cell's members for the member list and the leader, and uses the response with the highest term. A
/// member that is too old counts as silent.
async fn find_members(cell: Cell, directory: Arc<Directory>, router: Router, link: LinkConfig) {
    let client = DescribeClient::new(&link).for_outlines();
    let mut known_term = None;
    loop {
        let known = directory.members();
        let urls: BTreeSet<_> =
            known.iter().flat_map(|member| &member.peer_urls).chain(&cell.peer_urls).cloned().collect();
        let mut answers: FuturesUnordered<_> =
            urls.iter().map(|url| client.report(url, cell.cluster_id, MEMBERS_INTERVAL)).collect();
        let mut told = Vec::new();
        while let Some(answer) = answers.next().await {
            told.extend(answer.ok().filter(|it| link.old_peers.check(&it.node.name, &it.node.version).is_ok()));
            // A new link and a new leader don't wait for an unresponsive member.
            let newest = told.iter().max_by_key(|told| (told.term, told.leader.is_some()));
            if let Some(newest) = newest.filter(|newest| known_term < Some(newest.term) || answers.is_empty()) {
                directory.set_members(&newest.members);
                if let Some(leader) = newest.leader {
                    known_term = Some(newest.term);
                    router.set_leader(leader);
                }
            }
        }
        sleep(MEMBERS_INTERVAL).await;
    }
}
