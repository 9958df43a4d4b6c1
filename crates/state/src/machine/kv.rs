//! Put and DeleteRange, both standalone and within a txn.

use tailwater_api::etcdserverpb as pb;
use tailwater_eventlog::KeyMeta;
use tailwater_model::{Envelope, Event, EventKind, KeyRange, LeaseId, Revision, StorageError};

use super::found::Found;
use super::{Machine, MachineError, Values, header};
use crate::{Answer, ApplyError};

/// The revision being built. Provides the revision and sub-revision of the next event.
pub(super) struct Step {
    /// The previous revision.
    pub(super) begin: Revision,
    /// The revision of the events.
    pub(super) next: Revision,
    /// Sub-revision of the next event; also the number of events so far.
    pub(super) sub: u32,
}

impl Step {
    /// The revision visible to reads within this step. This is the new revision once anything has been written.
    pub(super) fn revision(&self) -> Revision {
        if self.sub == 0 { self.begin } else { self.next }
    }
}

impl Machine {
    /// Starts building a revision.
    pub(super) fn begin(&self) -> Step {
        Step { begin: self.state.revision, next: self.next_revision(), sub: 0 }
    }

    /// Finishes the revision being built. It becomes the current revision only if it contains an event.
    pub(super) fn end(&mut self, step: &Step) -> Revision {
        self.state.revision = step.revision();
        self.state.revision
    }

    pub(super) fn put(
        &mut self,
        values: &dyn Values,
        request: pb::PutRequest,
        waiting: bool,
    ) -> Result<Answer, MachineError> {
        // The two checks run in the same order as in etcd.
        self.check_lease(request.lease)?;
        self.check_exists(&request)?;
        if self.has_prefix_quotas() {
            self.check_growth(&[&pb::request_op::Request::RequestPut(request.clone())])?;
        }
        let mut step = self.begin();
        let mut response = self.put_step(values, &mut step, request, waiting)?;
        response.header = header(self.end(&step));
        Ok(Answer::Put(response))
    }

    /// Rejects a put that refers to an unknown lease.
    pub(super) fn check_lease(&self, lease: i64) -> Result<(), MachineError> {
        if lease != 0 && !self.leases.contains_key(&LeaseId(lease)) {
            return Err(ApplyError::LeaseNotFound.into());
        }
        Ok(())
    }

    /// Rejects a put with `ignore_value` or `ignore_lease` if the key doesn't exist.
    pub(super) fn check_exists(&self, request: &pb::PutRequest) -> Result<(), MachineError> {
        if (request.ignore_value || request.ignore_lease) && self.index.latest(&request.key).is_none() {
            return Err(ApplyError::KeyNotFound.into());
        }
        Ok(())
    }

    /// Writes one key. The caller sets the response header.
    pub(super) fn put_step(
        &mut self,
        values: &dyn Values,
        step: &mut Step,
        request: pb::PutRequest,
        waiting: bool,
    ) -> Result<pb::PutResponse, StorageError> {
        let previous = self.index.get_shared(&request.key, step.next);
        let mut value = request.value;
        let mut lease = LeaseId(request.lease);
        let mut response = pb::PutResponse::default();
        if let Some(meta) = &previous {
            if request.ignore_lease {
                lease = meta.lease;
            }
            if request.ignore_value || (request.prev_kv && waiting) {
                let mut found = [Found::from(meta.clone())];
                self.load_values(values, &mut found)?;
                let [found] = found;
                if request.ignore_value {
                    value = found.value.clone();
                }
                if request.prev_kv && waiting {
                    response.prev_kv = Some(found.into_key_value());
                }
            }
        }
        let revision = step.next;
        let envelope = Envelope {
            kind: EventKind::Put,
            revision,
            sub: step.sub,
            create_revision: previous.as_ref().map_or(revision, |meta| meta.create_revision),
            version: previous.as_ref().map_or(1, |meta| meta.version + 1),
            lease,
            // A put that creates the key has no previous version, even if the key was deleted in this same revision.
            prev: previous.as_ref().and_then(|meta| self.before(step, meta)),
        };
        let old_lease = previous.map_or(LeaseId(0), |meta| meta.lease);
        if self.has_prefix_quotas() {
            self.count_change(&request.key, Some(value.len()), revision);
        }
        self.index.insert_envelope(&request.key, &envelope, value.len());
        self.record(Event::put(envelope, &request.key, &value));
        step.sub += 1;
        self.attach(&request.key, old_lease, lease);
        Ok(response)
    }

    pub(super) fn delete_range(
        &mut self,
        values: &dyn Values,
        request: pb::DeleteRangeRequest,
        waiting: bool,
    ) -> Result<Answer, MachineError> {
        let mut step = self.begin();
        let mut response = self.delete_step(values, &mut step, request, waiting)?;
        response.header = header(self.end(&step));
        Ok(Answer::DeleteRange(response))
    }

    /// Deletes the live keys in a range, in key order. The caller sets the response header.
    pub(super) fn delete_step(
        &mut self,
        values: &dyn Values,
        step: &mut Step,
        request: pb::DeleteRangeRequest,
        waiting: bool,
    ) -> Result<pb::DeleteRangeResponse, StorageError> {
        let range = KeyRange::from_etcd(request.key, request.range_end);
        let mut found: Vec<_> = self.index.range(&range, step.next, 0).into_iter().map(Found::from).collect();
        let mut response = pb::DeleteRangeResponse::default();
        let returns_keys = request.prev_kv && waiting;
        // Read before the first delete, so that a failed read leaves no partial changes.
        if returns_keys {
            self.load_values(values, &mut found)?;
        }
        response.deleted = i64::try_from(found.len()).expect("fewer keys than i64::MAX");
        for found in &found {
            self.delete_key(step, &found.meta);
        }
        if returns_keys {
            response.prev_kvs = found.into_iter().map(Found::into_key_value).collect();
        }
        Ok(response)
    }

    /// Deletes one live key.
    pub(super) fn delete_key(&mut self, step: &mut Step, meta: &KeyMeta) {
        let prev = self.before(step, meta);
        let event = Event::delete(step.next, step.sub, &meta.key, prev);
        self.count_change(&meta.key, None, step.next);
        self.index.insert(&event);
        self.record(event);
        step.sub += 1;
        self.attach(&meta.key, meta.lease, LeaseId(0));
    }

    /// Given a key's newest version, locates the version that the key had before the current command.
    fn before(&self, step: &Step, newest: &KeyMeta) -> Option<(Revision, u32)> {
        if newest.mod_revision <= step.begin {
            return Some((newest.mod_revision, newest.sub));
        }
        self.index.get(&newest.key, step.begin).map(|meta| (meta.mod_revision, meta.sub))
    }
}
