//! Computes a command's effect on the keys under each quota. No key is visited twice, even if deletes overlap.

use std::collections::BTreeMap;

use bytes::Bytes;
use tailwater_api::etcdserverpb::request_op::Request;
use tailwater_eventlog::KeyIndex;
use tailwater_model::{KeyRange, LeaseId};

use super::{Tenants, history_bytes_of_put};

/// A command's effect on the keys under one quota.
#[derive(Default)]
pub(super) struct Effect {
    /// The number of keys and bytes removed.
    pub(super) removed: (u64, u64),
    pub(super) added: (u64, u64),
    /// The size of the largest value added.
    pub(super) value_bytes_max: usize,
    /// The bytes that all puts add to the history, including puts of keys that the same command later deletes.
    pub(super) history_bytes: u64,
    /// Whether a new key has no short lease.
    pub(super) adds_lasting_key: bool,
}

impl Effect {
    /// Returns the increase in the quota's usage, in keys and bytes.
    pub(super) fn growth(&self) -> (u64, u64) {
        (self.added.0.saturating_sub(self.removed.0), self.added.1.saturating_sub(self.removed.1))
    }

    fn add(&mut self, key: &[u8], value_bytes: usize) {
        self.added = (self.added.0 + 1, self.added.1 + (key.len() + value_bytes) as u64);
        self.value_bytes_max = self.value_bytes_max.max(value_bytes);
    }

    fn remove(&mut self, key: &[u8], value_bytes: usize) {
        self.removed = (self.removed.0 + 1, self.removed.1 + (key.len() + value_bytes) as u64);
    }
}

impl Tenants {
    /// Returns the effect on each quota that covers a key written by the operations. The usage of other quotas can only
    /// shrink.
    ///
    /// A new key counts as added even if a later operation deletes it. Changing this would require a new format level.
    pub(super) fn effects(
        &self,
        index: &KeyIndex,
        operations: &[&Request],
        is_short: impl Fn(LeaseId) -> bool,
    ) -> BTreeMap<Bytes, Effect> {
        let mut effects = BTreeMap::<Bytes, Effect>::new();
        // Maps each written key to its quota's prefix and its value size. `updated` also holds the previous value size.
        let (mut created, mut updated) = (BTreeMap::new(), BTreeMap::<&[u8], _>::new());
        let mut deleted = Vec::new();
        for operation in operations {
            match operation {
                Request::RequestPut(put) => {
                    let Some(prefix) = self.prefix_of(&put.key) else { continue };
                    let key = &put.key[..];
                    let before = index.value_bytes(&put.key);
                    let after = before.filter(|_| put.ignore_value).unwrap_or(put.value.len());
                    let effect = effects.entry(prefix.clone()).or_default();
                    effect.history_bytes += history_bytes_of_put(key.len(), after);
                    if let Some(before) = before {
                        updated.insert(key, (prefix, after, before));
                    } else {
                        effect.adds_lasting_key |= !is_short(LeaseId(put.lease));
                        created.insert(key, (prefix, after));
                    }
                }
                Request::RequestDeleteRange(delete) => {
                    let range = KeyRange::from_etcd(delete.key.clone(), delete.range_end.clone());
                    while let Some((&key, _)) = updated.range(&delete.key[..]..).next()
                        && range.contains(key)
                    {
                        updated.remove(key);
                    }
                    deleted.push(range);
                }
                Request::RequestRange(_) | Request::RequestTxn(_) => {}
            }
        }
        if effects.is_empty() {
            return effects;
        }
        each_live_once(index, deleted, |key, bytes| {
            let effect = self.prefix_of(key).and_then(|prefix| effects.get_mut(prefix));
            if let Some(effect) = effect.filter(|_| !updated.contains_key(key)) {
                effect.remove(key, bytes);
            }
        });
        for (key, (prefix, after, before)) in updated {
            let effect = effects.get_mut(prefix).expect("each put has an effect");
            effect.remove(key, before);
            effect.add(key, after);
        }
        for (key, (prefix, after)) in created {
            effects.get_mut(prefix).expect("each put has an effect").add(key, after);
        }
        effects
    }
}

/// Visits each live key in any of the ranges once, passing its value size.
fn each_live_once(index: &KeyIndex, mut ranges: Vec<KeyRange>, mut visit: impl FnMut(&[u8], usize)) {
    ranges.sort_by(|one, other| one.start().cmp(other.start()));
    let mut last: Option<Vec<u8>> = None;
    for range in ranges {
        // The last visited key belongs to a range that starts no later than this one, so all keys up to it have already
        // been visited.
        let after = last.clone().filter(|last| range.start()[..] <= last[..]);
        if after.as_ref().is_some_and(|after| range.ends_before(after)) {
            continue;
        }
        index.each_live(&range, after.as_deref(), |key, bytes| {
            visit(&key, bytes);
            last = Some(key);
            true
        });
    }
}
