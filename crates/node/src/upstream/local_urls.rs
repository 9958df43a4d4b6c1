//! Replaces a member's peer URL that only works on the member's own machine, such as the default `localhost:2380`.
//!
//! On another machine, that URL leads nowhere, or to another store. If that store has the defaults too, it even has the
//! same cluster and member ID. So a node uses the URL in `--upstream` at which the member has answered.

use std::collections::BTreeMap;

use tailwater_config::urls::authority;
use tailwater_model::Member;
use tailwater_transport::{ClusterReport, DescribeClient, DescribeFailed};

use super::TIMEOUT;

const LOCAL_HOSTS: [&str; 5] = ["localhost", "127.0.0.1", "[::1]", "0.0.0.0", "[::]"];

/// The upstream URL to use in place of each advertised URL.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LocalUrls(BTreeMap<String, String>);

impl LocalUrls {
    /// Records the answer from the upstream at `url`.
    pub(crate) async fn note(&mut self, url: &str, answer: &ClusterReport, client: &DescribeClient) {
        let Some(member) = answer.members.iter().find(|member| member.id == answer.node.id) else { return };
        for advertised in &member.peer_urls {
            if advertised == url || !is_local(advertised) || self.0.contains_key(advertised) {
                continue;
            }
            // An upstream on this machine may be the member itself, or a tunnel to another machine.
            if !is_local(url) || leads_elsewhere(advertised, answer, client).await {
                self.0.insert(advertised.clone(), url.to_owned());
            }
        }
    }

    pub(crate) fn replace_in(&self, members: &mut [Member]) {
        for url in members.iter_mut().flat_map(|member| &mut member.peer_urls) {
            if let Some(upstream) = self.0.get(url) {
                url.clone_from(upstream);
            }
        }
    }

    /// Describes the first URL that is replaced.
    pub(crate) fn summary(&self) -> Option<String> {
        let (advertised, _) = self.0.first_key_value()?;
        Some(format!("a member advertises the peer URL {advertised}, so this node uses --upstream instead"))
    }
}

async fn leads_elsewhere(url: &str, meant: &ClusterReport, client: &DescribeClient) -> bool {
    match client.report(url, meant.node.cluster_id, TIMEOUT).await {
        Ok(found) => (found.node.id, found.node.reached.history) != (meant.node.id, meant.node.reached.history),
        Err(failed) => !matches!(failed, DescribeFailed::Silent),
    }
}

fn is_local(url: &str) -> bool {
    let host = authority(url).and_then(|(_, authority)| authority.rsplit_once(':'));
    host.is_some_and(|(host, _)| LOCAL_HOSTS.iter().any(|local| local.eq_ignore_ascii_case(host)))
}
