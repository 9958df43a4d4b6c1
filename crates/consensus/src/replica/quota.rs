//! The storage quota, and this member's NOSPACE alarm.
//!
//! An alarm is *automatic* if only its own member has raised it, and only then does that member clear it. Members can
//! tell from the command: a client's command always includes a caller, and a member's never does. They store the result
//! locally, outside the replicated state.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use tailwater_api::etcdserverpb::{self as pb, alarm_request::AlarmAction};
use tailwater_api::write::{Caller, command::Command};
use tailwater_eventlog::{EventLog, Space};
use tailwater_model::fair::Flow;
use tailwater_model::{AlarmKind, MemberId, StorageError};
use tailwater_state::machine::Machine;

use super::enqueue::{Floor, enqueue};
use super::shared::Shared;
use super::sweep_allowance::SweepAllowance;
use crate::ConsensusConfig;

/// The alarm is cleared only once free space reaches the quota divided by this number, so that it isn't immediately
/// raised again.
const ROOM_PART: u64 = 10;
/// An allowance lets a store grow by this factor, as Kubernetes' history does between two compactions.
const ALLOWED_GROWTH: u64 = 2;

pub(crate) struct Quota {
    member: MemberId,
    /// 0 means no quota.
    bytes: u64,
    /// The size above the quota to which this store may grow, or 0; see [`new_allowance`].
    allowance: AtomicU64,
    pub(crate) sweeps: SweepAllowance,
    /// The members whose alarms are automatic.
    automatic: Mutex<Vec<MemberId>>,
    /// The largest cost of any command that was refused since the alarm was last cleared.
    refused_cost: AtomicU64,
    /// See [`crate::Consensus::exempt_compactor`].
    pub(crate) exempts_compactor: AtomicBool,
    /// Held while a command that passes or changes the alarms is under way, so that neither undoes the other.
    pub(crate) alarm_turn: tokio::sync::Mutex<()>,
}

impl Quota {
    pub(crate) fn new(config: &ConsensusConfig) -> Self {
        Self {
            member: config.member_id,
            bytes: config.quota_bytes,
            allowance: AtomicU64::new(0),
            sweeps: SweepAllowance::new(config.cluster_id),
            automatic: Mutex::default(),
            refused_cost: AtomicU64::new(0),
            exempts_compactor: AtomicBool::new(false),
            alarm_turn: tokio::sync::Mutex::default(),
        }
    }

    /// The size at which writes are refused, or 0 if there is none.
    pub(crate) fn limit(&self) -> u64 {
        self.bytes.max(self.allowance.load(Ordering::Relaxed))
    }

    /// Returns the store's size without the deletes of moves.
    fn charged(&self, events: &EventLog) -> u64 {
        // A compaction lowers the size first, so read them in the other order.
        let allowed = self.sweeps.bytes(events);
        events.space().counted.saturating_sub(allowed)
    }

    /// Whether a command with this cost would exhaust the quota.
    pub(crate) fn refuses(&self, events: &EventLog, cost: u64) -> bool {
        let exceeds = |bytes| bytes + cost >= self.limit();
        let refuses = self.bytes > 0 && exceeds(events.space().counted) && exceeds(self.charged(events));
        if refuses {
            self.refused_cost.fetch_max(cost, Ordering::Relaxed);
        }
        refuses
    }

    /// Whether this member raised the alarm itself, and the refused writes would now fit with room to spare.
    pub(crate) fn may_end_alarm(&self, events: &EventLog) -> bool {
        let needed = || self.charged(events) + self.refused_cost.load(Ordering::Relaxed);
        let limit = self.limit();
        self.automatic().contains(&self.member) && (limit == 0 || needed() <= limit - limit / ROOM_PART)
    }

    /// Returns the command that raises or clears this member's alarm.
    pub(crate) fn alarm(&self, action: AlarmAction) -> Command {
        alarm_of(self.member, action)
    }

    /// Returns the members whose alarms are automatic.
    pub(crate) fn automatic(&self) -> Vec<MemberId> {
        self.automatic.lock().clone()
    }

    /// Returns the members whose alarms are automatic once `request` is applied, or `None` if it doesn't affect that.
    pub(crate) fn automatic_after(
        &self,
        machine: &Machine,
        caller: Option<&Caller>,
        request: &pb::AlarmRequest,
    ) -> Option<Vec<MemberId>> {
        let member = MemberId(request.member_id);
        let mut automatic = self.automatic();
        automatic.retain(|other| *other != member);
        match request.action() {
            _ if request.alarm() != pb::AlarmType::Nospace => return None,
            AlarmAction::Get => return None,
            AlarmAction::Activate if caller.is_none() && alarmed(machine).contains(&member) => return None,
            AlarmAction::Activate if caller.is_none() => automatic.push(member),
            AlarmAction::Activate | AlarmAction::Deactivate => {}
        }
        Some(automatic)
    }

    pub(crate) fn set_automatic(&self, events: &EventLog, members: Vec<MemberId>) -> Result<(), StorageError> {
        events.set_automatic_alarms(self.member, &members)?;
        let mut automatic = self.automatic.lock();
        if automatic.contains(&self.member) && !members.contains(&self.member) {
            self.refused_cost.store(0, Ordering::Relaxed);
        }
        *automatic = members;
        Ok(())
    }

    /// Reads the alarms and the allowance of a newly opened store. `is_copy` says that it was just copied or restored.
    pub(crate) fn load(&self, events: &EventLog, machine: &Machine, is_copy: bool) -> Result<(), StorageError> {
        let alarmed = alarmed(machine);
        let mut automatic = events.automatic_alarms(self.member)?;
        automatic.retain(|member| alarmed.contains(member));
        *self.automatic.lock() = automatic;

        self.sweeps.follow(machine.table());
        let space = Space { counted: self.charged(events), ..events.space() };
        let stored = events.allowance();
        if stored.is_none() && !is_copy && self.bytes > 0 {
            tracing::warn!(
                quota_bytes = self.bytes,
                "this store may come from release 0.3.0 or earlier. The quota now counts data before compression, so \
                 the same load can need three times as much. Triple --quota-backend-bytes, unless you already have; \
                 see docs/operating/upgrading.md"
            );
        }
        let allowance = match (stored, self.allowance.load(Ordering::Relaxed)) {
            _ if self.bytes == 0 || space.counted <= self.bytes / ALLOWED_GROWTH => 0,
            (Some(stored), _) => stored,
            (None, 0) => new_allowance(space, self.bytes, is_copy, !alarmed.is_empty()),
            (None, of_replaced_store) => of_replaced_store,
        };
        self.allowance.store(allowance, Ordering::Relaxed);
        events.set_allowance(allowance);
        if stored.is_none() && self.bytes > 0 && space.counted > self.bytes / ALLOWED_GROWTH {
            // After a crash, a copy would look like the store of an earlier release.
            events.flush()?;
        }
        Ok(())
    }
}

/// Releases up to 0.3.0 counted a store with the size of its files, if that was smaller. A store that has relied on that
/// may exceed its quota. Returns the size to which it may grow, or 0.
fn new_allowance(space: Space, quota: u64, is_copy: bool, is_alarmed: bool) -> u64 {
    let fits_on_disk = space.on_disk < space.counted.min(quota);
    // A copy shows that its original had an allowance only by exceeding the quota without an alarm.
    let is_entitled = !is_copy || space.counted >= quota && !is_alarmed;
    if fits_on_disk && is_entitled { ALLOWED_GROWTH * space.counted } else { 0 }
}

/// Returns the members that have a NOSPACE alarm.
pub(crate) fn alarmed(machine: &Machine) -> Vec<MemberId> {
    machine.alarms().filter(|alarm| alarm.kind == AlarmKind::NoSpace).map(|alarm| alarm.member).collect()
}

/// Returns the command that raises or clears a member's NOSPACE alarm.
pub(crate) fn alarm_of(member: MemberId, action: AlarmAction) -> Command {
    Command::Alarm(pb::AlarmRequest {
        action: action as i32,
        member_id: member.0,
        alarm: pb::AlarmType::Nospace as i32,
    })
}

/// Proposes this member's NOSPACE alarm without waiting for the result.
pub(crate) fn raise_no_space(shared: &Arc<Shared>) {
    if let Err(error) =
        enqueue(shared, Flow::URGENT, Floor::default(), None, None, &shared.quota.alarm(AlarmAction::Activate), None)
    {
        tracing::warn!(%error, "failed to raise the NOSPACE alarm");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_store_that_relied_on_compression_gets_an_allowance() {
        let allowed = |counted, on_disk, is_copy, is_alarmed| {
            new_allowance(Space { counted, on_disk, ..Space::default() }, 100, is_copy, is_alarmed)
        };
        let upgraded = [(150, 70), (90, 40), (90, 95), (250, 110)];
        assert_eq!(upgraded.map(|(counted, on_disk)| allowed(counted, on_disk, false, false)), [300, 180, 0, 0]);
        let copied = [(150, false), (90, false), (101, true)];
        assert_eq!(copied.map(|(counted, is_alarmed)| allowed(counted, 50, true, is_alarmed)), [300, 0, 0]);
    }
}
