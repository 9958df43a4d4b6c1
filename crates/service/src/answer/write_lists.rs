//! Keeps the memory of a write's lists reserved until its response has been sent.

use std::collections::BTreeMap;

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
    pub(crate) permit: Option<ListPermit>,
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
        self.permit.as_ref().map_or(0, ListPermit::bytes)
    }
}

/// Adds up the sizes of the lists in one response.
#[derive(Default)]
pub(crate) struct ListSizes {
    pub(crate) bytes: usize,
    /// The keys that the txn has put so far, with the sizes of their values.
    pub(crate) puts: BTreeMap<Bytes, usize>,
}

impl ListSizes {
    /// Adds a list of `keys` keys that have `bytes` bytes.
    pub(crate) fn add(&mut self, keys: usize, bytes: usize) {
        self.bytes += keys * KEY_EXTRA_BYTES + bytes;
    }

    /// Adds the earlier puts that `read` may return. Stops above `bytes_max`, which bounds the work.
    pub(crate) fn add_own_puts(&mut self, read: &pb::RangeRequest, bytes_max: usize) {
        let range = KeyRange::from_etcd(read.key.clone(), read.range_end.clone());
        for (key, value_bytes) in self.puts.range(read.key.clone()..).take_while(|(key, _)| range.contains(key)) {
            if self.bytes > bytes_max {
                return;
            }
            self.bytes += key.len() + KEY_EXTRA_BYTES + if read.keys_only { 0 } else { *value_bytes };
        }
    }
}
