//! A standalone fanout, running in its own process. It persists nothing, follows a member or another standalone fanout,
//! and may act as a relay.

use std::sync::Arc;

use tailwater_fanout::{Fanout, FanoutConfig, FanoutParts};
use tailwater_model::{Position, Revision, Scope};

use crate::link::{Link, Repairs};
use crate::member::{Clock, Thread};
use crate::operation::Operation;
use crate::plan::{Bug, Plan};
use crate::random::Random;

/// The first ID for standalone fanouts, above all member IDs.
const NODE_ID: u64 = 1 << 20;

/// Identifies one run of a process that serves reads and watches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Spot {
    pub(crate) place: Place,
    pub(crate) run: u64,
}

/// Where a fanout runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Place {
    /// In a member's process.
    Member(usize),
    /// In a standalone process.
    Node(usize),
}

/// A standalone fanout.
pub(crate) struct Node {
    pub(crate) scope: Scope,
    /// Whether other fanouts may follow this node.
    pub(crate) relays: bool,
    relay_bytes: usize,
    rows_bytes: usize,
    /// Number of times the node has started.
    pub(crate) run: u64,
    /// The node is paused until this time.
    pub(crate) paused_until: u64,
    /// The node is cut off from the network until this time.
    pub(crate) cut_until: u64,
    pub(crate) running: Option<RunningNode>,
}

/// A running process.
pub(crate) struct RunningNode {
    pub(crate) fanout: Fanout,
    pub(crate) parts: FanoutParts,
    pub(crate) link: Link,
    pub(crate) upstream: Option<Spot>,
    /// For each thread, whether a turn is already scheduled.
    pub(crate) due: [bool; Thread::COUNT],
    /// Whether a poll of the source is already scheduled.
    pub(crate) feed_due: bool,
    /// Arrival time of the last batch sent. Later batches must not arrive before it.
    pub(crate) arrival: u64,
    /// A slow link is busy delivering frames until this time.
    pub(crate) busy_until: u64,
    /// Whether the link has lost a message, after which nothing more arrives on this connection.
    pub(crate) is_blocked: bool,
    /// When the connection last delivered anything, or else when it was opened.
    pub(crate) heard: u64,
    pub(crate) reads: Vec<NodeRead>,
    /// The highest revision that a read on this process has returned.
    pub(crate) shown: Revision,
}

/// A pending read.
pub(crate) struct NodeRead {
    pub(crate) operation: Operation,
    pub(crate) since: u64,
    /// The position that the node must reach first; `None` until the leader has responded.
    pub(crate) position: Option<Position>,
}

impl Node {
    pub(crate) fn new(plan: &Plan, random: &mut Random) -> Self {
        Self {
            scope: Scope::new(&plan.scopes[random.index(plan.scopes.len())]),
            relays: random.chance(600),
            relay_bytes: [0, 1 << 10, 1 << 20][random.index(3)],
            rows_bytes: [1 << 9, 4 << 10, 1 << 20][random.index(3)],
            run: 0,
            paused_until: 0,
            cut_until: 0,
            running: None,
        }
    }

    /// Starts a process with empty state.
    pub(crate) fn start(&mut self, index: usize, plan: &Plan, bug: Option<Bug>, clock: &Clock) {
        self.run += 1;
        let rows_bytes = if plan.restarts_node && index + 1 == plan.nodes { 1 << 9 } else { self.rows_bytes };
        let repairs = match (index as u64 + self.run) % 3 {
            _ if bug == Some(Bug::LeaderToldOnce) => Repairs::Neither,
            0 => Repairs::Both,
            1 => Repairs::Source,
            _ => Repairs::Reader,
        };
        let link = Link::new(self.scope.clone(), rows_bytes, bug, plan.tells_leader.then_some(repairs));
        let config = FanoutConfig {
            ranges: self.scope.ranges().to_vec(),
            relay_bytes_max: self.relay_bytes,
            history_bytes_max: self.relay_bytes,
            ..plan.fanout(NODE_ID + index as u64 * 1000 + self.run % 1000)
        };
        let clock = clock.clone();
        let follows = Arc::new(link.clone());
        let (fanout, parts) = tailwater_fanout::assemble(config, follows, Box::new(move || clock.instant()));
        self.running = Some(RunningNode {
            fanout,
            parts,
            link,
            upstream: None,
            due: [false; Thread::COUNT],
            feed_due: false,
            arrival: 0,
            busy_until: 0,
            is_blocked: false,
            heard: 0,
            reads: Vec::new(),
            shown: Revision(0),
        });
    }
}
