//! Compares an etcd's data with this member's.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use tailwater_api::{etcdserverpb as pb, mvccpb};
use tailwater_model::{Event, History as _, HistoryError, HistoryPoint, KeyRange, Revision, StateQuery};

use crate::etcd::LONG_TIMEOUT;
use crate::etcd::Waited;
use crate::etcd::watch::{BATCH_BYTES_MAX, Watch};
use crate::mirror::Shared;
use crate::trouble::blocking;
use crate::{Etcd, Trouble};

/// Maximum number of keys to compare per page.
const PAGE_KEYS_MAX: usize = 2000;

impl Shared {
    /// Reads complete records, starting at revision `from`. Stops at `to`, or after about [`BATCH_BYTES_MAX`].
    pub(crate) fn records(&self, from: i64, to: i64) -> Result<Vec<Arc<Event>>, HistoryError> {
        let mut next = Some(HistoryPoint { revision: Revision(from), sub: 0 });
        let mut to = Revision(to);
        let mut events = Vec::new();
        while let Some(point) = next {
            let chunk = self.history().read(&[], point, to, false, BATCH_BYTES_MAX)?;
            events.extend(chunk.events.into_iter().map(|read| read.event));
            // Keep reading only if the last record is incomplete.
            next = chunk.next.filter(|next| next.sub > 0);
            to = next.map_or(to, |next| next.revision);
        }
        Ok(events)
    }

    /// Checks that `etcd` has the same record as we do at `revision`, which both sides must have reached. Returns a
    /// watch that starts with that record, or `None` if we don't have the record. Revision 1 never has a record, and a
    /// restored store may lack the one at its compacted revision.
    pub(crate) async fn compare_record(&self, etcd: &Etcd, revision: i64) -> Result<Option<Watch>, Trouble> {
        let ours = self.records(revision, revision)?;
        if ours.is_empty() {
            return Ok(None);
        }
        let decoded = ours.iter().filter_map(|event| mvccpb::Event::decode(event.bytes().clone()).ok());
        let ours: BTreeSet<Vec<u8>> = decoded.map(|event| event.encode_to_vec()).collect();
        let mut watch = etcd.watch(revision).await?;
        // A compaction at this revision removes events that are superseded within the same record, so the etcd may have
        // fewer events.
        let is_same = loop {
            match etcd.wait(self.config.request_timeout, watch.first()).await {
                Waited::Done(theirs) => break theirs?.all(|event| ours.contains(&event.encode_to_vec())),
                Waited::Receiving => {}
                Waited::Silent => return Err(Trouble::Hanging),
            }
        };
        if is_same {
            return Ok(Some(watch));
        }
        Err(Trouble::OtherHistory(format!("its revision {revision} differs from ours")))
    }

    /// Verifies that `etcd` has the same data as we do at `revision`, and returns a description of the method used.
    /// Both sides read all of their data.
    pub(crate) async fn compare_all(&self, etcd: &Etcd, revision: i64) -> Result<String, Trouble> {
        let log = self.consensus.event_log();
        let request = pb::HashKvRequest { revision };
        let theirs = etcd.call_within::<pb::HashKvResponse>(LONG_TIMEOUT, "/etcdserverpb.Maintenance/HashKV", &request);
        let ours = blocking(move || log.hash_kv(Some(Revision(revision)))).await?;
        match (ours, theirs.await) {
            (Ok(ours), Ok(theirs))
                if (ours.hash, ours.compacted.0) == (theirs.hash, theirs.compact_revision.max(0)) =>
            {
                Ok(format!("keys and history have the hash {} at revision {revision}", ours.hash))
            }
            // Hashes also differ if the sides are compacted at different revisions, or while etcd is compacting.
            _ => Ok(format!("all {} keys are equal at revision {revision}", self.compare_keys(etcd, revision).await?)),
        }
    }

    /// Compares the live keys page by page, and returns the key count.
    async fn compare_keys(&self, etcd: &Etcd, revision: i64) -> Result<usize, Trouble> {
        let mut after = None::<Bytes>;
        let mut keys = 0;
        loop {
            let query = StateQuery {
                after: after.clone(),
                keys_max: PAGE_KEYS_MAX,
                ..StateQuery::new(KeyRange::all(), Revision(revision), BATCH_BYTES_MAX)
            };
            let history = self.history().clone();
            let ours = blocking(move || history.state_at(&query)).await??;
            // Bound the range by our own page, because etcd counts every key in a range regardless of the limit.
            let key = successor(after.as_ref());
            let range_end = successor(ours.resume_after.as_ref());
            let limit = PAGE_KEYS_MAX as i64 + 1;
            let theirs =
                etcd.range(&pb::RangeRequest { key, range_end, revision, limit, ..Default::default() }).await?;
            let decoded = ours.events.iter().map(|event| mvccpb::KeyValue::decode(event.key_value()).ok());
            if !decoded.eq(theirs.kvs.into_iter().map(Some)) {
                return Err(Trouble::OtherHistory(format!("its keys differ from ours at revision {revision}")));
            }
            keys += ours.events.len();
            after = ours.resume_after;
            if after.is_none() {
                return Ok(keys);
            }
        }
    }
}

/// Returns the first key after `key`. If `key` is `None`, returns a zero byte, which leaves that end of a range
/// unbounded.
fn successor(key: Option<&Bytes>) -> Bytes {
    [key.map_or(&[][..], |key| key), b"\0"].concat().into()
}
