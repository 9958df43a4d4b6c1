//! Computes sizes by prefix, using only the key index.

use bytes::Bytes;
use tailwater_api::tenants::{Size, UsageResponse};
use tailwater_model::usage::{Usage, add_version};
use tailwater_model::{KeyRange, Revision};

use super::EventLog;

/// Maximum number of keys read from one snapshot of the index. Snapshots must be short-lived, because writers have to
/// copy parts of the index while one is held.
const KEYS_PER_SNAPSHOT: usize = 8192;

impl EventLog {
    /// Adds up the sizes of the keys that start with `prefix`. This takes a fraction of a second per million keys, and
    /// writes continue in the meantime, so the result doesn't reflect a single revision.
    #[must_use]
    pub fn usage(&self, prefix: Bytes) -> UsageResponse {
        self.usage_where(prefix, |_| true)
    }

    /// Like [`EventLog::usage`], but only for the keys that `is_counted` accepts.
    #[must_use]
    pub fn usage_where(&self, prefix: Bytes, is_counted: impl Fn(&[u8]) -> bool) -> UsageResponse {
        let range = KeyRange::prefixed(prefix.clone());
        let mut usage = Usage::new(prefix);
        let mut after = None::<Vec<u8>>;
        loop {
            let (tree, resume) = (self.current().tree.lock().clone(), after.take());
            for (key, history, _) in tree.range_after(&range, resume.as_deref()).take(KEYS_PER_SNAPSHOT) {
                let key = after.insert(key.to_vec());
                if !is_counted(key) {
                    continue;
                }
                let mut size = Size::default();
                for version in history.between((Revision(0), 0), Revision(i64::MAX)) {
                    add_version(&mut size, key.len(), version.value_bytes());
                }
                usage.add(key, &size);
            }
            if after.is_none() {
                return usage.finish();
            }
        }
    }
}
