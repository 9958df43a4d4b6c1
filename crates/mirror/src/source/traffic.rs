//! Distinguishes the writes and renewals that this leader has forwarded from those of clients that use the source
//! directly.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use tailwater_api::etcdserverpb::{self as pb, response_op::Response};
use tailwater_api::mirror::Lease;
use tailwater_api::mvccpb::{Event, event::EventType};
use tailwater_plane::ProposeError;
use tailwater_state::{Answer, Applied};
use tokio::time::Instant;

use crate::etcd::revision_of;
use crate::{CallError, Etcd};

/// How far back a plan looks when examining traffic.
pub(crate) const WINDOW: Duration = Duration::from_secs(600);
/// Maximum number of revisions, and of unanswered writes, to track.
const REMEMBERED_MAX: usize = 10_000;
/// Longer keys are truncated to this length.
const KEY_BYTES_MAX: usize = 512;
/// How long one of our renewals may take to reach the source.
const RENEWAL_TIME: Duration = Duration::from_secs(1);
/// Extra time allowed for an election, which renews every lease and extends it by the election timeout.
const ELECTION_TIME: Duration = Duration::from_secs(2);

/// A revision written at the source, with the first key that it changed.
#[derive(Clone)]
pub(crate) struct Written {
    pub(crate) key: Bytes,
    pub(crate) revision: i64,
    pub(crate) seen: Instant,
    only_deletes: bool,
}

/// The writes and lease renewals observed during one session.
pub(crate) struct Traffic {
    begun: Instant,
    /// Writes up to this revision may have been forwarded by an earlier session.
    after: i64,
    /// [`Traffic::take_direct_put`] has reported the puts up to this revision.
    taken: i64,
    /// The revisions that aren't accounted for by any response to our own writes.
    unexplained: BTreeMap<i64, Written>,
    /// For each unanswered write, the revision just before it was sent.
    unanswered: BTreeMap<u64, i64>,
    sent: u64,
    /// When each lease was first listed, or last renewed by this session.
    renewed: BTreeMap<i64, Instant>,
    /// The source's term, and when it was first seen.
    term: (u64, Instant),
}

impl Written {
    pub(crate) fn of(record: &[Event]) -> Self {
        let key = record[0].kv.as_ref().map_or(&[][..], |kv| &kv.key);
        Self {
            key: Bytes::copy_from_slice(&key[..key.len().min(KEY_BYTES_MAX)]),
            revision: record[0].revision(),
            seen: Instant::now(),
            only_deletes: record.iter().all(|event| event.r#type() == EventType::Delete),
        }
    }

    /// Whether the revision was caused by a lease expiry rather than a client's write. Fails if the previous revision
    /// is compacted.
    pub(crate) async fn is_expiry(&self, etcd: &Etcd) -> Result<bool, CallError> {
        if !self.only_deletes {
            return Ok(false);
        }
        let before = pb::RangeRequest { key: self.key.clone(), revision: self.revision - 1, ..Default::default() };
        match etcd.range(&before).await?.kvs.first().map_or(0, |kv| kv.lease) {
            0 => Ok(false),
            lease => Ok(etcd.time_to_live(lease, false).await?.is_none()),
        }
    }
}

impl Traffic {
    pub(super) fn new() -> Self {
        Self {
            begun: Instant::now(),
            after: 0,
            taken: 0,
            unexplained: BTreeMap::new(),
            unanswered: BTreeMap::new(),
            sent: 0,
            renewed: BTreeMap::new(),
            term: (0, Instant::now()),
        }
    }

    pub(super) fn begin_after(&mut self, revision: i64) {
        self.after = revision;
    }

    pub(super) fn on_events(&mut self, events: &[Event]) {
        let records = events.chunk_by(|one, other| one.revision() == other.revision());
        for record in records.filter(|record| record[0].revision() > self.after) {
            remember(&mut self.unexplained, record[0].revision(), Written::of(record));
        }
    }

    /// Records a write that is sent after `revision`. Returns the write's sequence number.
    pub(crate) fn on_send(&mut self, revision: i64) -> u64 {
        self.sent += 1;
        remember(&mut self.unanswered, self.sent, revision);
        self.sent
    }

    /// Records the outcome of a write. Its events have arrived by then.
    pub(crate) fn on_result(&mut self, number: u64, result: &Result<Option<Applied>, ProposeError>) {
        let answer = match result {
            Ok(applied) => applied.as_ref().map(|applied| &applied.answer),
            Err(ProposeError::Timeout) => return,
            Err(ProposeError::Mirror { code, .. }) if *code == tonic::Code::Unavailable as i32 => return,
            Err(_) => None,
        };
        self.unanswered.remove(&number);
        self.unexplained.remove(&revision_of(match answer {
            Some(Answer::Put(put)) => put.header,
            Some(Answer::DeleteRange(delete)) if delete.deleted > 0 => delete.header,
            Some(Answer::Txn(txn)) if has_changed(txn) => txn.header,
            _ => None,
        }));
    }

    pub(super) fn on_leases(&mut self, leases: &[Lease]) {
        let now = Instant::now();
        self.renewed = leases.iter().map(|lease| (lease.id, *self.renewed.get(&lease.id).unwrap_or(&now))).collect();
    }

    pub(crate) fn on_renewal(&mut self, ids: &[i64]) {
        let arrived = Instant::now() + RENEWAL_TIME;
        self.renewed.extend(ids.iter().map(|id| (*id, arrived)));
    }

    pub(super) fn on_term(&mut self, term: u64) {
        if term != self.term.0 {
            self.term = (term, Instant::now());
        }
    }

    /// Returns the time window that the other methods report on.
    pub(crate) fn window(&self) -> Duration {
        self.begun.elapsed().min(WINDOW)
    }

    pub(super) fn has_forwarded(&self) -> bool {
        self.sent > 0
    }

    /// Returns the revisions that this session didn't cause, oldest first.
    pub(crate) fn direct_writes(&self) -> Vec<Written> {
        let direct = not_caused_by(self.unanswered.values(), self.unexplained.values());
        direct.filter(|written| written.seen.elapsed() <= WINDOW).cloned().collect()
    }

    /// Returns whether a direct put has turned up since the last call. A delete doesn't count, because only the source
    /// can tell it from the end of a lease.
    pub(super) fn take_direct_put(&mut self) -> bool {
        let unanswered = self.unanswered.values().filter(|after| **after >= self.taken);
        let puts = self.unexplained.range(self.taken + 1..).map(|(_, written)| written).filter(|it| !it.only_deletes);
        let Some(newest) = not_caused_by(unanswered, puts).map(|put| put.revision).max() else { return false };
        self.taken = newest;
        true
    }

    /// Returns whether a renewal of this lease, known to have happened at `at` or later, must have come from a direct
    /// client of the source.
    pub(crate) fn is_direct_renewal(&self, id: i64, at: Instant) -> bool {
        at.elapsed() <= WINDOW && at > self.term.1 + ELECTION_TIME && self.renewed.get(&id).is_some_and(|own| at > *own)
    }
}

/// Each unanswered write may have caused one revision after the one at which it was sent. Returns the others.
fn not_caused_by<'a>(
    unanswered: impl Iterator<Item = &'a i64>,
    unexplained: impl Iterator<Item = &'a Written>,
) -> impl Iterator<Item = &'a Written> {
    let mut unanswered = unanswered.peekable();
    unexplained.filter(move |written| unanswered.next_if(|after| **after < written.revision).is_none())
}

fn remember<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: V) {
    map.insert(key, value);
    if map.len() > REMEMBERED_MAX {
        map.pop_first();
    }
}

fn has_changed(txn: &pb::TxnResponse) -> bool {
    txn.responses.iter().any(|op| match &op.response {
        Some(Response::ResponsePut(_)) => true,
        Some(Response::ResponseDeleteRange(delete)) => delete.deleted > 0,
        Some(Response::ResponseTxn(inner)) => has_changed(inner),
        Some(Response::ResponseRange(_)) | None => false,
    })
}

#[cfg(test)]
mod tests {
    use tailwater_api::mvccpb::KeyValue;

    use super::*;

    #[test]
    fn a_put_is_direct_only_if_no_unanswered_write_explains_it() {
        let mut traffic = Traffic::new();
        traffic.on_send(1);
        let kinds = [EventType::Delete, EventType::Put, EventType::Put, EventType::Delete, EventType::Put];
        let found = (2..).zip(kinds).map(|(mod_revision, kind)| {
            let kv = Some(KeyValue { mod_revision, ..Default::default() });
            traffic.on_events(&[Event { r#type: kind.into(), kv, ..Default::default() }]);
            traffic.take_direct_put()
        });
        assert_eq!(Vec::from_iter(found), [false, false, true, false, true]);
    }
}
