//! The version history of a single key.

use std::num::NonZeroU32;

use bytes::Bytes;
use tailwater_model::{Envelope, Event, EventKind, LeaseId, Revision};

use super::KeyMeta;

/// The per-version overhead in bytes, counted on top of the key and value. etcd's overhead is at least as large, so any
/// data that fits within etcd's quota also fits within ours.
const VERSION_EXTRA_BYTES: usize = 48;

/// Returns what one version of a key counts against the quota. A delete counts like an empty value.
#[must_use]
pub fn counted_bytes(key_bytes: usize, value_bytes: usize) -> u64 {
    (key_bytes + value_bytes + VERSION_EXTRA_BYTES) as u64
}

/// One version of a key: either a put or a tombstone left by a delete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Version {
    pub(crate) revision: Revision,
    create_revision: Revision,
    version: i64,
    lease: LeaseId,
    pub(crate) sub: u32,
    /// The value's length plus 2 for a put; 1 for a delete.
    size: NonZeroU32,
}

const _: () = assert!(size_of::<Version>() <= 40, "the index holds one for each version of each key");

impl Version {
    pub(crate) fn of(envelope: &Envelope, value_bytes: usize) -> Self {
        Self {
            revision: envelope.revision,
            create_revision: envelope.create_revision,
            version: envelope.version,
            lease: envelope.lease,
            sub: envelope.sub,
            size: NonZeroU32::MIN.saturating_add(match envelope.kind {
                EventKind::Put => u32::try_from(value_bytes + 1).unwrap_or(u32::MAX),
                EventKind::Delete => 0,
            }),
        }
    }

    /// The value's length, or `None` for a delete.
    pub(crate) fn value_bytes(&self) -> Option<usize> {
        (self.size.get() as usize).checked_sub(2)
    }

    /// The number of bytes that this version counts against the quota.
    pub(crate) fn bytes(&self, key_bytes: usize) -> u64 {
        counted_bytes(key_bytes, self.value_bytes().unwrap_or(0))
    }

    pub(crate) fn kind(&self) -> EventKind {
        if self.value_bytes().is_some() { EventKind::Put } else { EventKind::Delete }
    }

    /// Whether `event` wrote this version.
    pub(crate) fn is_of(&self, event: &Event) -> bool {
        (self.revision, self.sub) == (event.revision(), event.sub())
    }

    pub(crate) fn meta(&self, key: impl Into<Bytes>) -> KeyMeta {
        KeyMeta {
            key: key.into(),
            mod_revision: self.revision,
            sub: self.sub,
            create_revision: self.create_revision,
            version: self.version,
            lease: self.lease,
            value_bytes: self.value_bytes().unwrap_or(0),
        }
    }
}

/// The versions of one key. Most keys have only one, so older versions are boxed.
#[derive(Clone, Debug)]
pub(crate) struct KeyHistory {
    newest: Version,
    older: Option<Box<Older>>,
}

/// All versions except the newest, oldest first.
#[derive(Clone, Debug)]
struct Older(Vec<Version>);

impl KeyHistory {
    pub(crate) fn new(version: Version) -> Self {
        Self { newest: version, older: None }
    }

    pub(crate) fn push(&mut self, version: Version) {
        assert!(
            (self.newest.revision, self.newest.sub) < (version.revision, version.sub),
            "an event at revision {} sub {} follows one of its key at revision {} sub {}",
            version.revision,
            version.sub,
            self.newest.revision,
            self.newest.sub
        );
        let superseded = std::mem::replace(&mut self.newest, version);
        // A `Vec` would start with room for four, which most keys never need.
        self.older.get_or_insert_with(|| Box::new(Older(Vec::with_capacity(1)))).0.push(superseded);
    }

    /// Returns the newest version at or below `at`, if that version is a put.
    pub(crate) fn live_at(&self, at: Revision) -> Option<&Version> {
        self.newest_at(at).filter(|version| version.kind() == EventKind::Put)
    }

    /// Whether [`KeyHistory::live_at`] finds a version. For a key that was only updated since, this reads no older one.
    pub(crate) fn is_live_at(&self, at: Revision) -> bool {
        (self.newest.kind() == EventKind::Put && self.newest.create_revision <= at) || self.live_at(at).is_some()
    }

    /// The newest version at or below `at`.
    pub(crate) fn newest_at(&self, at: Revision) -> Option<&Version> {
        if self.newest.revision <= at { Some(&self.newest) } else { self.older_at(at) }
    }

    /// Prefetches the memory that [`KeyHistory::push`] needs.
    pub(crate) fn touch(&self) -> usize {
        (self.newest.sub ^ self.older().last().map_or(0, |last| last.sub)) as usize
    }

    fn older(&self) -> &[Version] {
        self.older.as_deref().map_or(&[], |older| older.0.as_slice())
    }

    fn older_at(&self, at: Revision) -> Option<&Version> {
        let older = self.older();
        older[..older.partition_point(|version| version.revision <= at)].last()
    }

    /// Returns the versions from `from` through revision `to`, oldest first.
    pub(crate) fn between(&self, from: (Revision, u32), to: Revision) -> impl Iterator<Item = &Version> + Clone {
        let older = self.older();
        let begin = older.partition_point(|version| (version.revision, version.sub) < from);
        let end = older.partition_point(|version| version.revision <= to);
        let newest = Some(&self.newest).filter(|newest| (newest.revision, newest.sub) >= from && newest.revision <= to);
        older.get(begin..end).unwrap_or_default().iter().chain(newest)
    }

    /// Whether [`KeyHistory::compact`] would change anything.
    pub(crate) fn has_outdated(&self, compacted: Revision) -> bool {
        self.outdated(compacted) > 0
    }

    /// The total size of the versions that [`KeyHistory::compact`] would drop.
    pub(crate) fn outdated_bytes(&self, compacted: Revision, key_bytes: usize) -> u64 {
        let versions = self.older().iter().chain([&self.newest]);
        versions.take(self.outdated(compacted)).map(|version| version.bytes(key_bytes)).sum()
    }

    /// Counts the oldest versions that no read at or above `compacted` can see. These are all versions at or below
    /// `compacted`, except the newest of them if it is a put.
    fn outdated(&self, compacted: Revision) -> usize {
        let older = self.older();
        let newest_is_below = self.newest.revision <= compacted;
        let below = older.partition_point(|version| version.revision <= compacted) + usize::from(newest_is_below);
        let last = if newest_is_below { Some(&self.newest) } else { below.checked_sub(1).map(|last| &older[last]) };
        match last {
            None => 0,
            Some(version) if version.kind() == EventKind::Delete => below,
            Some(_) => below - 1,
        }
    }

    /// Drops the outdated versions. Returns `true` if all are outdated; the caller must then remove the key.
    pub(crate) fn compact(&mut self, compacted: Revision) -> bool {
        let outdated = self.outdated(compacted);
        if outdated > self.older().len() {
            return true;
        }
        if let Some(older) = &mut self.older {
            older.0.drain(..outdated);
            older.0.shrink_to_fit();
            if older.0.is_empty() {
                self.older = None;
            }
        }
        false
    }
}
