//! The links that carry the fanouts' calls, their cuts, and what the calls find out about them.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tailwater_model::MemberId;
use tokio::time::Instant;

/// A fanout, and the member or relay to which it connects.
pub(super) type Hop = (usize, MemberId);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cut {
    /// Nothing arrives, and no connection ends.
    Silent,
    /// Connections end, and new ones are refused.
    Refusing,
}

#[derive(Default)]
pub(super) struct Links {
    /// The latest cut of each link, and when it ends.
    cuts: RefCell<BTreeMap<Hop, (Cut, Instant)>>,
    /// The hops of each client's current call.
    awaited: RefCell<BTreeMap<usize, Vec<Hop>>>,
    /// Whether a link has last carried an answer or has failed, since its fanout last looked.
    has_answered: RefCell<BTreeMap<Hop, bool>>,
}

impl Links {
    pub(super) fn cut(&self, hop: Hop, cut: Cut, lasts: Duration) {
        self.cuts.borrow_mut().insert(hop, (cut, Instant::now() + lasts));
    }

    pub(super) fn repair(&self) {
        for (_, until) in self.cuts.borrow_mut().values_mut() {
            *until = Instant::now().min(*until);
        }
    }

    pub(super) fn cut_of(&self, hop: Hop) -> Option<Cut> {
        self.cuts.borrow().get(&hop).filter(|(_, until)| Instant::now() < *until).map(|(cut, _)| *cut)
    }

    /// Whether the link is cut, or was at most `within` ago.
    pub(super) fn was_cut(&self, hop: Hop, within: Duration) -> bool {
        self.cuts.borrow().get(&hop).is_some_and(|(_, until)| Instant::now() < *until + within)
    }

    /// Returns the index of the first hop that is cut, and how.
    pub(super) fn first_cut(&self, hops: &[Hop]) -> Option<(usize, Cut)> {
        hops.iter().enumerate().find_map(|(at, hop)| Some((at, self.cut_of(*hop)?)))
    }

    pub(super) fn set_awaited(&self, client: usize, hops: &[Hop]) {
        self.awaited.borrow_mut().insert(client, hops.to_vec());
    }

    /// Returns the nodes for which a fanout's calls are waiting.
    pub(super) fn awaited(&self, fanout: usize) -> BTreeSet<MemberId> {
        self.awaited.borrow().values().flatten().filter(|(from, _)| *from == fanout).map(|(_, to)| *to).collect()
    }

    /// Records that a call has had an answer on its first `answered` hops, and has failed on the next, if there is one.
    pub(super) fn on_end(&self, hops: &[Hop], answered: usize) {
        let ends = hops.iter().enumerate().take(answered + 1).map(|(at, hop)| (*hop, at < answered));
        self.has_answered.borrow_mut().extend(ends);
    }

    /// Returns whether each node that a fanout has called since the last time has answered.
    pub(super) fn take_ends(&self, fanout: usize) -> BTreeMap<MemberId, bool> {
        let mut has_answered = self.has_answered.borrow_mut();
        has_answered.extract_if(.., |(from, _), _| *from == fanout).map(|((_, to), end)| (to, end)).collect()
    }
}
