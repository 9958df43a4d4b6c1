//! Fairness between clients: a fair queue, and reserve capacity for when the queue is full.
//!
//! Clients get equal shares of bytes, and a client's share is split among its connections. This is weighted fair
//! queueing: each item gets the time at which it would finish if all flows were served at once, and the earliest goes
//! first. So a small call overtakes large ones, and the calls of one flow keep their order.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;

/// The fixed cost of a call, added to its size.
const CALL_BYTES: usize = 256;

/// Identifies a client's connection. The high half is a hash of the client, and the low half identifies the connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Flow(pub u64);

impl Flow {
    /// The cluster's internal work, which takes priority over all client requests.
    pub const URGENT: Self = Self(0);

    /// Returns the flow for a client connection. The same name maps to the same flow on every node.
    #[inline]
    #[must_use]
    pub fn new(client: &[u8], connection: u32) -> Self {
        // FNV-1a.
        let hash =
            client.iter().fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193));
        Self(u64::from(hash.max(1)) << 32 | u64::from(connection))
    }

    /// Returns the client's part of the flow, without the connection.
    #[must_use]
    pub fn client(self) -> Self {
        Self(self.0 >> 32 << 32)
    }
}

/// A queue in which flows take turns. It keeps no state for flows that have no queued items.
#[derive(Debug)]
pub struct FairQueue<T> {
    /// New items in arrival order. They usually fit in one batch and don't need sorting.
    arrived: VecDeque<Item<T>>,
    arrived_bytes: usize,
    /// Items ordered by finish time and then by arrival, each with its start time.
    sorted: BTreeMap<(u64, u64), (u64, Item<T>)>,
    /// For each client and each of its flows: the latest finish time, and the number of items in `sorted`.
    clients: BTreeMap<Flow, BTreeMap<Flow, (u64, usize)>>,
    /// Virtual time: the number of bytes that each busy client has been entitled to so far.
    now: u64,
    arrivals: u64,
}

#[derive(Debug)]
struct Item<T> {
    flow: Flow,
    bytes: usize,
    value: T,
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        let (arrived, sorted, clients) = Default::default();
        Self { arrived, arrived_bytes: 0, sorted, clients, now: 0, arrivals: 0 }
    }
}

impl<T> FairQueue<T> {
    /// Adds an item of the given size.
    pub fn push(&mut self, flow: Flow, bytes: usize, value: T) {
        self.arrived_bytes += bytes;
        self.arrived.push_back(Item { flow, bytes, value });
    }

    /// The number of items.
    #[must_use]
    pub fn len(&self) -> usize {
        self.arrived.len() + self.sorted.len()
    }

    /// Whether the queue is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The size of the first item that [`FairQueue::take`] would return; 0 if there is none.
    pub fn next_bytes(&mut self, bytes_max: usize) -> usize {
        self.sort_above(bytes_max);
        self.arrived.front().or_else(|| Some(&self.sorted.first_key_value()?.1.1)).map_or(0, |next| next.bytes)
    }

    /// Takes the next items, up to a total of `bytes_max` bytes. If the first item is larger than that, takes just that
    /// item.
    pub fn take(&mut self, bytes_max: usize) -> Vec<T> {
        self.sort_above(bytes_max);
        let mut taken: Vec<T> = self.arrived.drain(..).map(|item| item.value).collect();
        let mut bytes = std::mem::take(&mut self.arrived_bytes);
        while let Some(next) = self.sorted.first_entry()
            && (taken.is_empty() || bytes + next.get().1.bytes <= bytes_max)
        {
            let (start, item) = next.remove();
            bytes += item.bytes;
            self.now = self.now.max(start) + (item.bytes + CALL_BYTES).div_ceil(self.clients.len()) as u64;
            self.forget(item.flow);
            taken.push(item.value);
        }
        taken
    }

    /// Keeps only the items for which `is_wanted` returns `true`.
    pub fn retain(&mut self, is_wanted: impl Fn(&T) -> bool) {
        self.arrived.retain(|item| is_wanted(&item.value));
        self.arrived_bytes = self.arrived.iter().map(|item| item.bytes).sum();
        let dropped: Vec<_> = self.sorted.extract_if(.., |_, (_, item)| !is_wanted(&item.value)).collect();
        for (_, (_, item)) in dropped {
            self.forget(item.flow);
        }
    }

    /// Moves new items into `sorted`, unless they can all be taken in one batch. Afterwards, only one of `arrived` and
    /// `sorted` has items.
    fn sort_above(&mut self, bytes_max: usize) {
        if self.sorted.is_empty() {
            self.now = 0;
            if self.arrived_bytes <= bytes_max {
                return;
            }
        }
        self.arrived_bytes = 0;
        for item in self.arrived.drain(..) {
            let flows = self.clients.entry(item.flow.client()).or_default();
            let sharing = flows.len() + usize::from(!flows.contains_key(&item.flow));
            let (finish, items) = flows.entry(item.flow).or_default();
            let start = self.now.max(*finish);
            if item.flow != Flow::URGENT {
                *finish = start + ((item.bytes + CALL_BYTES) * sharing) as u64;
            }
            *items += 1;
            self.arrivals += 1;
            self.sorted.insert((*finish, self.arrivals), (start, item));
        }
    }

    fn forget(&mut self, flow: Flow) {
        let flows = self.clients.get_mut(&flow.client()).expect("a sorted item has its client");
        let (_, items) = flows.get_mut(&flow).expect("a sorted item has its flow");
        *items -= 1;
        if *items == 0 && flows.remove(&flow).is_some() && flows.is_empty() {
            self.clients.remove(&flow.client());
        }
    }
}

/// Extra capacity beyond a queue's limit, so that a client that has filled the queue can't lock out the others. The
/// reserve is an eighth of that limit. One client may use an eighth of the reserve. It may use up to half, but only on
/// connections that each hold just a few small calls.
#[derive(Clone, Debug, Default)]
pub struct Reserve(Arc<Mutex<BTreeMap<Holder, usize>>>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Holder {
    All,
    Client(Flow),
    Connection(Flow),
}

/// Holds a part of a [`Reserve`] until it is dropped.
#[derive(Debug)]
pub struct Reserved(Reserve, [Holder; 3], usize);

impl Reserve {
    /// Reserves room for a call that doesn't fit into a queue of `queue_bytes_max`, unless its flow has used up its
    /// share.
    #[must_use]
    pub fn take(&self, queue_bytes_max: usize, flow: Flow, bytes: usize) -> Option<Box<Reserved>> {
        let size = queue_bytes_max / 8;
        let bytes = bytes + CALL_BYTES;
        let mut held = self.0.lock();
        let holders = [Holder::All, Holder::Client(flow.client()), Holder::Connection(flow)];
        let after = holders.map(|holder| held.get(&holder).unwrap_or(&0) + bytes);
        let [all, client, connection] = after;
        (all <= size && (client <= size / 8 || client <= size / 2 && connection <= size / 512)).then(|| {
            held.extend(holders.into_iter().zip(after));
            Box::new(Reserved(self.clone(), holders, bytes))
        })
    }
}

impl Drop for Reserved {
    fn drop(&mut self) {
        let Self(Reserve(held), holders, bytes) = self;
        let mut held = held.lock();
        for holder in *holders {
            if let Some(before) = held.remove(&holder).filter(|before| before > bytes) {
                held.insert(holder, before - *bytes);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn small_and_urgent_calls_overtake_a_flood() {
        for (connections, client) in [(1, "quiet"), (200, "quiet"), (1, "noisy"), (200, "noisy")] {
            let mut queue = FairQueue::default();
            for turn in 0..1000 {
                queue.push(Flow::new(b"noisy", turn % connections), MIB, "large");
                if turn >= 200 {
                    queue.push(Flow::new(client.as_bytes(), 999), 100, "small");
                    queue.push(Flow::URGENT, 100, "urgent");
                    let taken = queue.take(2 * MIB);
                    assert!(taken[0] == "urgent" && taken.contains(&"small"), "{connections} {client} {turn}");
                }
            }
        }
    }

    #[test]
    fn more_connections_or_larger_calls_get_no_larger_share() {
        let (mut queue, mut served) = (FairQueue::default(), [0; 2]);
        let push = |queue: &mut FairQueue<_>, (client, connection): (u8, u32)| {
            let bytes = [MIB, MIB / 16][usize::from(client)];
            queue.push(Flow::new(&[client], connection), bytes, (client, connection, bytes));
        };
        (0..50).flat_map(|connection| [(0, connection), (1, 0)]).for_each(|flow| push(&mut queue, flow));
        for _ in 0..20_000 {
            let (client, connection, bytes) = queue.take(0)[0];
            served[usize::from(client)] += bytes;
            push(&mut queue, (client, connection));
        }
        assert!(served[0].abs_diff(served[1]) < served[0] / 5, "{served:?}");
    }

    #[test]
    fn the_client_that_fills_a_queue_leaves_most_of_the_reserve() {
        let reserve = Reserve::default();
        let take =
            |client: &str, connection, bytes| reserve.take(256 * MIB, Flow::new(client.as_bytes(), connection), bytes);
        let noisy: Vec<_> = (0..200).filter_map(|connection| take("noisy", connection, MIB)).collect();
        assert_eq!(noisy.len(), 3);
        assert!(take("quiet", 0, MIB).is_some() && take("noisy", 999, 1000).is_some());
        drop(noisy);
        assert!(reserve.0.lock().is_empty());
    }

    proptest! {
        #[test]
        fn a_flow_keeps_its_order_and_leaves_nothing_behind(
            steps in prop::collection::vec((0..3u64, 0..3u64, 0..900usize, 0..8), 0..200),
        ) {
            let (mut queue, mut expected, mut taken) = (FairQueue::default(), Vec::new(), Vec::new());
            for (number, (client, connection, bytes, action)) in steps.into_iter().enumerate() {
                let flow = Flow(client << 32 | connection);
                queue.push(flow, bytes, (flow, number));
                expected.push((flow, number));
                match action {
                    0 | 1 => taken.extend(queue.take(1000)),
                    2 => {
                        queue.retain(|item| item.1 % 5 != 0);
                        expected.retain(|item| item.1 % 5 != 0 || taken.contains(item));
                    }
                    _ => {}
                }
            }
            taken.extend(queue.take(usize::MAX));
            taken.sort_by_key(|(flow, _)| *flow);
            expected.sort();
            prop_assert_eq!(taken, expected);
            prop_assert!(queue.is_empty() && queue.clients.is_empty());
        }
    }
}
