//! A snapshot that has only some keys: one of `--prefix`, or from a fanout with `--prefixes`.

use std::fmt;

use tailwater_model::{KeyRange, Scope};
use tailwater_snapshot::Facts;

/// The ranges that such a snapshot has. Its text names them.
pub(crate) struct Partial(Scope);

impl Partial {
    /// Returns `None` if the snapshot has all keys of `wanted`. An empty list means all keys.
    pub(crate) fn lacking(facts: &Facts, wanted: &[KeyRange]) -> Option<Self> {
        let ranges = facts.ranges.iter().cloned().map(|(key, end)| KeyRange::from_etcd(key.into(), end.into()));
        let scope = Scope::new(&ranges.collect::<Vec<_>>());
        (!scope.covers_all(wanted)).then_some(Self(scope))
    }
}

impl fmt::Display for Partial {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ranges: Vec<_> = self.0.spans().iter().map(KeyRange::describe).collect();
        write!(formatter, "only {}", ranges.join(", and "))
    }
}
