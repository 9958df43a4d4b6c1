//! Turns a recording into writes, and decides their order. This module does no IO.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::time::Duration;

use bytes::Bytes;

use crate::history::Record;

/// Maximum number of resources that get their own watches; any further resources share those watches. This limits the
/// number of streams if the keys don't come from Kubernetes.
const RESOURCES_MAX: usize = 256;

/// The writes for one copy of a recording.
pub(crate) struct Plan {
    /// Puts for the keys that existed at the start, followed by the changes.
    pub(crate) steps: Vec<Step>,
    /// The number of steps that put pre-existing keys.
    pub(super) existing: usize,
    pub(crate) keys: Vec<Key>,
    pub(super) resources: usize,
    pub(super) leases: usize,
}

/// A key as it was recorded.
pub(crate) struct Key {
    pub(super) name: Bytes,
    pub(super) resource: usize,
}

/// One transaction.
pub(crate) struct Step {
    /// An index into [`Plan::keys`].
    pub(crate) key: usize,
    /// The value to put, or `None` for a delete.
    pub(crate) value: Option<Bytes>,
    /// The lease's index, which is less than [`Plan::leases`].
    pub(super) lease: Option<usize>,
    /// The time since the first change in the recording.
    pub(super) offset: Duration,
    /// The next step with the same key.
    next: Option<usize>,
}

impl Plan {
    /// Omits deletes of keys that the recording never put, because they would produce no event.
    pub(crate) fn new(records: Vec<Record>) -> Self {
        let mut plan = Self { steps: Vec::new(), existing: 0, keys: Vec::new(), resources: 0, leases: 0 };
        let mut resources = BTreeMap::new();
        let mut leases = BTreeMap::new();
        let mut last_steps: BTreeMap<Bytes, usize> = BTreeMap::new();
        let mut first_micros = None;
        for Record { is_delete, micros, lease, key: name, value, .. } in records {
            let at = plan.steps.len();
            let last = last_steps.get(&name).map(|last| &mut plan.steps[*last]);
            if is_delete && last.as_ref().is_none_or(|last| last.value.is_none()) {
                continue;
            }
            let key = if let Some(last) = last {
                last.next = Some(at);
                last.key
            } else {
                let resource = number_of(&mut resources, name.slice_ref(resource_of(&name))) % RESOURCES_MAX;
                plan.keys.push(Key { name: name.clone(), resource });
                plan.keys.len() - 1
            };
            last_steps.insert(name, at);
            let offset = if micros == 0 && first_micros.is_none() {
                plan.existing += 1;
                Duration::ZERO
            } else {
                Duration::from_micros(micros.saturating_sub(*first_micros.get_or_insert(micros)))
            };
            let lease = (lease != 0 && !is_delete).then(|| number_of(&mut leases, lease));
            plan.steps.push(Step { key, value: (!is_delete).then_some(value), lease, offset, next: None });
        }
        Self { resources: resources.len().min(RESOURCES_MAX), leases: leases.len(), ..plan }
    }
}

/// Assigns numbers to values in the order in which they first appear.
fn number_of<T: Ord>(numbers: &mut BTreeMap<T, usize>, thing: T) -> usize {
    let next = numbers.len();
    *numbers.entry(thing).or_insert(next)
}

/// Returns the prefix under which an API server would watch a key, such as `/registry/pods/`. The prefix is one level
/// deeper for API groups and for `/registry/services/`. For a key with fewer levels, it ends at the key's last slash.
fn resource_of(key: &[u8]) -> &[u8] {
    let is_group = |name: &[u8]| name.contains(&b'.') || name == b"services";
    let slashes = if key.split(|byte| *byte == b'/').nth(2).is_some_and(is_group) { 4 } else { 3 };
    let last = key.iter().enumerate().filter(|(_, byte)| **byte == b'/').take(slashes).last();
    &key[..last.map_or(0, |(at, _)| at + 1)]
}

/// A step in one copy of the recording. It is ready to be sent, because its key has no write in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Turn {
    pub(crate) step: usize,
    pub(super) copy: usize,
    /// The revision of the key's last put, or 0 if the key doesn't exist.
    pub(super) mod_revision: i64,
}

/// Hands out the earliest step that may be sent. A step that is waiting for an earlier write to its key doesn't block
/// steps for other keys.
pub(crate) struct Turns<'a> {
    plan: &'a Plan,
    ready: BinaryHeap<Reverse<Turn>>,
}

impl<'a> Turns<'a> {
    pub(crate) fn new(plan: &'a Plan, copies: usize) -> Self {
        let mut is_seen = vec![false; plan.keys.len()];
        let firsts = (0..plan.steps.len()).filter(|at| !std::mem::replace(&mut is_seen[plan.steps[*at].key], true));
        let ready = firsts.flat_map(|step| (0..copies).map(move |copy| Reverse(Turn { step, copy, mod_revision: 0 })));
        Self { plan, ready: ready.collect() }
    }

    pub(super) fn peek(&self) -> Option<Turn> {
        self.ready.peek().map(|turn| turn.0)
    }

    pub(crate) fn take(&mut self) -> Option<Turn> {
        self.ready.pop().map(|turn| turn.0)
    }

    /// Records that a turn was written at `revision`, which unblocks the next step for its key.
    pub(crate) fn on_written(&mut self, turn: Turn, revision: i64) {
        let written = &self.plan.steps[turn.step];
        let mod_revision = if written.value.is_some() { revision } else { 0 };
        self.ready.extend(written.next.map(|step| Reverse(Turn { step, copy: turn.copy, mod_revision })));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &'static str, micros: u64) -> Record {
        Record { key: key.into(), micros, ..Record::default() }
    }

    fn delete(key: &'static str, micros: u64) -> Record {
        Record { is_delete: true, ..put(key, micros) }
    }

    #[test]
    fn keys_belong_to_the_resources_that_an_api_server_watches() {
        for (key, resource) in [
            ("/registry/pods/default/a", "/registry/pods/"),
            ("/registry/minions/a.example.com", "/registry/minions/"),
            ("/registry/example.com/widgets/default/a", "/registry/example.com/widgets/"),
            ("/registry/services/specs/default/a", "/registry/services/specs/"),
            ("/config/a", "/config/"),
            ("compact_rev_key", ""),
        ] {
            assert_eq!(resource_of(key.as_bytes()), resource.as_bytes());
        }
    }

    #[test]
    fn a_plan_separates_existing_keys_and_leaves_out_deletes_of_missing_ones() {
        let leased = |key, micros| Record { lease: 77, ..put(key, micros) };
        let records =
            [leased("a", 0), delete("b", 5), delete("a", 10), delete("a", 20), leased("/c/d", 40), put("a", 9)];
        let plan = Plan::new(records.into());
        let steps: Vec<_> = plan.steps.iter().map(|step| (step.key, step.lease, step.offset.as_micros())).collect();
        assert_eq!(steps, [(0, Some(0), 0), (0, None, 0), (1, Some(0), 30), (0, None, 0)]);
        assert_eq!((plan.existing, plan.resources, plan.leases), (1, 2, 1));
    }

    #[test]
    fn a_key_waits_for_its_last_write_while_other_keys_and_copies_go_on() {
        let plan = Plan::new(vec![put("a", 1), delete("a", 2), put("a", 3), put("b", 4)]);
        let mut turns = Turns::new(&plan, 2);
        let turn = |step, copy, mod_revision| Turn { step, copy, mod_revision };
        assert_eq!([turns.take(), turns.take(), turns.take()], [turn(0, 0, 0), turn(0, 1, 0), turn(3, 0, 0)].map(Some));
        turns.on_written(turn(0, 1, 0), 7);
        assert_eq!(turns.take(), Some(turn(1, 1, 7)));
        turns.on_written(turn(1, 1, 7), 8);
        assert_eq!([turns.take(), turns.take(), turns.take()], [Some(turn(2, 1, 0)), Some(turn(3, 1, 0)), None]);
    }
}
