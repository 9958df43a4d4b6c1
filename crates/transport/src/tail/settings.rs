//! Fetches what a node knows about the settings of its cell's members.

use std::time::Duration;

use tailwater_api::tail as wire;

use super::describe::{DescribeClient, DescribeFailed};
use super::neighbors::Neighbors;
use crate::LinkConfig;

/// A client that reuses its connections.
#[derive(Debug)]
pub struct SettingsClient(DescribeClient);

impl SettingsClient {
    /// Creates a client with no open connections. Its questions also exchange `neighbors` with the other nodes.
    #[must_use]
    pub fn new(link: &LinkConfig, neighbors: Neighbors) -> Self {
        Self(DescribeClient::for_settings(link, neighbors))
    }

    /// Asks the node at a peer URL. `timeout` limits how long the node may be silent. The answer omits the revocation
    /// lists whose IDs are in `known_revocations`.
    ///
    /// # Errors
    /// See [`DescribeFailed`].
    pub async fn fetch(
        &self,
        url: &str,
        cluster_id: u64,
        timeout: Duration,
        known_revocations: Vec<u64>,
    ) -> Result<wire::CellSettings, DescribeFailed> {
        let mut client = self.0.clone();
        client.known_revocations = known_revocations;
        client.fetch(url, cluster_id, timeout).await.map(settings_in)
    }
}

/// Releases up to 0.4.0 answer with their description. It names the members, and shows that the sender reports no
/// settings.
fn settings_in(answer: wire::DescribeResponse) -> wire::CellSettings {
    let sender = answer.self_.map(|node| node.id);
    let without_settings = |member: wire::Member| wire::MemberSettings {
        age_ms: (Some(member.id) == sender).then_some(0),
        member: Some(member),
        ..Default::default()
    };
    let members = answer.members.unwrap_or_default().members;
    answer.settings.unwrap_or_else(|| wire::CellSettings {
        members: members.into_iter().map(without_settings).collect(),
        ..Default::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_of_an_earlier_release_answers_only_for_itself() {
        let members = [1, 2].map(|id| wire::Member { id, ..Default::default() }).to_vec();
        let answer = wire::DescribeResponse {
            self_: Some(wire::Node { id: 2, ..Default::default() }),
            members: Some(wire::Members { members }),
            ..Default::default()
        };
        let found: Vec<_> = settings_in(answer).members.into_iter().map(|it| (it.age_ms, it.settings)).collect();
        assert_eq!(found, [(None, None), (Some(0), None)]);
    }
}
