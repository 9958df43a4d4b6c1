//! Checks the responses against the changes that the cells' members have applied.
//!
//! | guarantee | what must hold |
//! |---|---|
//! | `Linearizable` | A write is above, and a read not below, all that its node has told, and all that any node has told of its cells. In most worlds, a write is also above the earlier writes of other cells; see `order`. A list at R is what the history says of R. |
//! | `Unique` | No revision is used by two cells. |
//! | `Durable` | An acknowledged write is in the history, at its revision. |
//! | `AtMostOnce` | No write is in the history twice, whether it was acknowledged or not. |
//! | `Resumable` | No event is at or below the header of an earlier response with events. A quiet watcher isn't cancelled. |
//! | `Ordered` | The term in a node's headers never falls. |
//! | `Reliable` | Over all its resumptions, a watcher gets exactly the history's events up to its cursor. So responses hold whole revisions, and no progress is too high. |
//! | `Lease` | A key ends with its lease, in any cell, and not before. |
//! | `Live` | A cell that is away holds up only what touches it. |
//!
//! Where ranges move, a key's history consists of the events of the cell that owned it at each revision. A switch must
//! change nothing but the mod revisions of its keys, and raise those. No list or watcher of the range may reach the
//! revision before the switch, and nothing else may count as compacted because of it.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use tailwater_api::mvccpb::{Event, KeyValue};
use tailwater_model::{Frame, KeyRange};

use super::layout::{self, Groups, Layout};
use super::moves::record::Record;
use super::order::{Acknowledged, OrderRecord};
use super::{CellsBug, CellsReport, World};
use crate::violation::{Checked, Guarantee, check};

/// One run of a node, from startup until it crashes. When the run ends, the node forgets the highest revision that it
/// has seen.
type Run = (usize, u64);

#[derive(Default)]
pub(super) struct Oracle {
    /// Each revision's cell and events.
    truth: BTreeMap<i64, (usize, Vec<Event>)>,
    pub(super) moves: Record,
    pub(super) order: OrderRecord,
    /// `told_of` holds the highest revision that any node has reported for each part; see [`Begun::parts`]. `told_by`
    /// holds the highest revision that each node has reported for any cell.
    told_of: BTreeMap<usize, i64>,
    told_by: BTreeMap<Run, i64>,
    terms: BTreeMap<Run, u64>,
    writes: Vec<(i64, Bytes)>,
    lists: Vec<(i64, Groups, Vec<KeyValue>)>,
    pub(super) watched: Vec<Watched>,
    /// Keys whose lease was revoked.
    pub(super) revoked: Vec<Bytes>,
    pub(super) report: CellsReport,
}

/// The events that a watcher has received after revision `from`, up to its cursor `to`.
pub(super) struct Watched {
    pub(super) groups: Groups,
    pub(super) from: i64,
    pub(super) to: i64,
    pub(super) events: Vec<Event>,
    /// The highest header revision of any response with events.
    pub(super) header: i64,
    /// False once the watcher's informer has relisted.
    pub(super) is_current: bool,
}

/// A call that is about to be made.
pub(super) struct Begun {
    pub(super) node: usize,
    pub(super) run: u64,
    groups: Groups,
    /// The cells of `groups`, whose revisions are ordered across all nodes. Where ranges move, a group has no fixed
    /// cell, so these are the groups themselves.
    pub(super) parts: Vec<usize>,
    /// The minimum revision that the response may have.
    pub(super) least: i64,
    pub(super) acknowledged: Acknowledged,
}

pub(super) fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

impl World {
    pub(super) fn judge(&self, checked: Checked) {
        if let Err(violation) = checked {
            self.trace(|| format!("BROKEN {violation}"));
            self.oracle.lock().report.violation.get_or_insert(violation);
        }
    }

    pub(super) fn observe(&self, cell: usize, frames: &[Arc<Frame>]) {
        let events = frames.iter().flat_map(|frame| &frame.events);
        let events: Vec<_> = events.map(|event| Event::decode(&event.bytes()[..]).expect("encoded at apply")).collect();
        for record in events.chunk_by(|one, other| revision_of(one) == revision_of(other)) {
            let revision = revision_of(&record[0]);
            let (owner, known) = self.oracle.lock().truth.entry(revision).or_insert((cell, record.to_vec())).clone();
            self.judge(check(owner == cell, Guarantee::Unique, || {
                format!("cells {owner} and {cell} both used revision {revision}")
            }));
            self.judge(check(known == record, Guarantee::Identical, || format!("members differ at {revision}")));
        }
    }

    pub(super) fn begin(&self, node: usize, groups: &Groups) -> Begun {
        let run = self.nodes.lock()[node].run;
        let oracle = self.oracle.lock();
        let parts: Vec<_> =
            if self.has_moves() { groups.clone().collect() } else { self.layout.owners(groups).collect() };
        let told_of = parts.iter().filter_map(|part| oracle.told_of.get(part));
        let is_counted = |teller: &Run| *teller == (node, run) || self.has(CellsBug::Gateways);
        let told_by = oracle.told_by.iter().filter(|(teller, _)| is_counted(teller)).map(|(_, told)| told);
        let least = told_of.chain(told_by).copied().max().unwrap_or(0);
        Begun { node, run, groups: groups.clone(), parts, least, acknowledged: oracle.order.acknowledged() }
    }

    /// Records a node's report that the cells involved in a call have reached `revision`.
    pub(super) fn tell(&self, call: &Begun, revision: i64) {
        let oracle = &mut *self.oracle.lock();
        let raise = |told: &mut i64| *told = revision.max(*told);
        raise(oracle.told_by.entry((call.node, call.run)).or_default());
        for part in &call.parts {
            raise(oracle.told_of.entry(*part).or_default());
        }
    }

    /// Checks the revision of a linearizable response. For a write, `written` is its unique value.
    pub(super) fn answered(&self, call: &Begun, revision: i64, written: Option<Bytes>) {
        let Begun { node, groups, least, .. } = call;
        let what = if written.is_some() { "write" } else { "read" };
        self.trace(|| format!("node {node}: a {what} of {groups:?} at {revision}"));
        self.judge(check(revision >= least + i64::from(written.is_some()), Guarantee::Linearizable, || {
            format!(
                "node {node} answered a {what} of {groups:?} at revision {revision}, after a client had seen {least}"
            )
        }));
        if written.is_some() {
            self.check_order(&call.acknowledged, revision);
        }
        self.tell(call, revision);
        self.oracle.lock().writes.extend(written.map(|value| (revision, value)));
    }

    /// Returns a node's current run, and the highest term in its responses so far.
    pub(super) fn term_so_far(&self, node: usize) -> (Run, u64) {
        let run = (node, self.nodes.lock()[node].run);
        (run, self.oracle.lock().terms.get(&run).copied().unwrap_or(0))
    }

    /// Checks a response's term against what [`World::term_so_far`] returned before the call.
    pub(super) fn told_term(&self, (run, earlier): (Run, u64), term: u64) {
        self.judge(check(term >= earlier, Guarantee::Ordered, || {
            format!("node {} reported term {term} after term {earlier}", run.0)
        }));
        let mut oracle = self.oracle.lock();
        let highest = oracle.terms.entry(run).or_default();
        *highest = term.max(*highest);
    }

    pub(super) fn listed(&self, revision: i64, groups: &Groups, kvs: Vec<KeyValue>) {
        self.oracle.lock().lists.push((revision, groups.clone(), kvs));
    }

    /// Runs the checks that need the whole history.
    pub(super) fn report(&self) -> CellsReport {
        let checked = self.oracle.lock().check();
        self.judge(checked);
        let oracle = self.oracle.lock();
        let mut hasher = DefaultHasher::new();
        for event in oracle.truth.values().flat_map(|(_, events)| events) {
            event.encode_to_vec().hash(&mut hasher);
        }
        CellsReport {
            writes: oracle.report.writes + oracle.writes.len() as u64,
            lists: oracle.report.lists + oracle.lists.len() as u64,
            events: oracle.report.events
                + oracle.watched.iter().map(|watched| watched.events.len() as u64).sum::<u64>(),
            history: hasher.finish(),
            ..oracle.report.clone()
        }
    }
}

impl Oracle {
    pub(super) fn new(layout: Layout) -> Self {
        Self { moves: Record::new(layout), ..Self::default() }
    }

    /// Returns the events in `groups` after `from`, up to `to`.
    pub(super) fn events(&self, groups: &Groups, from: i64, to: i64) -> impl Iterator<Item = &Event> {
        let range = key_range(groups);
        self.history(from, to).filter(move |event| range.contains(key_of(event)))
    }

    /// Returns the keys in `groups` at `revision`.
    pub(super) fn state(&self, groups: &Groups, revision: i64) -> Vec<KeyValue> {
        self.held(&key_range(groups), revision, |key| self.moves.owner(key, revision))
    }

    /// Returns the events after `from` and up to `to`, each with its cell.
    fn applied(&self, from: i64, to: i64) -> impl Iterator<Item = (usize, &Event)> {
        let records = self.truth.range(from + 1..to.max(from).saturating_add(1));
        records.flat_map(|(_, (cell, events))| events.iter().map(|event| (*cell, event)))
    }

    /// Like [`Oracle::applied`], but without the events in copies that a cell has of a moving range.
    fn history(&self, from: i64, to: i64) -> impl Iterator<Item = &Event> {
        let is_owned = |(cell, event): &(usize, &Event)| *cell == self.moves.owner(key_of(event), revision_of(event));
        self.applied(from, to).filter(is_owned).map(|(_, event)| event)
    }

    /// Returns the keys in `range` at `revision`, taking each from the cell that `holder` names.
    fn held(&self, range: &KeyRange, revision: i64, holder: impl Fn(&[u8]) -> usize) -> Vec<KeyValue> {
        let is_wanted =
            |(cell, event): &(usize, &Event)| range.contains(key_of(event)) && *cell == holder(key_of(event));
        let kvs = self.applied(0, revision).filter(is_wanted).filter_map(|(_, event)| event.kv.as_ref());
        let newest: BTreeMap<_, _> = kvs.map(|kv| (&kv.key, kv)).collect();
        newest.into_values().filter(|kv| kv.version > 0).cloned().collect()
    }

    fn check_switches(&self) -> Checked {
        for switch in &self.moves.switches {
            let last = switch.boundary - 1;
            let old = self.held(&switch.range, last, |_| switch.source);
            switch.check_copy(&old, &self.held(&switch.range, last, |_| switch.target))?;
            // A client at the revision before the switch could watch on, without learning the new mod revisions.
            let is_listed = self.lists.iter().any(|(revision, groups, _)| *revision == last && switch.affects(groups));
            let is_watched =
                self.watched.iter().any(|it| it.from < last && last <= it.to && switch.affects(&it.groups));
            check(!is_listed && !is_watched, Guarantee::Reliable, || {
                format!("a {} has reached {switch:?}", if is_listed { "list" } else { "watcher" })
            })?;
        }
        Ok(())
    }

    fn check(&self) -> Checked {
        self.check_switches()?;
        let mut first_at = BTreeMap::new();
        let kvs = self.history(0, i64::MAX).filter_map(|event| event.kv.as_ref());
        for kv in kvs.filter(|kv| !kv.value.is_empty()) {
            let first = *first_at.entry(&kv.value).or_insert(kv.mod_revision);
            check(first == kv.mod_revision, Guarantee::AtMostOnce, || {
                format!("one write was applied at {first} and at {}", kv.mod_revision)
            })?;
        }
        for (revision, value) in &self.writes {
            let events = self.history(revision - 1, *revision);
            let is_kept = events.filter_map(|event| event.kv.as_ref()).any(|kv| kv.value == value);
            check(is_kept, Guarantee::Durable, || format!("the write at {revision} is not in the history"))?;
        }
        for (revision, groups, kvs) in &self.lists {
            let state = self.state(groups, *revision);
            check(*kvs == state, Guarantee::Linearizable, || {
                let brief = |kvs: &[KeyValue]| kvs.iter().map(|kv| kv.mod_revision).collect::<Vec<_>>();
                format!("a list of {groups:?} at {revision} has the writes {:?}, not {:?}", brief(kvs), brief(&state))
            })?;
        }
        for Watched { groups, from, to, events, .. } in &self.watched {
            check(events.iter().eq(self.events(groups, *from, *to)), Guarantee::Reliable, || {
                let got: Vec<_> = events.iter().map(revision_of).collect();
                let truth: Vec<_> = self.events(groups, *from, *to).map(revision_of).collect();
                let same = got.iter().zip(&truth).take_while(|(one, other)| one == other).count();
                let got = got.get(same);
                let truth = truth.get(same);
                format!("a watcher of {groups:?} from {from} to {to} got {got:?}, expected {truth:?}")
            })?;
        }
        Ok(())
    }
}

fn key_of(event: &Event) -> &[u8] {
    event.kv.as_ref().map_or(&[], |kv| &kv.key)
}

fn key_range(groups: &Groups) -> KeyRange {
    let (start, end) = layout::range(groups);
    KeyRange::Span(start, end)
}
