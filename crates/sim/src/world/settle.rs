//! The final phase: faults stop, the world must settle, and then all members are compared.

use std::collections::BTreeMap;
use std::sync::Arc;

use tailwater_fanout::RangeQuery;
use tailwater_model::{History, HistoryPoint, KeyRange, Revision};

use super::{Event, World};
use crate::node::Place;
use crate::violation::{Checked, Guarantee, Violation, broken, check};

/// Microseconds allowed for elections to finish, leases to expire and watchers to catch up.
const SETTLE: u64 = 60_000_000;
/// How often to check whether the world has settled, in microseconds.
const LOOK: u64 = 250_000;

impl World {
    /// Stops new operations and clears all faults.
    pub(super) fn end_faults(&mut self) {
        if self.settle_by.is_some() || self.bad_links.is_in_scenario(self.now) {
            return;
        }
        self.settle_by = Some(self.now + SETTLE);
        self.trace.step(self.now, "heal", &[]);
        self.network.heal();
        self.bad_links.mend();
        for member in 0..self.members.len() {
            let this = &mut self.members[member];
            this.paused_until = this.paused_until.min(self.now);
            this.slow_until = 0;
            this.hung_until = 0;
            this.disk.fail_after(None);
            if this.running.is_none() && !this.gone && !this.strayed {
                self.schedule(1, Event::Start(member));
            }
        }
        self.reconnect();
        self.heal_nodes();
        for watcher in &mut self.watchers {
            watcher.wake_up(self.now);
        }
        self.schedule(LOOK, Event::Settle);
    }

    pub(super) fn settle(&mut self) -> Checked {
        self.start_listed();
        self.compare_own_rows()?;
        let settled =
            if self.setback.is_swapped() { Err("two disks are swapped".to_owned()) } else { self.is_settled() };
        let rested = std::mem::replace(&mut self.rested, settled.is_ok());
        if let Err(why) = settled {
            if self.settle_by.is_some_and(|by| self.now >= by) {
                return broken(Guarantee::Live, format!("the world did not settle after all faults ended: {why}"));
            }
            self.schedule(LOOK, Event::Settle);
            return Ok(());
        }
        if !rested && self.plan.undone.is_some() {
            // Wait another round. The commit index is written on the next tick and must reach all disks.
            self.schedule(LOOK, Event::Settle);
            return Ok(());
        }
        self.compare()?;
        self.rested = false;
        self.done = !self.sicken()
            && !self.begin_bad_links()
            && !self.begin_restart()
            && !self.begin_outage()?
            && !self.undo()?;
        Ok(())
    }

    /// Checks that members at the same position have identical state machine rows (leases, members and so on).
    fn compare_own_rows(&self) -> Checked {
        let mut known = BTreeMap::new();
        for (index, member) in self.members.iter().enumerate().filter(|(_, member)| !member.strayed) {
            let Some(source) = member.running.as_ref().and_then(|running| running.source.as_ref()) else { continue };
            let rows = source
                .log
                .state_scan(&[])
                .map_err(|error| Violation { guarantee: Guarantee::Sound, what: format!("member {index}: {error}") })?;
            let position = source.log.state().applied;
            let (other, others) = known.entry(position).or_insert_with(|| (index, rows.clone()));
            check(*others == rows, Guarantee::Identical, || {
                let differing = rows.iter().find(|row| !others.contains(row));
                let missing = others.iter().find(|row| !rows.contains(row));
                format!("at position {position} member {index} has {differing:?} and member {other} {missing:?}")
            })?;
        }
        Ok(())
    }

    fn is_settled(&self) -> Result<(), String> {
        let truth = &self.oracle.truth;
        let mut positions = Vec::new();
        for (index, member) in self.members.iter().enumerate() {
            if member.is_replaced {
                return Err(format!("member {index} is being replaced"));
            }
            if member.strayed {
                if !self.is_quarantined(index) {
                    let others = member.running.as_ref().map(|running| running.consensus.diverged_peers());
                    return Err(format!(
                        "member {index} has diverged, but is not quarantined; diverged peers: {others:?}"
                    ));
                }
                continue;
            }
            if !self.admin.has(member.id) {
                continue;
            }
            let Some(running) = &member.running else { return Err(format!("member {index} is not running")) };
            // A disk that is saved now would come back recovering, and wait for voters that the scenario keeps down.
            if self.plan.undone.is_some() && !self.undo.has_begun() && member.is_recovering() {
                return Err(format!("member {index} is recovering"));
            }
            let Some(source) = &running.source else { return Err(format!("member {index} has no history")) };
            let state = source.log.state();
            if state.revision < truth.revision() {
                return Err(format!("member {index} is at revision {} of {}", state.revision, truth.revision()));
            }
            if running.fanout_is_behind() || self.is_stuck(Place::Member(index)) {
                return Err(format!("the fanout of member {index} is behind"));
            }
            positions.push(state.applied);
        }
        if positions.iter().any(|position| *position != positions[0]) {
            return Err(format!("members are at {positions:?}"));
        }
        for (index, node) in self.nodes.iter().enumerate() {
            let running = node.running.as_ref().ok_or_else(|| format!("node {index} is not running"))?;
            let cursor = running.fanout.snapshot().cursor;
            if !running.fanout.is_ready()
                || self.is_stuck(Place::Node(index))
                || Some(&cursor.position) != positions.first()
            {
                return Err(format!("node {index} is at {cursor:?}, below {:?}", running.upstream));
            }
            // Also require a source that has caught up. After a rollback, a node without a source may happen to be at
            // the members' position while still holding the old data.
            running.link.history(truth.revision()).map_err(|error| format!("node {index}: {error}"))?;
        }
        if let Some(busy) = self.clients.iter().position(|client| !client.is_idle()) {
            return Err(format!("client {busy} waits"));
        }
        let now = truth.revision();
        if let Some(left) = truth.range(&KeyRange::all(), now).find(|event| event.lease().0 != 0) {
            return Err(format!("lease {:x} has not expired", left.lease().0));
        }
        for (index, watcher) in self.watchers.iter().enumerate() {
            if !watcher.has_all(truth) {
                return Err(format!("watcher {index} is behind: {}", watcher.lag(truth)));
            }
        }
        self.nodes_know_leader()
    }

    /// Checks that every member's data matches the true history.
    fn compare(&mut self) -> Checked {
        let truth = &self.oracle.truth;
        check(self.oracle.floor() <= truth.revision(), Guarantee::Durable, || {
            format!("a client saw revision {}, but the last revision is {}", self.oracle.floor(), truth.revision())
        })?;
        for (index, member) in
            self.members.iter().enumerate().filter(|(_, member)| self.admin.has(member.id) && !member.strayed)
        {
            let Some((running, source)) =
                member.running.as_ref().and_then(|running| Some((running, running.source.as_ref()?)))
            else {
                continue;
            };
            let state = source.log.state();
            check(state.compacted == truth.compacted(), Guarantee::Identical, || {
                format!("member {index} is compacted at {}, others at {}", state.compacted, truth.compacted())
            })?;
            let unreadable =
                |what: String| Violation { guarantee: Guarantee::Sound, what: format!("member {index}: {what}") };
            if let Some((from, stored)) = self.stored(index)? {
                truth.compare(index, from, &stored)?;
            }
            let live = source
                .log
                .live(&KeyRange::all(), None, usize::MAX, None)
                .map_err(|error| unreadable(error.to_string()))?;
            self.same_keys(&format!("member {index} stores"), &KeyRange::all(), state.revision, &live.events)?;
            let Some((fanout, _)) = &running.fanout else { continue };
            for at in [state.compacted.max(Revision(1)), state.revision] {
                let answer = fanout.range_here(RangeQuery::first(KeyRange::all(), Some(at), 0));
                let answer = answer.map_err(|error| unreadable(error.to_string()))?;
                self.same_keys(&format!("member {index} shows"), &KeyRange::all(), at, &answer.events)?;
            }
        }
        self.compare_nodes()
    }

    /// Returns the first revision that a member stores in full, and all events from that revision on.
    pub(super) fn stored(&self, member: usize) -> Checked<Option<(Revision, Vec<Arc<tailwater_model::Event>>)>> {
        let running = self.members[member].running.as_ref();
        let Some(source) = running.and_then(|running| running.source.as_ref()) else { return Ok(None) };
        let state = source.log.state();
        let from = state.compacted.max(Revision(2));
        let mut next = Some(HistoryPoint { revision: from, sub: 0 });
        let mut stored = Vec::new();
        while let Some(point) = next {
            let chunk = source.read(&[], point, state.revision, false, 1 << 20).map_err(|error| Violation {
                guarantee: Guarantee::Sound,
                what: format!("member {member}: {error}"),
            })?;
            stored.extend(chunk.events.into_iter().map(|found| found.event));
            next = chunk.next;
        }
        Ok(Some((from, stored)))
    }

    /// Checks that standalone fanouts match the true history within their ranges.
    fn compare_nodes(&self) -> Checked {
        let truth = &self.oracle.truth;
        for (index, node) in self.nodes.iter().enumerate() {
            let Some(running) = &node.running else { continue };
            for at in [truth.compacted().max(Revision(1)), truth.revision()] {
                for span in node.scope.spans() {
                    let answer =
                        running.fanout.range_here(RangeQuery::first(span.clone(), Some(at), 0)).map_err(|error| {
                            Violation {
                                guarantee: Guarantee::Sound,
                                what: format!("node {index} at revision {at}: {error}"),
                            }
                        })?;
                    self.same_keys(&format!("node {index} shows"), span, at, &answer.events)?;
                }
            }
        }
        Ok(())
    }

    /// Checks the keys of a fanout that has just finished a transfer.
    pub(super) fn compare_transferred(&self, index: usize) -> Checked {
        let node = &self.nodes[index];
        let Some(running) = node.running.as_ref().filter(|_| !self.undo.has_begun()) else { return Ok(()) };
        let at = running.fanout.snapshot().cursor.revision;
        for span in node.scope.spans() {
            // Ignore errors, because values that are stored only on the source may be unreachable.
            if let Ok(answer) = running.fanout.range_here(RangeQuery::first(span.clone(), Some(at), 0)) {
                self.same_keys(&format!("after its transfer, node {index} shows"), span, at, &answer.events)?;
            }
        }
        Ok(())
    }

    fn same_keys(&self, who: &str, range: &KeyRange, at: Revision, found: &[Arc<tailwater_model::Event>]) -> Checked {
        let mut live = self.oracle.truth.range(range, at);
        let same = found.iter().all(|event| live.next().is_some_and(|known| known.bytes() == event.bytes()));
        check(same && live.next().is_none(), Guarantee::Identical, || format!("{who} the wrong keys at revision {at}"))
    }
}
