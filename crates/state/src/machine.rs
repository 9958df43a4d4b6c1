//! The state machine. Applying a command yields key events, metadata updates (facts), state changes and a response.
//!
//! This is synchronous code that uses no clock, randomness, hash order or direct IO. All members that apply the same
//! commands in the same order reach the same state, byte for byte. Changes accumulate in a batch, which the driver
//! takes ([`Machine::take_output`]), writes and publishes. Until then, the machine reads its unwritten events from that
//! batch.
//!
//! Invariants: a command creates at most one revision (`LeaseExpire`: one per lease; a mirror's step: one per record; the
//! home state: one per ended lease), and none if it changes nothing or is rejected;
//! `compacted <= revision`; a key attached to a lease is in that lease's set.

mod alarm;
mod attached_keys;
mod auth;
mod cells;
mod encode;
mod found;
pub mod fuzzing;
mod journal;
mod kv;
mod lease;
mod level;
pub mod measuring;
mod members;
mod mirror;
mod new_history;
pub mod quota;
mod range;
mod restore;
pub(crate) mod rows_of;
mod tenants;
mod txn;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use raft::eraftpb::ConfState;
use tailwater_api::CommandKind;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::write::{Caller, command::Command};
use tailwater_eventlog::{EventLog, KeyIndex, KeyMeta, LogState, WriteBatch};
use tailwater_model::{
    Alarm, AuthFacts, Event, Fact, HistoryId, Jumps, KeyRange, LeaseId, Member, MemberId, Position, Revision,
    StorageError, Term, TermTable,
};

use crate::revision_clock::PendingRaise;
use crate::{Answer, ApplyError, Auth};
pub use alarm::refuse_for_alarms;
pub use attached_keys::AttachedKeys;
pub use cells::FLOOR_STEP_MAX;
pub use cells::RangeCopy;
pub use cells::Verdict;
use encode::PREFIXES;
pub use encode::{ARCHIVED, NOTE, note_key};
pub use journal::archived;
pub(crate) use lease::LeaseRecord;
pub use lease::{EndedLease, LeaseChange};
pub use level::{
    CELLS_LEVEL, FORMAT_LEVEL, HEALING_LEVEL, JOURNAL_LEVEL, MIRROR_AUTH_LEVEL, MOVES_LEVEL, ORDER_LEVEL, QUOTAS_LEVEL,
    REPAIRS_LEVEL, TENANTS_LEVEL, USUAL_LEVEL,
};
pub use members::{Cell, conf_state_of, member_message};
pub use rows_of::{part_rows, quota_rows, quotas_in, raise_row, table_in};
pub use tenants::{ANY_USER, history_bytes_of_put, quota_in_the_way, settings_within};

/// The machine's read access to storage: events are located through the key index.
pub trait Values {
    /// Returns the event for `key` at this revision and sub-revision, or `None` if there is none.
    fn event(&self, key: &[u8], revision: Revision, sub: u32) -> Result<Option<Arc<Event>>, StorageError>;

    /// Returns the events for many keys in ascending order. Leaves out those that it doesn't have.
    fn events(&self, keys: &[&KeyMeta]) -> Result<Vec<Arc<Event>>, StorageError> {
        keys.iter().filter_map(|meta| self.event(&meta.key, meta.mod_revision, meta.sub).transpose()).collect()
    }
}

impl Values for EventLog {
    fn event(&self, key: &[u8], revision: Revision, sub: u32) -> Result<Option<Arc<Event>>, StorageError> {
        EventLog::event(self, key, revision, sub)
    }

    fn events(&self, keys: &[&KeyMeta]) -> Result<Vec<Arc<Event>>, StorageError> {
        EventLog::events(self, keys)
    }
}

/// Why a command failed: either it was rejected, or the member must stop.
#[derive(Debug, thiserror::Error)]
pub enum MachineError {
    /// The command was rejected and changed nothing. Every member rejects it in the same way.
    #[error(transparent)]
    Refused(#[from] ApplyError),
    /// Storage failed. The member must stop.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The command is from a newer release: this build doesn't support the cell's format level.
    #[error("the command requires a newer version of Tailwater")]
    Unknown,
    /// A raft log entry that this version can't apply. The member must stop.
    #[error(
        "entry {index} of the raft log (term {term}) can't be applied: {reason}. Start the newest version that ran in this \
         cluster; if that doesn't help, see \"An entry that can't be applied\" in docs/operating/runbook.md"
    )]
    Unreadable {
        /// The entry's raft index.
        index: u64,
        /// The entry's term.
        term: u64,
        /// Why the entry can't be read.
        reason: String,
    },
}

/// The effects of one batch of commands.
#[derive(Debug, Default)]
pub struct Output {
    /// Changes to write atomically.
    pub write: WriteBatch,
    /// Metadata updates to publish with the events.
    pub facts: Vec<Fact>,
    /// Updates for the leader's lease timers.
    pub leases: Vec<LeaseChange>,
    /// Whether a compaction was accepted.
    pub compacted: bool,
    /// Whether the members or the raft configuration have changed.
    pub cell_changed: bool,
}

/// The deterministic state machine. It is owned by the apply thread.
pub struct Machine {
    index: KeyIndex,
    state: LogState,
    cluster_id: u64,
    leases: BTreeMap<LeaseId, LeaseRecord>,
    attached: AttachedKeys,
    /// See [`Machine::collect_ended_leases`].
    ended_leases: Option<Vec<EndedLease>>,
    alarms: BTreeSet<Alarm>,
    auth: Auth,
    /// Whether the auth state has changed and must be published to readers.
    auth_fact: bool,
    members: BTreeMap<MemberId, Member>,
    removed: BTreeSet<MemberId>,
    /// The learners that the leader promotes automatically.
    successors: BTreeSet<MemberId>,
    cluster_version: String,
    /// The cell's format level.
    level: u32,
    /// The first position of each term. Kept from format level 2 onwards.
    terms: TermTable,
    /// The version that members are about to be downgraded to; empty if none.
    downgrade: String,
    conf_state: ConfState,
    /// Whether a compaction at revision 0 was accepted.
    compacted_at_zero: bool,
    /// See [`Machine::take_revisions_reused`].
    revisions_reused: bool,
    /// Digest of the backup that the store was restored from; empty if none.
    restored: Vec<u8>,
    /// See [`Machine::pending_raise`].
    pending_raise: Option<PendingRaise>,
    mirror: mirror::Mirror,
    cells: cells::Cells,
    journal: journal::Journal,
    tenants: tenants::Tenants,
    jumps: Arc<Jumps>,
    /// Whether [`Machine::index_step`] has work left.
    index_behind: bool,
    /// Output that the driver hasn't taken yet. Events are in (revision, sub) order.
    output: Output,
    /// Total size of the events in `output`, in bytes.
    output_bytes: usize,
}

impl Machine {
    /// Loads the machine from the event log, given the key index.
    pub fn open(events: &EventLog, index: KeyIndex) -> Result<Self, StorageError> {
        let mut rows = Vec::new();
        for prefix in PREFIXES {
            rows.extend(events.state_scan(prefix)?);
        }
        Self::load(index, events.state(), rows)
    }

    /// Builds the machine from the key index and the rows that `state_scan` found under the machine's prefixes.
    pub fn load(
        index: KeyIndex,
        state: LogState,
        rows: impl IntoIterator<Item = (Bytes, Bytes)>,
    ) -> Result<Self, StorageError> {
        let mut machine = Self {
            index_behind: state.compacted > Revision(0),
            index,
            state,
            cluster_id: 0,
            leases: BTreeMap::new(),
            attached: AttachedKeys::default(),
            ended_leases: None,
            alarms: BTreeSet::new(),
            auth: Auth::default(),
            auth_fact: false,
            members: BTreeMap::new(),
            removed: BTreeSet::new(),
            successors: BTreeSet::new(),
            cluster_version: String::new(),
            level: 1,
            terms: TermTable::default(),
            downgrade: String::new(),
            conf_state: ConfState::default(),
            compacted_at_zero: false,
            revisions_reused: false,
            restored: Vec::new(),
            pending_raise: None,
            mirror: mirror::Mirror::default(),
            cells: cells::Cells { membership: None, delta: state.applied.into() },
            journal: journal::Journal::default(),
            tenants: tenants::Tenants::default(),
            jumps: Arc::default(),
            output: Output::default(),
            output_bytes: 0,
        };
        let rows: Vec<_> = rows.into_iter().collect();
        level::check_supported(&rows)?;
        for (key, value) in rows {
            encode::load_row(&mut machine, &key, &value)
                .ok_or_else(|| StorageError::Inconsistent(format!("state row {key:?} can't be read")))?;
        }
        machine.attach_all();
        machine.find_slot();
        machine.count_tenants();
        Ok(machine)
    }

    /// Rebuilds each lease's key set from the lease fields of the live keys. The sets aren't stored.
    fn attach_all(&mut self) {
        if self.leases.is_empty() {
            return;
        }
        for meta in self.index.range(&KeyRange::all(), self.state.revision, 0) {
            if self.leases.contains_key(&meta.lease) {
                self.attached.attach(meta.lease, meta.key);
            }
        }
    }

    /// Returns the revisions and position, reflecting everything applied so far.
    pub fn state(&self) -> LogState {
        self.state
    }

    /// Whether a bootstrap command was applied.
    pub fn bootstrapped(&self) -> bool {
        self.state.history != HistoryId(0)
    }

    /// Whether the membership has changed since the last call.
    pub fn take_cell_changed(&mut self) -> bool {
        std::mem::take(&mut self.output.cell_changed)
    }

    /// Whether, since the last call, the cell has started running without the rest of its cluster. If so, clients may
    /// have seen revisions that the cell will reuse for other events.
    pub fn take_revisions_reused(&mut self) -> bool {
        std::mem::take(&mut self.revisions_reused)
    }

    /// The leases, keyed by ID.
    #[cfg(test)]
    pub(crate) fn leases(&self) -> &BTreeMap<LeaseId, LeaseRecord> {
        &self.leases
    }

    /// Returns the initial values for the lease timers: ID, TTL, and seconds left at the last checkpoint. Leases copied
    /// from the home cell have no timers.
    pub fn lease_times(&self) -> impl Iterator<Item = (LeaseId, i64, i64)> {
        self.leases.iter().take_while(|_| self.is_home()).map(|(id, lease)| (*id, lease.ttl, lease.remaining))
    }

    /// Returns the active alarms.
    pub fn alarms(&self) -> impl Iterator<Item = Alarm> {
        self.alarms.iter().copied()
    }

    /// The cluster version as "major.minor.0"; empty until it is decided.
    pub fn cluster_version(&self) -> &str {
        &self.cluster_version
    }

    /// Returns the users, the roles and whether auth is enabled.
    pub(crate) fn auth_facts(&self) -> AuthFacts {
        self.auth.to_facts()
    }

    /// Returns the keys attached to a lease in sorted order, or `None` if the lease doesn't exist. Leaves out this
    /// cell's copies of another cell's keys.
    pub fn lease_keys(&self, id: LeaseId) -> Option<Vec<Bytes>> {
        let attached = self.attached.read();
        let keys = attached.get(&id).into_iter().flatten().filter(|key| !self.is_foreign(key));
        self.leases.contains_key(&id).then(|| keys.cloned().collect())
    }

    /// Whether this cell holds a lease, or a copy of it.
    pub fn has_lease(&self, id: LeaseId) -> bool {
        self.leases.contains_key(&id)
    }

    /// Returns a handle through which other threads can read every lease's keys. It stays up to date as this machine
    /// changes.
    pub fn attached_keys(&self) -> AttachedKeys {
        self.attached.clone()
    }

    /// Returns the current metadata, which a tail reader needs in order to start at the current position.
    pub fn facts(&self) -> Vec<Fact> {
        let mut facts = vec![
            Fact::Compacted(self.state.compacted),
            Fact::Auth(self.auth.to_facts()),
            Fact::Alarms(self.alarms.iter().copied().collect()),
            Fact::Members(self.members.values().cloned().collect()),
        ];
        if !self.cluster_version.is_empty() {
            facts.push(Fact::ClusterVersion(self.cluster_version.clone()));
        }
        facts.push(Fact::Downgrade(self.downgrade.clone()));
        facts.extend(self.table().cloned().map(Fact::Cells));
        facts.extend((self.jumps.newest() > Revision(0)).then(|| Fact::Jumps(self.jumps.clone())));
        facts
    }

    /// Total size of the events in the pending output, in bytes.
    pub fn output_bytes(&self) -> usize {
        self.output_bytes
    }

    /// Takes all changes since the last call, along with the resulting log state.
    pub fn take_output(&mut self) -> Output {
        self.output_bytes = 0;
        let mut output = std::mem::take(&mut self.output);
        // One auth fact per batch is enough, because it contains the whole auth state.
        if std::mem::take(&mut self.auth_fact) {
            output.facts.push(Fact::Auth(self.auth.to_facts()));
        }
        output.write.log_state = self.state;
        output
    }

    /// Advances the applied position. Called for every entry, including entries without commands.
    pub fn advance(&mut self, position: Position, term: Term) {
        assert!(position > self.state.applied, "entry {position} applied twice");
        self.state.applied = position;
        if std::mem::replace(&mut self.state.applied_term, term) != term {
            self.note_term();
        }
        if self.is_counting() {
            self.count_step();
        }
    }

    /// Prefetches the index entries of `keys`, to speed up the next commands.
    pub fn prefetch<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) {
        self.index.prefetch(keys);
    }

    /// Applies one command if `caller` has permission. A `caller` of `None` means an internal command. `waiting` says
    /// whether a client is waiting for the response. If not, prev_kv and range results aren't computed.
    pub fn apply(
        &mut self,
        values: &dyn Values,
        caller: Option<&Caller>,
        command: Option<Command>,
        waiting: bool,
    ) -> Result<Answer, MachineError> {
        let command = command.ok_or(MachineError::Unknown)?;
        if !self.takes_writes() && changes_data(&command) {
            return Err(ApplyError::WrongPhase.into());
        }
        self.check_cell(&command)?;
        refuse_for_alarms(&command, |kind| self.raised(kind))?;
        if let Some(caller) = caller {
            self.check_caller(caller, &command)?;
        }
        self.tenants.is_restoring = caller.is_some_and(|caller| self.may_pass_quotas(caller));
        match command {
            Command::Put(request) => self.put(values, request, waiting),
            Command::DeleteRange(request) => self.delete_range(values, request, waiting),
            Command::Txn(request) => self.txn(values, request, waiting),
            Command::Compact(request) => self.compact(request),
            Command::LeaseGrant(request) => self.lease_grant(&request, caller),
            Command::LeaseRevoke(request) => self.lease_revoke(&request),
            Command::LeaseExpire(request) => Ok(self.lease_expire(&request)),
            Command::LeaseCheckpoint(request) => Ok(self.lease_checkpoint(&request)),
            Command::Alarm(request) => Ok(self.alarm(&request)),
            Command::SetClusterVersion(request) => Ok(self.set_cluster_version(request)),
            Command::SetDowngrade(request) => Ok(self.set_downgrade(request.target_version)),
            Command::RaiseLevel(request) => self.raise_level(&request),
            Command::Clock(clock) => Ok(self.set_clock(clock)),
            Command::Quotas(request) => Ok(self.change_quota(*request)?),
            Command::Restore(request) => Ok(self.restore(*request)?),
            Command::Mirror(step) => self.mirror_step(values, *step),
            Command::Cells(step) => self.cells_step(*step),
            Command::Bootstrap(request) => Ok(self.bootstrap(request)?),
            Command::PublishMember(request) => Ok(self.publish_member(request)),
            Command::MemberAdd(request) => Ok(self.member_add(request)?),
            Command::MemberRemove(request) => Ok(self.member_remove(&request)?),
            Command::MemberPromote(request) => Ok(self.member_promote(&request)?),
            Command::MemberReplace(request) => Ok(self.member_replace(*request)?),
            Command::MemberUpdate(request) => Ok(self.member_update(request)?),
            Command::ForceNewCluster(request) => self.force_new_cluster(&request),
            command if !changes_auth(&command) => Err(MachineError::Unknown),
            // A mirror issues its own tokens.
            command @ Command::AuthTokenSecret(_) if self.mirrors_auth() => Ok(self.auth(command)?),
            _ if !self.takes_writes() => Err(ApplyError::WrongPhase.into()),
            command => Ok(self.auth(command)?),
        }
    }

    /// Drops index entries that no read can see, for at most `keys_max` keys. Returns `true` when no work is left.
    pub fn index_step(&mut self, keys_max: usize) -> bool {
        if self.index_behind && self.index.compact_step(self.state.compacted, keys_max) {
            self.index_behind = false;
        }
        !self.index_behind
    }

    fn compact(&mut self, request: pb::CompactionRequest) -> Result<Answer, MachineError> {
        let at = Revision(request.revision);
        // A store that has never been compacted accepts one compaction at revision 0. This matches etcd, whose
        // compacted revision starts at -1.
        let first_at_zero = at == Revision(0) && self.state.compacted == Revision(0) && !self.compacted_at_zero;
        if !first_at_zero && at <= self.state.compacted {
            return Err(ApplyError::Compacted.into());
        }
        if at > self.state.revision {
            return Err(ApplyError::FutureRevision.into());
        }
        if first_at_zero {
            self.compacted_at_zero = true;
            self.store(encode::COMPACTED_AT_ZERO.to_vec(), Some(vec![encode::FORMAT]));
        } else {
            self.state.compacted = at;
            self.index_behind = true;
            self.restart_history();
            self.output.compacted = true;
            self.output.facts.push(Fact::Compacted(at));
        }
        Ok(Answer::Compact(pb::CompactionResponse { header: header(self.state.revision) }))
    }

    /// Adds an event to the revision being built. The event must already be in the key index.
    fn record(&mut self, event: Event) {
        self.output_bytes += event.bytes().len();
        self.output.write.events.push(Arc::new(event));
    }

    /// Queues a write to one of the machine's state rows. `None` deletes the row.
    fn store(&mut self, key: Vec<u8>, value: Option<Vec<u8>>) {
        self.note_row(&key, value.as_deref());
        self.output.write.state.push((key, value));
    }
}

/// Whether a command may change keys, history or the set of leases.
fn changes_data(command: &Command) -> bool {
    command.kind() == CommandKind::Data || matches!(command, Command::LeaseExpire(_))
}

/// Whether a command may change users, roles or the token secret.
fn changes_auth(command: &Command) -> bool {
    command.kind() == CommandKind::Auth || matches!(command, Command::AuthTokenSecret(_))
}

/// Returns a response header with only the revision set.
#[expect(clippy::unnecessary_wraps, reason = "the field it fills is optional")]
fn header(revision: Revision) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader { revision: revision.0, ..Default::default() })
}
