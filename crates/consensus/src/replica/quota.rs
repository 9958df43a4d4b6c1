//! The storage quota, and this member's NOSPACE alarm.
//!
//! A member only clears an alarm that it raised itself. It can tell from the command: a client's command always
//! includes a caller, and a member's never does. The member stores who raised the alarm locally, outside the replicated
//! state.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tailwater_api::etcdserverpb::{self as pb, alarm_request::AlarmAction};
use tailwater_api::write::{Caller, command::Command};
use tailwater_eventlog::EventLog;
use tailwater_model::fair::Flow;
use tailwater_model::{Alarm, AlarmKind, MemberId, Revision, StorageError};
use tailwater_state::machine::Machine;

use super::enqueue::enqueue;
use super::shared::Shared;

/// The alarm is cleared only once free space reaches the quota divided by this number, so that it isn't immediately
/// raised again.
const ROOM_PART: u64 = 10;

pub(crate) struct Quota {
    member: MemberId,
    /// 0 means no quota.
    bytes: u64,
    /// Whether this member's alarm is active, and was raised only by the member itself.
    is_alarm_own: AtomicBool,
    /// The largest cost of any command that was refused since the alarm was last cleared.
    refused_cost: AtomicU64,
}

impl Quota {
    pub(crate) fn new(member: MemberId, bytes: u64) -> Self {
        Self { member, bytes, is_alarm_own: AtomicBool::new(false), refused_cost: AtomicU64::new(0) }
    }

    /// Whether a command with this cost would exhaust the quota.
    pub(crate) fn refuses(&self, events: &EventLog, cost: u64) -> bool {
        let refuses = self.bytes > 0 && events.space().counted + cost >= self.bytes;
        if refuses {
            self.refused_cost.fetch_max(cost, Ordering::Relaxed);
        }
        refuses
    }

    /// Whether this member raised the alarm itself, and the refused writes would now fit with room to spare.
    pub(crate) fn may_end_alarm(&self, events: &EventLog) -> bool {
        let needed = || events.space().counted + self.refused_cost.load(Ordering::Relaxed);
        self.is_alarm_own.load(Ordering::Acquire)
            && (self.bytes == 0 || needed() <= self.bytes - self.bytes / ROOM_PART)
    }

    /// Returns the command that raises or clears this member's alarm.
    pub(crate) fn alarm(&self, action: AlarmAction) -> Command {
        let action = action as i32;
        let alarm = pb::AlarmType::Nospace as i32;
        Command::Alarm(pb::AlarmRequest { action, member_id: self.member.0, alarm })
    }

    /// Returns whether, once `request` is applied, this member counts as having raised its alarm itself. Returns `None`
    /// if the request doesn't affect that.
    pub(crate) fn owner_after(
        &self,
        machine: &Machine,
        caller: Option<&Caller>,
        request: &pb::AlarmRequest,
    ) -> Option<bool> {
        if (request.member_id, request.alarm()) != (self.member.0, pb::AlarmType::Nospace) {
            return None;
        }
        match request.action() {
            AlarmAction::Get => None,
            AlarmAction::Activate if caller.is_none() => (!self.is_raised(machine)).then_some(true),
            AlarmAction::Activate | AlarmAction::Deactivate => Some(false),
        }
    }

    pub(crate) fn set_own(&self, events: &EventLog, is_own: bool) -> Result<(), StorageError> {
        self.is_alarm_own.store(is_own, Ordering::Release);
        if !is_own {
            self.refused_cost.store(0, Ordering::Relaxed);
        }
        events.set_own_alarm(is_own)
    }

    /// Checks a newly opened store to see whether this member raised its own alarm.
    pub(crate) fn load(&self, events: &EventLog, machine: &Machine) -> Result<(), StorageError> {
        self.is_alarm_own.store(self.is_raised(machine) && events.has_own_alarm()?, Ordering::Release);
        Ok(())
    }

    fn is_raised(&self, machine: &Machine) -> bool {
        machine.alarms().any(|alarm| alarm == Alarm { member: self.member, kind: AlarmKind::NoSpace })
    }
}

/// Proposes this member's NOSPACE alarm without waiting for the result.
pub(crate) fn raise_no_space(shared: &Arc<Shared>) {
    if let Err(error) =
        enqueue(shared, Flow::URGENT, Revision(0), None, None, &shared.quota.alarm(AlarmAction::Activate))
    {
        tracing::warn!(%error, "failed to raise the NOSPACE alarm");
    }
}
