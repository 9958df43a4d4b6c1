//! What a member does when its store is full.
//!
//! kube-apiserver compacts only after a txn that puts `compact_rev_key`. If NOSPACE refused that txn, a store that is
//! full of history would stay full. So it is exempt from the quota.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tailwater_api::etcdserverpb::alarm_request::AlarmAction;
use tailwater_api::etcdserverpb::{self as pb, request_op::Request};
use tailwater_api::tail::StoreLoad;
use tailwater_api::write::command::Command;
use tailwater_model::{MemberId, Position};
use tailwater_plane::Proposal;
use tailwater_state::machine::quota;

use super::Consensus;
use crate::replica::enqueue::timeout_ticks;
use crate::replica::garbage;
use crate::replica::quota::alarmed;
use crate::replica::shared::Shared;

const COMPACTOR_KEY: &[u8] = b"compact_rev_key";
/// The key's value is a revision in decimal.
const COMPACTOR_VALUE_BYTES_MAX: usize = 20;
/// The exemption ends while the key has this many uncompacted versions. Kubernetes needs three.
const COMPACTOR_VERSIONS_MAX: usize = 100;

impl Consensus {
    /// See [`tailwater_plane::Plane::alarm_instead_of`].
    #[must_use]
    pub fn alarm_instead_of(&self, command: &Command) -> Option<Command> {
        let own = &self.shared.quota;
        let cost = quota::cost(command);
        (cost > 0 && !self.is_exempt(command) && own.refuses(&self.events, cost))
            .then(|| own.alarm(AlarmAction::Activate))
    }

    /// Whether this member raised NOSPACE itself, and now has enough free space to clear it.
    #[must_use]
    pub fn may_end_alarm(&self) -> bool {
        self.shared.quota.may_end_alarm(&self.events) && self.shared.mirror.borrow().state.takes_writes()
    }

    /// Returns the command that clears this member's alarm, if that is still allowed after `confirmed` is applied.
    /// `confirmed` must come from a new barrier, because an operator may have raised the alarm again while this member
    /// was offline.
    pub async fn end_of_alarm(&self, confirmed: Position) -> Option<Command> {
        let may_end = self.await_applied(confirmed).await && self.may_end_alarm();
        may_end.then(|| self.shared.quota.alarm(AlarmAction::Deactivate))
    }

    /// Lets the txn of Kubernetes' compactor pass the quota and the members' own alarms.
    pub fn exempt_compactor(&self) {
        self.shared.quota.exempts_compactor.store(true, Ordering::Relaxed);
    }

    /// Returns the size to which this store may grow, if that is above its quota.
    #[must_use]
    pub fn allowance(&self) -> Option<u64> {
        Some(self.shared.quota.limit()).filter(|limit| *limit > self.shared.config.quota_bytes)
    }

    /// Returns the store's size, and how long its writes and syncs have taken.
    #[must_use]
    pub fn store_load(&self) -> StoreLoad {
        let shared = &self.shared;
        StoreLoad {
            bytes: self.events.disk_bytes().0,
            quota_bytes: shared.quota.limit(),
            writes: shared.writes.load(Ordering::Relaxed),
            write_micros: shared.all_writes_micros.load(Ordering::Relaxed),
            syncs: shared.syncs.load(Ordering::Relaxed),
            sync_micros: shared.all_syncs_micros.load(Ordering::Relaxed),
        }
    }

    /// Whether this member has so much garbage that it slows writes down while it leads.
    #[must_use]
    pub fn is_throttled(&self) -> bool {
        garbage::is_throttled(self.events.space().on_disk, self.shared.config.quota_bytes)
    }

    pub(super) fn is_exempt(&self, command: &Command) -> bool {
        matches!(command, Command::Txn(txn) if is_compactors(txn))
            && self.shared.quota.exempts_compactor.load(Ordering::Relaxed)
            && self.events.count_versions(COMPACTOR_KEY) < COMPACTOR_VERSIONS_MAX
    }

    /// Returns the NOSPACE alarms, or none if an operator may have raised one of them to stop all writes.
    pub(super) async fn passable_alarms(&self) -> Vec<MemberId> {
        // An alarm that has been disarmed must not be raised again.
        match self.barrier().await {
            Ok(confirmed) if self.await_applied(confirmed).await => {}
            _ => return Vec::new(),
        }
        let shared = Arc::clone(&self.shared);
        let read = self.read_machine(move |machine| (alarmed(machine), shared.quota.automatic())).await;
        let (alarmed, automatic) = read.unwrap_or_default();
        if alarmed.iter().all(|member| automatic.contains(member)) { alarmed } else { Vec::new() }
    }

    /// Returns `false` if `position` isn't applied in time.
    async fn await_applied(&self, position: Position) -> bool {
        let Shared { config, applied, .. } = &*self.shared;
        for _ in 0..timeout_ticks(config) {
            if applied.get() >= position.0 {
                return true;
            }
            tokio::time::sleep(config.heartbeat_interval).await;
        }
        false
    }
}

/// Whether the proposal may end an alarm, or make it an operator's.
pub(super) fn changes_alarms(proposal: &Proposal<'_>) -> bool {
    let Command::Alarm(request) = &*proposal.command else { return false };
    request.action() == AlarmAction::Deactivate
        || request.action() == AlarmAction::Activate && proposal.caller.is_some()
}

/// Whether the txn can write nothing but a revision to the compactor's key.
fn is_compactors(txn: &pb::TxnRequest) -> bool {
    let [pb::RequestOp { request: Some(Request::RequestPut(put)) }] = &txn.success[..] else { return false };
    put.key == COMPACTOR_KEY
        && put.value.len() <= COMPACTOR_VALUE_BYTES_MAX
        && !put.ignore_value
        && txn.failure.iter().all(|op| matches!(op.request, Some(Request::RequestRange(_))))
}
