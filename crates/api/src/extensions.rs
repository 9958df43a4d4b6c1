//! Small questions about generated messages that several crates ask.

use crate::mirror::{Phase, State};
use crate::mvccpb::Event;

impl Event {
    /// The revision of the change; 0 if the event is malformed.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.kv.as_ref().map_or(0, |kv| kv.mod_revision)
    }
}

impl State {
    /// Whether the cell applies its clients' writes itself.
    #[must_use]
    pub fn takes_writes(&self) -> bool {
        matches!(self.phase(), Phase::None | Phase::Moved | Phase::Finished)
    }

    /// Whether the cell repeats its source's revisions.
    #[must_use]
    pub fn follows(&self) -> bool {
        matches!(self.phase(), Phase::Following | Phase::Closing)
    }

    /// Whether an etcd may still take over from the cell, or the cell from an etcd.
    #[must_use]
    pub fn involves_etcd(&self) -> bool {
        !matches!(self.phase(), Phase::None | Phase::Finished)
    }

    /// Whether the cell is a mirror that has no data yet. Nobody may take its empty store for the source's.
    #[must_use]
    pub fn awaits_first_copy(&self) -> bool {
        self.phase() == Phase::Copying && self.source_cluster_id == 0
    }
}

impl crate::tenants::Amounts {
    /// Each amount with its name in flags, metrics and logs.
    #[must_use]
    pub fn named(self) -> [(&'static str, Option<u64>); 5] {
        let Self { bytes, keys, history_bytes, leases, watches } = self;
        [("bytes", bytes), ("keys", keys), ("history-bytes", history_bytes), ("leases", leases), ("watches", watches)]
    }
}

impl crate::tenants::QuotasRequest {
    /// The quota that is set or removed.
    #[must_use]
    pub fn changed(&self) -> Option<&crate::tenants::Quota> {
        use crate::tenants::quotas_request::Change;
        self.change.as_ref().map(|(Change::Set(quota) | Change::Remove(quota))| quota)
    }
}

// Released traits that prost doesn't derive for a message with repeated messages inside.
impl Eq for crate::archive::NotesRequest {}

impl std::hash::Hash for crate::archive::NotesRequest {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        prost::Message::encode_to_vec(self).hash(state);
    }
}
