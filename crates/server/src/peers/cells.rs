//! Connects a node to the other cells of its cluster. The table names their peer URLs.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use tailwater_api::cells::Cell;
use tailwater_consensus::Consensus;
use tailwater_gateway::{Cells, Forwarder};
use tailwater_model::{MemberId, Slot};
use tailwater_transport::{DescribeClient, Directory, Greeter, Router, RouterConfig};
use tokio::runtime::Handle;

use crate::config::Config;
use crate::peers::discovery;
use crate::peers::upstream::Upstream;

/// How often a member asks for the home's members.
const HOME_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps track of the other cells' replicas and revisions. Connections to replicas run on `clients`. Runs until dropped.
pub(crate) async fn keep(cells: &Cells, config: &Config, clients: &Handle) {
    let discover = async |(cell, forwarder): &(Cell, Forwarder)| {
        let mut upstream = Upstream::new(config);
        upstream.urls.clone_from(&cell.peer_urls);
        let tell = |is_ready| match is_ready {
            true => tracing::info!(cell = cell.name, "found replicas of a cell"),
            false => tracing::warn!(cell = cell.name, "no replica of a cell answers; calls for its keys are refused"),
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

/// Lets a member of another cell hear the home, once it has one. Streams run on `peers`. Runs until dropped.
pub(crate) async fn listen_to_home(consensus: &Consensus, config: &Config, peers: &Handle) {
    let mut tables = consensus.table();
    if tables.wait_for(|table| table.is_some()).await.is_err() || consensus.is_home() {
        return pending().await;
    }
    let home = || tables.borrow().as_ref().map(|table| table.cells()[Slot::HOME.0].clone()).unwrap_or_default();
    let client = DescribeClient::new(&config.link());
    let follow = async {
        loop {
            let directory = Arc::new(Directory::new(home().cluster_id));
            let router_config = RouterConfig { link: config.link(), ..RouterConfig::new(config.request_timeout()) };
            // ID 0 identifies this node as a non-member, which may connect from any address.
            let router =
                Router::with_plane(None, Greeter::new(MemberId(0), directory.clone()), router_config, peers.clone());
            consensus.connect_home(Arc::new(router.clone()));
            // Until the cell has been added, an operator may still name another home.
            while home().cluster_id == directory.cluster_id() {
                find_members(&home(), &directory, &router, &client).await;
                tokio::time::sleep(HOME_INTERVAL).await;
            }
        }
    };
    join(consensus.listen_to_home(), follow).await;
}

/// Asks the home's members for its members and its leader, and believes the one with the newest term.
async fn find_members(home: &Cell, directory: &Directory, router: &Router, client: &DescribeClient) {
    let mut urls: Vec<_> = directory.members().into_iter().flat_map(|member| member.peer_urls).collect();
    urls.extend(home.peer_urls.iter().cloned());
    urls.sort();
    urls.dedup();
    let answers = join_all(urls.iter().map(|url| client.report(url, home.cluster_id, HOME_INTERVAL))).await;
    if let Some(newest) = answers.into_iter().flatten().max_by_key(|told| (told.term, told.leader.is_some())) {
        directory.set_members(&newest.members);
        newest.leader.into_iter().for_each(|leader| router.set_leader(leader));
    }
}
