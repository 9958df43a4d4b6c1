//! Keeps the memory of a write's lists reserved until its response has been sent.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use tailwater_api::etcdserverpb as pb;
use tailwater_fanout::ListPermit;
use tailwater_model::KeyRange;
use tokio::sync::OwnedSemaphorePermit;

use super::Answer;

/// The approximate size of a key's revisions, version and lease in a response.
const KEY_EXTRA_BYTES: usize = 32;

/// The memory reserved for the lists of one response. Released on drop.
#[derive(Default)]
pub(crate) struct WriteLists {
    pub(crate) permits: Vec<Arc<ListPermit>>,
    /// Total size in bytes of the single values and small lists that have no separate memory reservation.
    pub(crate) loose_bytes: usize,
    /// The keys that the txn has put so far, with the sizes of their values.
    pub(crate) puts: BTreeMap<Bytes, usize>,
    /// The permit held by a txn that returns one large value.
    pub(crate) _turn: Option<OwnedSemaphorePermit>,
}

/// An encoded response together with its memory reservation.
struct Counted {
    answer: Bytes,
    _lists: WriteLists,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.answer
    }
}

impl WriteLists {
    /// Attaches the reservation to `answer`, so that it is released once the response has been sent.
    pub(crate) fn keep_for(self, answer: Bytes) -> Answer {
        if self.bytes() == 0 {
            Answer::Message(answer)
        } else {
            Answer::Counted(Bytes::from_owner(Counted { answer, _lists: self }))
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.permits.iter().map(|permit| permit.bytes()).sum()
    }

    /// Counts the earlier puts that `read` may return. Stops counting above `bytes_max`, which bounds the work.
    pub(crate) fn count_own_puts(&mut self, read: &pb::RangeRequest, bytes_max: usize) {
        let range = KeyRange::from_etcd(read.key.clone(), read.range_end.clone());
        for (key, value_bytes) in self.puts.range(read.key.clone()..).take_while(|(key, _)| range.contains(key)) {
            if self.loose_bytes > bytes_max {
                return;
            }
            self.loose_bytes += key.len() + KEY_EXTRA_BYTES + if read.keys_only { 0 } else { *value_bytes };
        }
    }
}
