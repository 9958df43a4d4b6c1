//! Fetches the list of fanouts from the members and relays, and asks a sample of them for their connections.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use tailwater_report::cluster_status::{Asker, Asking, Reach, Unanswered};
use tailwater_report::status::{Node, Status};
use tokio::time::Instant;

use super::sample::{Answer, Sample};

/// The list is fetched again after this time for each node in it, so the whole fleet fetches it about once a second.
const LIST_PAUSE_PER_NODE: Duration = Duration::from_secs(1);

pub(super) struct Survey<'a> {
    tier: &'a str,
    asking: &'a Asking,
    pub(super) sample: Sample,
    /// The other fanouts, by ID.
    fanouts: BTreeMap<String, Node>,
    list_at: Instant,
}

impl<'a> Survey<'a> {
    pub(super) fn new(tier: &'a str, asking: &'a Asking) -> Self {
        Self { tier, asking, sample: Sample::default(), fanouts: BTreeMap::new(), list_at: Instant::now() }
    }

    /// Asks this round's fanouts. `own` is this node's status. Returns the URLs that didn't answer.
    pub(super) async fn round(&mut self, own: Status) -> Vec<Unanswered> {
        let asker = Asker::new(self.asking.clone());
        let mut errors = if Instant::now() >= self.list_at { self.list(&asker, own).await } else { Vec::new() };
        let ids = self.sample.take_turns();
        let answers = join_all(ids.iter().map(|id| asker.ask_node(&self.fanouts[id]))).await;
        for (id, answer) in ids.into_iter().zip(answers) {
            let node = answer.map_err(|error| errors.push(error)).ok().map(|status| status.node);
            let answer = node.filter(|node| node.id == id).map_or(Answer::Unready, |node| self.read(&node));
            self.sample.on_answer(id, answer);
        }
        errors
    }

    async fn list(&mut self, asker: &Asker, own: Status) -> Vec<Unanswered> {
        let own_id = own.node.id.clone();
        let found = asker.ask_all(Reach::Sources, Vec::new(), Some(own), Vec::new()).await;
        self.list_at = Instant::now() + LIST_PAUSE_PER_NODE * u32::try_from(found.nodes.len()).unwrap_or(0);
        let fanouts = found.nodes.into_iter().filter(|it| !it.is_member).map(|it| it.node);
        let others = fanouts.filter(|node| node.id != own_id && !node.client_urls.is_empty());
        self.fanouts = others.map(|node| (node.id.clone(), node)).collect();
        self.sample.set_fanouts(&self.fanouts.keys().cloned().collect(), &mut rand::rng());
        found.errors
    }

    fn read(&self, node: &Node) -> Answer {
        match &node.tier {
            // A node that has answered at its peer URL doesn't report its tier.
            None if !node.peer_urls.is_empty() => Answer::Unready,
            Some(tier) if tier.name == self.tier && node.ready => Answer::Connections(tier.connections),
            Some(tier) if tier.name == self.tier => Answer::Unready,
            _ => Answer::OtherTier,
        }
    }
}
