//! Lets each node know a few others that could take over its clients. It can't look them up when it needs them,
//! because it is cut off from the members by then.
//!
//! Every node keeps the most recently announced nodes of each group. These lists travel in messages that the nodes send
//! anyway: whole in a question for settings now and then, and a new node in the next answers and heartbeats.
//!
//! A listed node may be gone, so ask it before you rely on it.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prost::Message as _;
use rand::seq::SliceRandom as _;
use tailwater_api::tail as wire;
use tonic::metadata::{MetadataMap, MetadataValue};

const GROUPS_MAX: usize = 64;
const GROUP_NODES_MAX: usize = 8;
const URL_BYTES_MAX: usize = 512;
/// The header that carries a list.
const OFFER_HEADER: &str = "tailwater-neighbors-bin";
/// Proxies limit the size of headers.
const OFFER_BYTES_MAX: usize = 2 << 10;
/// How often a node repeats its list to each node that it asks for settings.
const OFFER_PERIOD: Duration = Duration::from_secs(30);
/// A node is forgotten once another of its group has announced itself this much later. So a node that is cut off, and
/// hears of none, forgets none.
const OLDER_MAX: Duration = Duration::from_secs(300);
/// For this long, a new node is named in all answers and heartbeats.
const NEW_FOR: Duration = Duration::from_secs(3);

/// The nodes with a client port that a node has heard of. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct Neighbors(Arc<Mutex<Table>>);

#[derive(Debug, Default)]
struct Table {
    /// This node's group and client URL. A member without clients has none.
    own: Option<(u32, String)>,
    groups: BTreeMap<u32, Vec<Entry>>,
    /// The latest [`Entry::new_at`].
    new_at: Option<Instant>,
}

#[derive(Debug)]
struct Entry {
    url: String,
    announced_at: Instant,
    /// When it was added, if its group had room. In a full group, entries replace each other all the time.
    new_at: Option<Instant>,
}

impl Neighbors {
    /// Creates the list of a node that announces `client_url`. Nodes with the same `group` can replace each other.
    #[must_use]
    pub fn of(group: &str, client_url: String) -> Self {
        let own = Some((crc32c::crc32c(group.as_bytes()), client_url));
        Self(Arc::new(Mutex::new(Table { own, ..Table::default() })))
    }

    /// Returns the client URLs in this node's group. They may include its own, which may be that of a load balancer.
    #[must_use]
    pub fn urls(&self) -> Vec<String> {
        let table = self.0.lock();
        let entries = table.own.as_ref().and_then(|(group, _)| table.groups.get(group));
        entries.into_iter().flatten().map(|entry| entry.url.clone()).collect()
    }

    pub(super) fn merge(&self, heard: &[wire::Neighbor], now: Instant) {
        for neighbor in heard.iter().filter(|neighbor| neighbor.client_url.len() <= URL_BYTES_MAX) {
            if let Some(announced_at) = now.checked_sub(Duration::from_millis(neighbor.age_ms)) {
                self.0.lock().add(neighbor, announced_at, now);
            }
        }
    }

    /// Takes another node's list, and returns the answer.
    pub(super) fn exchange(&self, offered: &[wire::Neighbor], now: Instant) -> Vec<wire::Neighbor> {
        self.merge(offered, now);
        if offered.is_empty() { self.news(now) } else { self.0.lock().list(now, |_| true) }
    }

    /// Returns the nodes that have just appeared.
    pub(super) fn news(&self, now: Instant) -> Vec<wire::Neighbor> {
        let is_new = |at: Option<Instant>| at.is_some_and(|at| now.saturating_duration_since(at) < NEW_FOR);
        let table = self.0.lock();
        if is_new(table.new_at) { table.list(now, |entry| is_new(entry.new_at)) } else { Vec::new() }
    }
}

impl Table {
    fn add(&mut self, neighbor: &wire::Neighbor, announced_at: Instant, now: Instant) {
        if !self.groups.contains_key(&neighbor.group) && self.groups.len() == GROUPS_MAX {
            self.drop_oldest_group();
        }
        let entries = self.groups.entry(neighbor.group).or_default();
        match entries.iter_mut().find(|entry| entry.url == neighbor.client_url) {
            Some(known) => known.announced_at = known.announced_at.max(announced_at),
            None => {
                let new_at = (entries.len() < GROUP_NODES_MAX).then_some(now);
                entries.push(Entry { url: neighbor.client_url.clone(), announced_at, new_at });
            }
        }
        entries.sort_by_key(|entry| std::cmp::Reverse(entry.announced_at));
        entries.truncate(GROUP_NODES_MAX);
        let newest = entries[0].announced_at;
        entries.retain(|entry| newest - entry.announced_at <= OLDER_MAX);
        self.new_at = entries.iter().map(|entry| entry.new_at).fold(self.new_at, Option::max);
    }

    fn drop_oldest_group(&mut self) {
        let own = self.own.as_ref().map(|(group, _)| *group);
        let others = self.groups.iter().filter(|(group, _)| Some(**group) != own);
        if let Some(oldest) = others.min_by_key(|(_, entries)| entries[0].announced_at).map(|(group, _)| *group) {
            self.groups.remove(&oldest);
        }
    }

    fn list(&self, now: Instant, is_wanted: impl Fn(&Entry) -> bool) -> Vec<wire::Neighbor> {
        let all = self.groups.iter().flat_map(|(group, entries)| entries.iter().map(move |entry| (*group, entry)));
        let to_wire = |(group, entry): (u32, &Entry)| {
            let age_ms = now.saturating_duration_since(entry.announced_at).as_millis().try_into().unwrap_or(u64::MAX);
            wire::Neighbor { group, client_url: entry.url.clone(), age_ms }
        };
        all.filter(|(_, entry)| is_wanted(entry)).map(to_wire).collect()
    }
}

/// Decides which questions for settings carry the list.
#[derive(Debug)]
pub(super) struct NeighborOffers {
    neighbors: Neighbors,
    /// When each URL has last taken the list.
    offered_at: Mutex<HashMap<String, Instant>>,
}

impl NeighborOffers {
    pub(super) fn new(neighbors: Neighbors) -> Self {
        Self { neighbors, offered_at: Mutex::default() }
    }

    /// Returns the list if it is due at `url`. The node at a newly opened connection may have restarted.
    pub(super) fn offer(&self, url: &str, opened_at: Instant, now: Instant) -> Vec<wire::Neighbor> {
        let mut offered_at = self.offered_at.lock();
        offered_at.retain(|_, at| now.saturating_duration_since(*at) < OFFER_PERIOD);
        let table = self.neighbors.0.lock();
        if offered_at.get(url).is_some_and(|at| *at >= opened_at && Some(*at) >= table.new_at) {
            return Vec::new();
        }
        let own = table.own.clone().map(|(group, client_url)| wire::Neighbor { group, client_url, age_ms: 0 });
        own.into_iter().chain(table.list(now, |_| true)).collect()
    }

    /// `taker` is the URL that has answered, if the question carried the list.
    pub(super) fn on_answer(&self, taker: Option<&str>, answer: &[wire::Neighbor], asked_at: Instant) {
        self.neighbors.merge(answer, asked_at);
        self.offered_at.lock().extend(taker.map(|url| (url.to_owned(), asked_at)));
    }
}

/// Adds as much of a list to a question as fits. The first entry, which is the caller's own, comes before the others.
pub(super) fn put_offer(headers: &mut MetadataMap, mut neighbors: Vec<wire::Neighbor>) {
    if let Some((_, others)) = neighbors.split_first_mut() {
        others.shuffle(&mut rand::rng());
    }
    let mut bytes = 0;
    neighbors.retain(|neighbor| {
        bytes += neighbor.encoded_len();
        bytes <= OFFER_BYTES_MAX
    });
    if !neighbors.is_empty() {
        let list = wire::DescribeResponse { neighbors, ..Default::default() };
        headers.insert_bin(OFFER_HEADER, MetadataValue::from_bytes(&list.encode_to_vec()));
    }
}

pub(super) fn read_offer(headers: &MetadataMap) -> Vec<wire::Neighbor> {
    let bytes = headers.get_bin(OFFER_HEADER).and_then(|value| value.to_bytes().ok());
    bytes.and_then(|bytes| wire::DescribeResponse::decode(bytes).ok()).map(|list| list.neighbors).unwrap_or_default()
}

#[cfg(test)]
mod tests;
