//! Finds the sources that feed more fanouts than they should.

use tailwater_transport::TailServiceConfig;

use super::{ClusterStatus, ListedNode};
use crate::runbook::see;

const SECTION: &str = "A source feeds too many fanouts";
/// A source is near its limit of readers from this percentage on.
const NEARLY_FULL_PERCENT: usize = 80;

impl ClusterStatus {
    /// Warns if the leader sends the tail to fanouts, although a follower could.
    pub(super) fn feeding_leader(&self) -> Option<String> {
        let is_ready = |it: &&ListedNode| it.is_member && it.answered && it.node.ready && !it.stands_aside;
        let leader = self.nodes.iter().filter(is_ready).find(|it| it.is_leader)?;
        let follower = self.nodes.iter().filter(is_ready).find(|it| !it.is_leader)?;
        let fanouts = match self.readers_of(leader) {
            0 => return None,
            1 => "a fanout".to_owned(),
            count => format!("{count} fanouts"),
        };
        Some(format!(
            "{}: the leader feeds {fanouts}, although the follower {} is ready: if this lasts over a minute, check \
             --upstream and --upstream-policy. {}",
            leader.node.name,
            follower.node.name,
            see(SECTION)
        ))
    }

    /// Warns of each source that will soon refuse further readers.
    pub(super) fn nearly_full_sources(&self) -> Vec<String> {
        let limit = TailServiceConfig::default().followers_max;
        let sources = self.nodes.iter().filter(|it| it.is_member || !it.node.peer_urls.is_empty());
        let warn = |source: &ListedNode| {
            let (name, count) = (&source.node.name, self.readers_of(source));
            (100 * count >= NEARLY_FULL_PERCENT * limit).then(|| {
                format!("{name}: it feeds {count} fanouts, and its limit is {limit}: add relays. {}", see(SECTION))
            })
        };
        sources.filter_map(warn).collect()
    }

    fn readers_of(&self, source: &ListedNode) -> usize {
        let follows = |it: &&ListedNode| it.parent.as_ref() == Some(&source.node.id) && !it.is_only_remembered;
        self.nodes.iter().filter(follows).filter(|it| !it.is_member && !it.node.is_only_gateway()).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::Node;

    /// Returns a leader, a follower, and the given numbers of fanouts below each.
    fn cluster(fanouts: [usize; 2]) -> ClusterStatus {
        let mut nodes = Vec::new();
        for (name, count) in ["lead", "follow"].into_iter().zip(fanouts) {
            let node = Node { id: name.into(), name: name.into(), ready: true, ..Default::default() };
            let is_leader = nodes.is_empty();
            nodes.push(ListedNode { node, is_member: true, is_leader, answered: true, ..Default::default() });
            nodes.extend(vec![ListedNode { parent: Some(name.into()), ..Default::default() }; count]);
        }
        ClusterStatus { nodes, ..Default::default() }
    }

    #[test]
    fn a_feeding_leader_is_named_only_beside_a_ready_follower() {
        assert_eq!(cluster([0, 3]).feeding_leader(), None);
        let mut feeding = cluster([2, 0]);
        let warning = feeding.feeding_leader().expect("a warning");
        assert!(warning.starts_with("lead: the leader feeds 2 fanouts, although the follower follow is ready"));
        feeding.nodes[3].node.ready = false;
        assert_eq!(feeding.feeding_leader(), None);
    }

    #[test]
    fn a_source_is_named_before_it_is_full() {
        let warnings = cluster([204, 205]).nearly_full_sources();
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        assert!(warnings[0].starts_with("follow: it feeds 205 fanouts, and its limit is 256: add relays"));
    }
}
