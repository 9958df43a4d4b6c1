//! Ranges inside a txn. The index selects the keys, and only the values of the answer are read.

use tailwater_api::etcdserverpb as pb;
use tailwater_model::{KeyRange, Revision, Selection, Selector, StorageError};

use super::found::Found;
use super::kv::Step;
use super::level::NEGATIVE_LEVEL;
use super::{Machine, MachineError, Values, header};
use crate::ApplyError;

impl Machine {
    /// Checks that a range's revision is readable in the state before the txn.
    pub(super) fn check_range(&self, request: &pb::RangeRequest) -> Result<(), MachineError> {
        if request.revision == 0 {
            return Ok(());
        }
        if request.revision > self.state.revision.0 {
            return Err(ApplyError::FutureRevision.into());
        }
        // Before the first compaction etcd's compacted revision is -1.
        let compacted = match self.state.compacted.0 {
            0 if self.level >= NEGATIVE_LEVEL => -1,
            0 => i64::MIN,
            compacted => compacted,
        };
        let moved_at = self.table().map_or(0, |table| table.moved_at(&request.key, &request.range_end).0);
        let is_lost = |revision| revision < moved_at.max(self.jumps.since(&request.key, &request.range_end).0);
        if request.revision < compacted || (request.revision > 0 && is_lost(request.revision)) {
            return Err(ApplyError::Compacted.into());
        }
        Ok(())
    }

    /// Reads a range as the txn currently sees it.
    pub(super) fn range_step(
        &self,
        values: &dyn Values,
        step: &Step,
        request: &pb::RangeRequest,
    ) -> Result<pb::RangeResponse, StorageError> {
        let range = KeyRange::from_etcd(request.key.clone(), request.range_end.clone());
        let current = step.revision();
        let at = if request.revision > 0 { Revision(request.revision) } else { current };
        let mut response = pb::RangeResponse { header: header(current), ..Default::default() };
        response.count = i64::try_from(self.index.count(&range, at)).expect("fewer keys than i64::MAX");
        if request.count_only {
            return Ok(response);
        }
        let selection = Selection::of(request);
        let mut selector = Selector::new(selection, Found::bytes);
        let mut batches = self.batches(&range, at);
        while selector.wanted() > 0
            && let Some(mut found) = batches.next(selector.wanted())
        {
            found.retain(|found| selection.admits(found));
            if selection.compares_values() {
                self.load_values(values, &mut found)?;
            }
            selector.add(found);
        }
        let (mut found, more) = selector.finish();
        if request.keys_only {
            for found in &mut found {
                found.value.clear();
            }
        } else if !selection.compares_values() {
            self.load_values(values, &mut found)?;
        }
        response.kvs = found.into_iter().map(Found::into_key_value).collect();
        response.more = more;
        Ok(response)
    }
}
