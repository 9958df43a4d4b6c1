//! Queries the nodes, and goes on to the nodes that their answers name.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use tailwater_transport::{DescribeClient, FetchError, TextClient};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::{
    Asking, ClusterStatus, Door, Doors, MEMBER_STATUS, NO_STATUS, Unanswered, answers, ask_at_peer_url, compose,
};
use crate::health::REFUSES_CLIENTS;
use crate::status::{Node, Status};

/// Maximum number of endpoints asked to fetch the status of a member that has no client URL.
const HELPERS_MAX: usize = 3;

/// Which of the nodes that an answer names are queried too.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reach {
    /// Every node.
    All,
    /// The members and relays. That is enough to list all fanouts.
    Sources,
}

/// Keeps its connections for later queries, until all clones are dropped.
#[derive(Clone)]
pub struct Asker(Arc<Shared>);

struct Shared {
    asking: Asking,
    clients: TextClient,
    peers: DescribeClient,
}

impl Asker {
    /// Returns an asker that has no connections yet.
    pub fn new(asking: Asking) -> Self {
        let clients = TextClient::new(&asking.clients);
        let peers = DescribeClient::new(&asking.peers);
        Self(Arc::new(Shared { asking, clients, peers }))
    }

    /// See [`super::ask_all`].
    pub async fn ask_all(
        &self,
        reach: Reach,
        doors: Vec<Doors>,
        own: Option<Status>,
        lately: Vec<Node>,
    ) -> ClusterStatus {
        let asking = &self.0.asking;
        let until = Instant::now() + asking.patience_in_all;
        let mut answers = answers::Answers::default();
        let mut errors = Vec::new();
        let mut asked = BTreeSet::<Doors>::new();
        let endpoints = doors
            .iter()
            .flatten()
            .filter_map(|door| if let Door::Client(url) = door { Some(url.clone()) } else { None });
        let helpers: Vec<String> = endpoints.take(HELPERS_MAX).collect();
        let mut waiting: VecDeque<_> = doors.into_iter().map(|doors| (None, doors)).collect();
        if let Some(own) = own {
            answers.add(&own);
            waiting.extend(
                named(&own, reach, asking).filter(|(id, _)| *id != own.node.id).map(|(id, doors)| (Some(id), doors)),
            );
        }
        waiting.extend(
            lately.iter().map(|node| (Some(node.id.clone()), doors_of(&node.client_urls, &node.peer_urls, asking))),
        );
        let mut under_way = JoinSet::new();
        loop {
            for (meant, doors) in waiting.drain(..).filter(|(_, doors)| !doors.is_empty()) {
                if asked.len() < asking.nodes_max && asked.insert(doors.clone()) {
                    under_way.spawn(self.clone().ask(meant, doors));
                }
            }
            match timeout_at(until, under_way.join_next()).await {
                Ok(Some(Ok(Ok(Answered { status, instead })))) => {
                    if let Some((url, other)) = instead {
                        answers.note_wrong_url(url, &status.node, &other.node);
                    }
                    // Find the listed nodes that haven't answered yet. This includes the responding node itself,
                    // because a different process may be listening at the URLs listed for its ID.
                    let new: Vec<_> =
                        named(&status, reach, asking).filter(|(id, _)| !answers.by_id.contains_key(id)).collect();
                    if answers.add(&status) {
                        for (id, mut doors) in new {
                            // The peer port may be unreachable from this machine, or may trust a different CA.
                            if status.members.iter().any(|member| member.id == id && member.client_urls.is_empty()) {
                                doors.extend(helpers.iter().map(|url| Door::Through(url.clone(), id.clone())));
                            }
                            waiting.push_back((Some(id), doors));
                        }
                    }
                }
                Ok(Some(Ok(Err(unanswered)))) => errors.push(unanswered),
                Ok(Some(Err(_))) => {}
                // All queries have finished, or the overall timeout has expired.
                Ok(None) | Err(_) => break,
            }
        }
        errors.sort_by(|one, other| one.endpoint.cmp(&other.endpoint));
        let mut cluster_status = compose(&answers.by_id, lately, errors);
        cluster_status.wrong_urls = answers.wrong_urls;
        let found = [
            // Answers at peer URLs don't mention the audit log.
            cluster_status.unaudited().filter(|_| !asking.prefers_peers),
            cluster_status.orphaned_gateways(),
            cluster_status.feeding_leader(),
        ];
        let found = found.into_iter().flatten().chain(cluster_status.nearly_full_sources());
        cluster_status.warnings.extend(answers.warnings.into_iter().chain(found));
        cluster_status
    }

    /// Queries one node. Another node may have taken its place.
    pub async fn ask_node(&self, node: &Node) -> Result<Status, Unanswered> {
        let asking = &self.0.asking;
        let doors = doors_of(&node.client_urls, &node.peer_urls, asking);
        let answer = tokio::time::timeout(asking.patience_in_all, self.clone().ask(Some(node.id.clone()), doors)).await;
        let silent = |_| Unanswered { endpoint: node.client_urls.join(","), reason: "no answer".into() };
        Ok(answer.map_err(silent)??.status)
    }

    /// Tries the URLs until the node with the ID `meant` answers. If it doesn't, returns the answer of whoever has taken
    /// its place.
    async fn ask(self, meant: Option<String>, doors: Doors) -> Result<Answered, Unanswered> {
        let Shared { asking, clients, peers } = &*self.0;
        let fetch = async |url: &str, path: &str| {
            let text = clients.fetch(url, path, asking.patience).await.map_err(in_words)?;
            serde_json::from_str(&text).map_err(|error| error.to_string())
        };
        let mut last = Unanswered::default();
        let mut instead = None;
        for door in doors {
            let answer = match &door {
                Door::Client(url) => fetch(url, "/status").await,
                Door::Peer(url) => ask_at_peer_url(peers, url, asking.patience).await,
                Door::Through(url, id) => fetch(url, &format!("{MEMBER_STATUS}{id}")).await,
            };
            match (answer, door) {
                (Ok(status), Door::Client(url)) if meant.as_ref().is_some_and(|id| *id != status.node.id) => {
                    instead = Some((url, status));
                }
                (Ok(status), _) => {
                    let instead = instead.filter(|(_, other)| other.node.id != status.node.id);
                    return Ok(Answered { status, instead });
                }
                (Err(reason), Door::Client(endpoint) | Door::Peer(endpoint)) => last = Unanswered { endpoint, reason },
                // The error from the node's own URL is more informative.
                (Err(_), Door::Through(..)) => {}
            }
        }
        instead.map(|(_, status)| Answered { status, instead: None }).ok_or(last)
    }
}

/// A node that has no status yet, or refuses its clients, has still answered properly, so only its own words are kept.
fn in_words(error: FetchError) -> String {
    let text = error.to_string();
    text.find(NO_STATUS).or_else(|| text.find(REFUSES_CLIENTS)).map_or(&*text, |at| &text[at..]).to_owned()
}

/// Returns the ID and URLs of each node within `reach` that a response lists.
pub(super) fn named(status: &Status, reach: Reach, asking: &Asking) -> impl Iterator<Item = (String, Doors)> {
    let readers = status.readers.iter().filter(move |node| reach == Reach::All || !node.peer_urls.is_empty());
    let readers = readers.map(|node| (&node.id, &node.client_urls, &node.peer_urls));
    let members = status.members.iter().map(|member| (&member.id, &member.client_urls, &member.peer_urls));
    readers.chain(members).map(|(id, client, peer)| (id.clone(), doors_of(client, peer, asking)))
}

fn doors_of(client: &[String], peer: &[String], asking: &Asking) -> Doors {
    let client = client.iter().cloned().map(Door::Client);
    let peer = peer.iter().cloned().map(Door::Peer);
    if asking.prefers_peers { peer.chain(client).collect() } else { client.chain(peer).collect() }
}

/// A node's answer.
struct Answered {
    status: Status,
    /// One of its client URLs, and the answer that another node gave there.
    instead: Option<(String, Status)>,
}
