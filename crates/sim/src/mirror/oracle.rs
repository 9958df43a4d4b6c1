//! The oracle for mirror simulations. The true history is the source's history, followed by the cell's own revisions
//! after a move.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use tailwater_api::mirror::Phase;
use tailwater_api::mvccpb::{Event, KeyValue, event::EventType};
use tailwater_consensus::MirrorView;
use tailwater_model::{Frame, History as _, HistoryId, KeyRange, StateQuery};
use tokio::time::{Instant, sleep};

use super::etcd::{Record, keys_after, revision_after, up_to};
use super::network::etcd_at;
use super::{FAULTS_FOR, MEMBERS, MirrorReport, World, accidents};
use crate::violation::{Checked, Guarantee, Violation, broken, check};

/// Time for the last requests to finish and the last leases to expire.
const SETTLE_FOR: Duration = Duration::from_secs(8);
/// Writes must resume within this time of the start of the last fault. Most of it allows for the fault itself and an
/// election.
const RECOVERY_MAX: Duration = Duration::from_secs(10);

/// A write that can be identified in the history. Each put has a unique value, and a delete has no value.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Write {
    pub(super) key: Bytes,
    pub(super) value: Option<Bytes>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// Acknowledged at this revision.
    At(i64),
    /// The error guarantees that the write had no effect.
    Refused,
    Unknown,
}

#[derive(Default)]
pub(super) struct Oracle {
    /// The view from the member that has applied the most entries.
    pub(super) newest: MirrorView,
    /// When the mirror last acknowledged a write.
    pub(super) served: Option<Instant>,
    /// The etcds that became the source through an undo.
    returned_to: Vec<usize>,
    /// The records that members have applied.
    applied: BTreeMap<(HistoryId, i64), Record>,
    outcomes: Vec<(Write, Outcome)>,
    /// The writes that were lost when the source was restored, with their revisions.
    forgotten: BTreeSet<(i64, Write)>,
    restores: u64,
    report: MirrorReport,
}

impl Oracle {
    pub(super) fn note(&mut self, write: Write, outcome: Outcome) {
        self.report.answered += u64::from(matches!(outcome, Outcome::At(_)));
        self.outcomes.push((write, outcome));
    }

    /// Exempts writes that the source itself has lost from the checks.
    pub(super) fn forget(&mut self, records: &[Record]) {
        self.forgotten.extend(records.iter().flatten().map(write_of));
        self.restores += 1;
    }

    /// Returns the highest acknowledged revision, and the number of restores that may have lowered it.
    pub(super) fn acknowledged(&self) -> (i64, u64) {
        (self.acknowledged_writes().map(|(revision, _)| revision).max().unwrap_or(0), self.restores)
    }

    fn acknowledged_writes(&self) -> impl Iterator<Item = (i64, Write)> {
        let at = |(write, outcome): &(Write, Outcome)| {
            if let Outcome::At(at) = outcome { Some((*at, write.clone())) } else { None }
        };
        self.outcomes.iter().filter_map(at).filter(|write| !self.forgotten.contains(write))
    }

    /// Returns the etcds known to clients, oldest first.
    pub(super) fn sources(&self) -> Vec<usize> {
        [&[0], &self.returned_to[..]].concat()
    }

    pub(super) fn report(&self) -> MirrorReport {
        self.report.clone()
    }
}

impl World {
    pub(super) fn judge(&self, checked: Checked) {
        if let Err(violation) = checked {
            self.trace(|| violation.to_string());
            self.oracle.lock().report.violation.get_or_insert(violation);
        }
    }

    /// Records the changes that one member has applied.
    pub(super) fn observe(&self, view: MirrorView, frames: &[Arc<Frame>]) {
        let mut oracle = self.oracle.lock();
        let events = frames.iter().flat_map(|frame| &frame.events);
        let events: Vec<Event> =
            events.map(|event| Event::decode(event.bytes().clone()).expect("encoded at apply")).collect();
        let is_same = events.chunk_by(|one, other| one.revision() == other.revision()).all(|record| {
            oracle.applied.entry((view.log.history, record[0].revision())).or_insert_with(|| record.to_vec()) == record
        });
        if view.log.applied > oracle.newest.log.applied {
            let before = std::mem::replace(&mut oracle.newest, view.clone());
            let now = &view.state;
            let is_undone = now.is_undone && now.source_urls != before.state.source_urls;
            oracle.returned_to.extend(is_undone.then(|| etcd_at(&now.source_urls[0])));
            oracle.report.returns += u64::from(is_undone);
            oracle.report.moves += u64::from(now.moved_at > 0 && before.state.moved_at == 0);
            oracle.report.copies += u64::from(view.log.history != before.log.history && now.source_cluster_id != 0);
            oracle.report.attempts = now.attempt;
            if now.phase != before.state.phase {
                self.trace(|| format!("{:?} at revision {}, attempt {}", now.phase(), view.log.revision, now.attempt));
            }
        }
        drop(oracle);
        self.judge(check(is_same, Guarantee::Identical, || "two members have applied different records".into()));
    }

    /// Returns the records from revision 2 onward.
    pub(super) fn truth(&self) -> Vec<Record> {
        let oracle = self.oracle.lock();
        let source = *oracle.sources().last().expect("a first source");
        let MirrorView { state, log } = &oracle.newest;
        let records = &self.etcds.lock()[source].records;
        if state.moved_at == 0 {
            return records.clone();
        }
        let own = oracle.applied.range((log.history, state.moved_at + 1)..=(log.history, i64::MAX));
        up_to(records, state.moved_at).iter().chain(own.map(|(_, record)| record)).cloned().collect()
    }
}

/// Waits until all activity has ended, and checks the final state.
pub(super) async fn settle(world: &World) {
    sleep(SETTLE_FOR).await;
    let truth = world.truth();
    let mut hasher = DefaultHasher::new();
    for event in truth.iter().flatten() {
        event.encode_to_vec().hash(&mut hasher);
    }
    world.oracle.lock().report.history = hasher.finish();
    world.judge(check_writes(world, &truth));
    world.judge(accidents::check_stranger(world));
    world.judge(accidents::check_rival(world).await);
    if !accidents::has_rival_moved(world) {
        world.judge(check_members(world, &truth));
        world.judge(check_liveness(world, &truth));
    }
}

fn check_writes(world: &World, truth: &[Record]) -> Checked {
    let oracle = world.oracle.lock();
    let written: BTreeSet<(i64, Write)> = truth.iter().flatten().map(write_of).collect();
    if let Some((revision, write)) = oracle.acknowledged_writes().find(|write| !written.contains(write)) {
        return broken(Guarantee::Durable, format!("{write:?} was acknowledged at revision {revision}, but was lost"));
    }
    let mut values = BTreeSet::new();
    for value in written.iter().filter_map(|(_, write)| write.value.as_ref()).filter(|value| !value.is_empty()) {
        check(values.insert(value), Guarantee::AtMostOnce, || format!("{value:?} was applied twice"))?;
    }
    let refused = oracle.outcomes.iter().filter(|(_, outcome)| *outcome == Outcome::Refused);
    let applied = refused.filter_map(|(write, _)| write.value.as_ref()).find(|value| values.contains(value));
    check(applied.is_none(), Guarantee::AtMostOnce, || format!("{applied:?} was refused, but applied"))
}

/// Checks each member against the true history: its keys, and every record that it has exposed in its current history.
fn check_members(world: &World, truth: &[Record]) -> Checked {
    let oracle = world.oracle.lock();
    for (&(_, revision), record) in
        oracle.applied.iter().filter(|((history, _), _)| *history == oracle.newest.log.history)
    {
        let is_true = revision <= revision_after(truth) && up_to(truth, revision).last() == Some(record);
        check(is_true, Guarantee::Identical, || {
            format!("the cell's revision {revision} differs from the true history")
        })?;
    }
    let keys: Vec<KeyValue> = keys_after(truth).into_values().collect();
    for (index, member) in world.members.lock()[..MEMBERS].iter().enumerate() {
        let source = member.running.as_ref().and_then(|running| running.source.as_ref());
        let source =
            source.ok_or_else(|| Violation { guarantee: Guarantee::Live, what: format!("member {index} is down") })?;
        let at = source.tail.end().revision;
        let wanted = revision_after(truth);
        check(at.0 == wanted, Guarantee::Live, || format!("member {index} is at revision {at}, not {wanted}"))?;
        let query = StateQuery { keys_max: 1000, ..StateQuery::new(KeyRange::all(), at, 1 << 20) };
        let found = source.state_at(&query).map(|chunk| chunk.events).unwrap_or_default();
        let is_equal =
            found.iter().map(|event| KeyValue::decode(event.key_value()).ok()).eq(keys.iter().cloned().map(Some));
        check(is_equal, Guarantee::Identical, || format!("member {index} has the wrong keys"))?;
    }
    Ok(())
}

fn check_liveness(world: &World, truth: &[Record]) -> Checked {
    let oracle = world.oracle.lock();
    let phase = oracle.newest.state.phase();
    let is_served = oracle.served.is_some_and(|served| served > world.begun + FAULTS_FOR + RECOVERY_MAX);
    check(is_served && matches!(phase, Phase::Following | Phase::Moved), Guarantee::Live, || {
        format!("no writes in {phase:?}")
    })?;
    let leased = keys_after(truth).into_values().find(|kv| kv.lease != 0);
    check(leased.is_none(), Guarantee::Lease, || format!("the lease of {leased:?} never expired"))
}

fn write_of(event: &Event) -> (i64, Write) {
    let kv = event.kv.clone().expect("an event has a key");
    (kv.mod_revision, Write { key: kv.key, value: (event.r#type() == EventType::Put).then_some(kv.value) })
}
