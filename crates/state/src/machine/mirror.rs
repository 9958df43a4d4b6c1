//! The replicated state of a cell that mirrors an etcd cluster, and the steps that change it. The leader proposes the
//! steps, but every rule that decides which side accepts writes is checked here, so a delayed step from a former leader
//! has no effect.
//!
//! ```text
//! COPYING ⇄ FOLLOWING ⇄ CLOSING → MOVED → FINISHED
//!               ↑                   ⇅
//!               └────────────── UNDOING
//! ```
//!
//! Invariant: client commands change data only in the phases NONE, MOVED and FINISHED.

mod copy;
mod records;
mod users;

use prost::Message as _;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::etcdserverpb::alarm_request::AlarmAction;
use tailwater_api::mirror::{self, Phase, step::Change};
use tailwater_model::{LeaseId, Revision};

use super::{Machine, MachineError, Values, encode};
use crate::{Answer, ApplyError};

/// The machine's substate for a mirror.
#[derive(Debug, Default)]
pub(super) struct Mirror {
    pub(super) state: mirror::State,
    /// The final step of a copy of the source, kept until [`Machine::adopt_copy`] is called.
    whole_copy: Option<Box<mirror::EndCopy>>,
}

impl Machine {
    /// The mirror's state. Its phase is NONE in an ordinary cell.
    pub fn mirror(&self) -> &mirror::State {
        &self.mirror.state
    }

    /// Whether client commands may change data.
    pub fn takes_writes(&self) -> bool {
        self.mirror.state.takes_writes()
    }

    /// Makes a newly founded cell a mirror.
    pub(super) fn begin_mirror(&mut self, source_urls: Vec<String>) {
        self.mirror.state = mirror::State { source_urls, mark_base: self.state.history.0, ..Default::default() };
        self.enter(Phase::Copying);
    }

    pub(super) fn mirror_step(&mut self, values: &dyn Values, step: mirror::Step) -> Result<Answer, MachineError> {
        let change = step.change.ok_or(MachineError::Unknown)?;
        if step.epoch != self.mirror.state.epoch || !self.allows(&change, step.attempt) {
            return Err(ApplyError::WrongPhase.into());
        }
        match change {
            Change::BeginCopy(_) => self.begin_copy(),
            Change::Piece(piece) => self.store_piece(&piece),
            Change::EndCopy(end) => self.mirror.whole_copy = Some(Box::new(end)),
            Change::Records(records) => {
                self.repeat(values, &records.events)?;
                self.note_writers(&records);
            }
            Change::Compact(revision) => self.compact_as_source(revision),
            Change::Leases(changes) => self.change_leases(&changes.granted, &changes.gone),
            Change::Alarms(alarms) => self.mirror_alarms(alarms.alarms),
            Change::Users(users) => self.replace_users(users),
            Change::Close(_) => self.begin_attempt(Phase::Closing),
            Change::Open(open) => self.take_over(&open),
            Change::Abandon(_) if self.mirror.state.phase() == Phase::Closing => self.enter(Phase::Following),
            Change::Abandon(_) => self.enter(Phase::Moved),
            Change::Standby(standby) => {
                self.mirror.state.standby_urls = standby.urls;
                self.store_mirror();
            }
            Change::BeginUndo(_) => self.begin_attempt(Phase::Undoing),
            Change::EndUndo(end) => self.follow_standby(end.standby_cluster_id),
            Change::Finish(_) => {
                self.mirror.state.standby_urls.clear();
                self.enter(Phase::Finished);
            }
        }
        Ok(Answer::Done)
    }

    fn allows(&self, change: &Change, attempt: u64) -> bool {
        let state = &self.mirror.state;
        let revision = self.state.revision.0;
        let is_in = |phase| state.phase() == phase && attempt == state.attempt;
        match change {
            // The state is about to be replaced, so ignore the entry's remaining steps.
            _ if self.mirror.whole_copy.is_some() => false,
            Change::BeginCopy(_) => matches!(state.phase(), Phase::Copying | Phase::Following),
            Change::Piece(piece) => state.phase() == Phase::Copying && piece.number == state.pieces,
            Change::EndCopy(end) => state.phase() == Phase::Copying && end.pieces == state.pieces,
            Change::Records(_) | Change::Compact(_) | Change::Leases(_) | Change::Alarms(_) => state.follows(),
            Change::Users(users) => state.phase() == Phase::Following && self.may_replace_users(users),
            Change::Close(_) => is_in(Phase::Following),
            Change::Open(open) => is_in(Phase::Closing) && open.revision == revision,
            Change::Abandon(_) => is_in(Phase::Closing) || is_in(Phase::Undoing),
            Change::Standby(_) => matches!(state.phase(), Phase::Following | Phase::Moved),
            Change::BeginUndo(_) if self.auth.is_enabled() && !self.mirrors_auth() => false,
            Change::BeginUndo(_) => is_in(Phase::Moved) && !state.standby_urls.is_empty(),
            Change::EndUndo(end) => is_in(Phase::Undoing) && end.revision == revision,
            Change::Finish(_) => is_in(Phase::Moved),
        }
    }

    fn note_writers(&mut self, records: &mirror::Records) {
        let state = &mut self.mirror.state;
        let before = (state.direct_put_at, state.has_forwarded);
        if records.direct_put_at > 0 {
            state.direct_put_at = records.direct_put_at;
        }
        state.has_forwarded |= records.has_forwarded;
        if (state.direct_put_at, state.has_forwarded) != before {
            self.store_mirror();
        }
    }

    fn begin_attempt(&mut self, phase: Phase) {
        self.mirror.state.attempt += 1;
        self.enter(phase);
    }

    fn take_over(&mut self, open: &mirror::Open) {
        let mut gone: std::collections::BTreeSet<LeaseId> = self.leases.keys().copied().collect();
        for lease in &open.leases {
            gone.remove(&LeaseId(lease.id));
        }
        self.change_leases(&open.leases, &gone.into_iter().map(|id| id.0).collect::<Vec<_>>());
        self.compact_as_source(open.compacted);
        self.mirror_alarms(Vec::new());
        self.mirror.state.moved_at = open.revision;
        self.enter(Phase::Moved);
    }

    fn follow_standby(&mut self, cluster_id: u64) {
        self.mirror.state.source_urls = std::mem::take(&mut self.mirror.state.standby_urls);
        self.mirror.state.source_cluster_id = cluster_id;
        self.mirror.state.is_undone = true;
        self.mirror.state.moved_at = 0;
        self.mirror.state.direct_put_at = 0;
        self.mirror.state.epoch += 1;
        self.enter(Phase::Following);
    }

    fn compact_as_source(&mut self, revision: i64) {
        if Revision(revision) > self.state.compacted {
            // A compaction above the local revision is rejected. The leader proposes it again once the records have
            // arrived.
            self.compact(pb::CompactionRequest { revision, physical: false }).ok();
        }
    }

    /// Replaces the alarms that came from the source. The cell's own alarms are kept.
    fn mirror_alarms(&mut self, alarms: Vec<pb::AlarmMember>) {
        let before = std::mem::replace(&mut self.mirror.state.alarms, alarms.clone());
        let gone = before.iter().filter(|alarm| !alarms.contains(alarm)).map(|alarm| (AlarmAction::Deactivate, alarm));
        for (action, alarm) in gone.chain(alarms.iter().map(|alarm| (AlarmAction::Activate, alarm))) {
            self.alarm(&pb::AlarmRequest { action: action as i32, member_id: alarm.member_id, alarm: alarm.alarm });
        }
        self.store_mirror();
    }

    fn enter(&mut self, phase: Phase) {
        self.mirror.state.set_phase(phase);
        self.store_mirror();
    }

    fn store_mirror(&mut self) {
        self.store(encode::MIRROR.to_vec(), Some(encode::sealed(self.mirror.state.encode_to_vec())));
    }
}
