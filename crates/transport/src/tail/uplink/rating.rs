//! Connects to a source, and rates its description.

use std::time::Duration;

use tailwater_api::errors::NO_DESCRIPTION;
use tailwater_api::tail as wire;
use tailwater_model::{KeyRange, MemberId, Scope};

use super::client;
use crate::endpoint::{Received, connect_counting};
use crate::tail::codec::PROTOCOL_VERSION;
use crate::tail::description::ClusterReport;
use crate::tail::held_copy::HeldCopy;
use crate::tail::level::announcing_level;
use crate::tail::ranking::{Facts, Fitness, Rating};
use crate::tail::server::FOLLOWERS_MAX;
use crate::{Channel, ConnectError, LinkConfig};

/// A source whose data is older than this isn't worth switching to. This limit must be shorter than the stall time
/// after which a reader looks for another source, or readers would keep switching between equally stale sources.
pub(in crate::tail) const FRESH_AGE_MAX: Duration = Duration::from_millis(1500);

/// The reader's identity and its requirements for a source.
#[derive(Clone)]
pub(in crate::tail) struct Wishes {
    /// Used to detect loops. A source whose path to the cell goes through this node has nothing new to offer.
    pub(in crate::tail) reader_id: MemberId,
    pub(in crate::tail) cluster_id: u64,
    /// The ranges that a source must hold. Empty means all keys.
    pub(in crate::tail) ranges: Vec<KeyRange>,
    /// A source whose data is older than this is only used as a last resort.
    pub(in crate::tail) core_age_max: Duration,
    /// How long to wait for a source's description. A source that stays silent for longer is only used as a last
    /// resort.
    pub(in crate::tail) answer_max: Duration,
    pub(in crate::tail) link: LinkConfig,
    pub(in crate::tail) copy: HeldCopy,
}

/// A source that accepted a connection.
#[derive(Clone)]
pub(super) struct Found {
    pub(super) channel: Channel,
    pub(super) received: Received,
    pub(super) rating: Rating,
    /// Empty if the source didn't describe itself.
    pub(super) name: String,
    /// 0 if not reported.
    pub(super) format_level: u32,
}

impl Wishes {
    pub(super) async fn connect(&self, url: &str) -> Result<Found, ConnectError> {
        let (channel, received) = connect_counting(url, &self.link).await?;
        Ok(self.ask(channel, received).await)
    }

    /// Rates the source at the other end of a connection.
    pub(super) async fn ask(&self, channel: Channel, received: Received) -> Found {
        let request = wire::DescribeRequest {
            protocol_version: PROTOCOL_VERSION,
            cluster_id: self.cluster_id,
            count_readers: true,
            ..Default::default()
        };
        let answer = received.wait(self.answer_max, client(channel.clone()).describe(announcing_level(request))).await;
        let fitness = match answer {
            Some(Ok(answer)) => {
                let answer = answer.into_inner();
                let (counted, lacks_route) = (answer.reader_count as usize, answer.lacks_route);
                let source = ClusterReport::from_wire(answer);
                let mut rating = self.rate(&source, counted.max(source.readers.len()));
                rating.facts = rating.facts.map(|facts| Facts { lacks_route, ..facts });
                return Found {
                    channel,
                    received,
                    rating,
                    name: source.node.name,
                    format_level: source.node.format_level,
                };
            }
            // The source itself replied that it has no description yet, so it will be rated by its heartbeats. The
            // status code alone isn't enough, because a proxy returns the same code for a dead source.
            Some(Err(status)) if status.message() == NO_DESCRIPTION => Fitness::Fresh,
            // The source may still be able to serve the tail, but it must not replace a source that is working.
            _ => Fitness::Undescribed,
        };
        Found { channel, received, rating: Rating { fitness, facts: None }, name: String::new(), format_level: 0 }
    }

    pub(super) fn rate(&self, source: &ClusterReport, readers: usize) -> Rating {
        let ClusterReport { node, leader, .. } = source;
        let is_current = node.ready && !node.path.is_empty() && node.core_age <= self.core_age_max.min(FRESH_AGE_MAX);
        let lacks_keys = !Scope::new(&node.ranges).covers_all(&self.ranges) || self.copy.refuses(node.reached.history);
        let is_too_old = self.link.old_peers.check(&node.name, &node.version).is_err();
        let fitness = if node.path.contains(&self.reader_id.0) || lacks_keys || is_too_old {
            Fitness::Unfit
        } else if is_current && leader.is_some() && readers < FOLLOWERS_MAX {
            Fitness::Fresh
        } else {
            Fitness::Stale
        };
        let (is_member, leads) = (node.is_member(), *leader == Some(node.id));
        Rating { fitness, facts: Some(Facts { id: node.id, is_member, leads, readers, lacks_route: false }) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NodeReport;
    use crate::proxy_tests::{DEAD_SERVER, Reply, serve};

    fn wishes(answer_max: Duration) -> Wishes {
        let link = LinkConfig::default();
        Wishes {
            reader_id: MemberId(1),
            cluster_id: 1,
            ranges: Vec::new(),
            core_age_max: Duration::MAX,
            answer_max,
            link,
            copy: HeldCopy::default(),
        }
    }

    async fn ask(url: String, answer_max: Duration) -> Fitness {
        let channel = crate::connect(&url, &LinkConfig::default()).await.expect("it listens");
        wishes(answer_max).ask(channel, Received::default()).await.rating.fitness
    }

    #[tokio::test]
    async fn a_hung_source_is_a_last_resort() {
        let hung = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
        let url = format!("http://{}", hung.local_addr().expect("it is bound"));
        assert_eq!(ask(url, Duration::from_millis(50)).await, Fitness::Undescribed);
    }

    /// A fresh source ends the search, so a reader would never get to the leader.
    #[tokio::test]
    async fn a_dead_source_behind_a_proxy_is_a_last_resort() {
        for reply in DEAD_SERVER {
            assert_eq!(ask(serve(reply).await, tailwater_testkit::PATIENCE).await, Fitness::Undescribed, "{reply:?}");
        }
    }

    #[tokio::test]
    async fn a_source_without_a_description_is_good() {
        // Released nodes send this text.
        let url = serve(Reply::Grpc(tonic::Code::Unavailable, "this node does not know yet what it is")).await;
        assert_eq!(ask(url, tailwater_testkit::PATIENCE).await, Fitness::Fresh);
    }

    #[test]
    fn a_full_source_is_a_last_resort() {
        let node = NodeReport { ready: true, path: vec![2], ..Default::default() };
        let source = ClusterReport { node, leader: Some(MemberId(3)), ..Default::default() };
        let fitness = |readers| wishes(Duration::MAX).rate(&source, readers).fitness;
        assert_eq!([FOLLOWERS_MAX - 1, FOLLOWERS_MAX].map(fitness), [Fitness::Fresh, Fitness::Stale]);
    }
}
