//! Chooses the URLs that a fanout or gateway shows in the member list, in place of the members' client URLs.
//!
//! It lists itself, so that the client keeps its connection, and two of its ready neighbors. Neighbors are only asked
//! while clients want the list.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared, join_all};
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use tailwater_config::Config;
use tailwater_report::health::Health;
use tailwater_tls::socket_path;
use tailwater_transport::{LinkConfig, Neighbors, TextClient};

use crate::neighbors::{ask_if_ready, group_of};

/// A client connects to each node in its list.
const NODES_MAX: usize = 3;
/// The list waits this long for a silent neighbor.
const PATIENCE: Duration = Duration::from_secs(1);
/// Calls share a round of questions that began less than this long ago.
const ROUND_AGE_MAX: Duration = Duration::from_secs(1);

/// One round of questions. For each neighbor, it has the URL, or the reason not to list it.
type Round = Shared<BoxFuture<'static, Vec<Result<String, String>>>>;

pub(super) struct AdvertisedTier {
    /// Appears in `/status`. An address may have passed to a node with other prefixes or flags.
    pub(super) id: String,
    /// The first is the one that neighbors know.
    own_urls: Vec<String>,
    neighbors: Neighbors,
    health: Health,
    client: Arc<TextClient>,
    round: Mutex<Option<(Instant, Round)>>,
    was_alone: AtomicBool,
}

impl AdvertisedTier {
    /// Returns `None` on a member, and if the node has no URL for its neighbors.
    pub(super) fn of(config: &Config, neighbors: &Neighbors, health: &Health) -> Option<Self> {
        let first_url = config.first_client_url.as_ref().filter(|_| !config.roles.is_member())?;
        // A client uses TLS for all of its endpoints, or for none.
        let scheme = first_url.split(':').next().unwrap_or_default();
        let digest = Sha256::digest(format!("{scheme} {}", group_of(config)));
        let further_urls = config.client_urls.iter().filter(|url| *url != first_url && socket_path(url).is_none());
        Some(Self {
            id: format!("{:08x}", u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]])),
            own_urls: std::iter::once(first_url).chain(further_urls).cloned().collect(),
            neighbors: neighbors.clone(),
            health: health.clone(),
            client: Arc::new(TextClient::new(&LinkConfig::for_client_urls(config.tls.client_dialer.clone()))),
            round: Mutex::default(),
            was_alone: AtomicBool::new(false),
        })
    }

    /// Returns the URLs for the client at `peer`.
    pub(super) async fn urls_for(&self, peer: SocketAddr, cluster_id: impl FnOnce() -> Option<u64>) -> Vec<String> {
        let answers = self.round(cluster_id).await;
        let ready: Vec<_> = answers.iter().flatten().cloned().collect();
        // A node without neighbors may be the only one, or all may advertise just their load balancer.
        let is_alone = ready.is_empty() && !answers.is_empty();
        if !self.was_alone.swap(is_alone, Ordering::Relaxed) && is_alone {
            let reasons = answers.into_iter().filter_map(Result::err).collect::<Vec<_>>().join("; ");
            tracing::warn!(reasons, "listing only this node, because no neighbor is seen to be ready");
        }
        choose(&self.own_urls, self.health.last_seen().unready().is_none(), ready, peer)
    }

    fn round(&self, cluster_id: impl FnOnce() -> Option<u64>) -> Round {
        let mut last = self.round.lock();
        if let Some((_, round)) = last.as_ref().filter(|(began, _)| began.elapsed() < ROUND_AGE_MAX) {
            return round.clone();
        }
        let cluster_id = cluster_id();
        let ask = |url: String| {
            let (client, id) = (self.client.clone(), self.id.clone());
            async move {
                let asked = ask_if_ready(&client, &url, cluster_id.ok_or("this node doesn't know its cluster yet")?);
                let node = tokio::time::timeout(PATIENCE, asked).await.map_err(|_| format!("{url}: no answer"))??;
                // A URL with localhost leads elsewhere from each machine.
                if node.advertised_tier == Some(id) && node.client_urls.contains(&url) {
                    Ok(url)
                } else {
                    Err(format!("{url}: {} answers, which has another URL or tier", node.name))
                }
            }
        };
        let others = self.neighbors.urls().into_iter().filter(|url| !self.own_urls.contains(url));
        let round = join_all(others.map(ask)).boxed().shared();
        *last = Some((Instant::now(), round.clone()));
        round
    }
}

/// Returns this node's URLs and those of some `ready` neighbors, which depend on the client's connection. Many clients
/// may share an IP address.
fn choose(own_urls: &[String], is_ready: bool, mut ready: Vec<String>, peer: SocketAddr) -> Vec<String> {
    // Other nodes reach this one at its first URL. A further one may be a load balancer's, which outlives the node.
    let leaves_itself_out = !is_ready && !ready.is_empty();
    ready.sort_by_cached_key(|url| BuildHasherDefault::<DefaultHasher>::new().hash_one((peer, url)));
    ready.truncate(NODES_MAX - usize::from(!leaves_itself_out));
    own_urls.iter().skip(usize::from(leaves_itself_out)).cloned().chain(ready).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn urls(letters: &str) -> Vec<String> {
        letters.chars().map(String::from).collect()
    }

    fn client(port: u16) -> SocketAddr {
        ([10, 0, 0, 1], port).into()
    }

    #[test]
    fn clients_at_one_address_get_this_node_and_each_neighbor_about_equally_often() {
        let mut counts = BTreeMap::<String, u32>::new();
        for port in 0..4000 {
            let chosen = choose(&urls("0"), true, urls("abcdefgh"), client(port));
            assert_eq!((chosen.len(), &*chosen[0]), (3, "0"));
            assert_eq!(chosen, choose(&urls("0"), true, urls("hgfedcba"), client(port)));
            for url in &chosen[1..] {
                *counts.entry(url.clone()).or_default() += 1;
            }
        }
        assert!(counts.len() == 8 && counts.values().all(|count| (850..1150).contains(count)), "{counts:?}");
    }

    #[test]
    fn a_node_that_is_not_ready_lists_itself_only_if_it_knows_no_other() {
        assert_eq!(choose(&urls("0S"), true, urls("a"), client(1)), urls("0Sa"));
        assert_eq!(choose(&urls("0S"), false, urls("a"), client(1)), urls("Sa"));
        assert_eq!(choose(&urls("0"), false, urls("abcd"), client(1)).len(), 3);
        assert_eq!(choose(&urls("0"), false, Vec::new(), client(1)), urls("0"));
    }
}
