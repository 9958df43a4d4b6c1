//! All that the work on cells may do with its member: propose steps, read, and dial other cells.

use std::sync::Arc;

use tailwater_api::cells::{Cell, Close, step::Change};
use tailwater_eventlog::{EventLog, LogState};
use tailwater_model::{HistoryError, MemberId, Position, Revision, Term};
use tailwater_plane::{ConsensusStatus, Plane, Proposal, ProposeError};
use tailwater_state::machine::Machine;
use tokio::sync::watch;

use super::{command, refused};
use crate::replica::cells::CellsState;
use crate::{Consensus, ConsensusConfig};

/// A member's part in a cluster of several cells.
pub(crate) struct Cells {
    member: Consensus,
}

impl Cells {
    pub(crate) fn of(member: &Consensus) -> Self {
        Self { member: member.clone() }
    }

    pub(super) async fn step(&self, change: Change) -> Result<Position, ProposeError> {
        Ok(self.member.execute(Proposal::internal(command(change))).await?.position)
    }

    pub(super) async fn raise_revision(&self, floor: Revision) -> Result<(), ProposeError> {
        self.member.execute(Proposal { floor, ..Proposal::internal(command(Change::Close(Close {}))) }).await.map(drop)
    }

    pub(super) async fn reach_level(&self, level: u32, feature: &str) -> Result<(), ProposeError> {
        self.member.reach_level(level, feature).await
    }

    pub(super) fn check_level(&self, level: u32, feature: &str) -> Result<(), ProposeError> {
        self.member.check_level(level, feature)
    }

    pub(super) fn dial(&self, cell: &Cell) -> Option<Arc<dyn Plane>> {
        self.state().host.get().map(|host| (host.dial)(cell))
    }

    pub(super) async fn barrier(&self) -> Result<Position, ProposeError> {
        self.member.barrier().await
    }

    pub(super) async fn read_machine<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Machine) -> T + Send + 'static,
    ) -> Result<T, ProposeError> {
        self.member.read_machine(read).await
    }

    /// Reads from the disk without holding up the thread that also handles heartbeats.
    pub(super) async fn read_log<T: Send + 'static>(
        &self,
        read: impl FnOnce(&EventLog) -> Result<T, HistoryError> + Send + 'static,
    ) -> Result<T, ProposeError> {
        let log = self.member.events.clone();
        // A simulation has no threads.
        let has_threads = self.member.threads.lock().is_some();
        let result = if has_threads {
            tokio::task::spawn_blocking(move || read(&log)).await.map_err(|_| ProposeError::Stopped)?
        } else {
            read(&log)
        };
        result.map_err(|error| refused(format!("its keys can't be read: {error}")))
    }

    pub(super) fn state(&self) -> &CellsState {
        &self.member.shared.cells
    }

    pub(super) fn config(&self) -> &ConsensusConfig {
        &self.member.shared.config
    }

    pub(super) fn status(&self) -> ConsensusStatus {
        self.member.status()
    }

    pub(super) fn log_state(&self) -> LogState {
        self.member.events.state()
    }

    /// Returns the store's size and its quota, if it has one.
    pub(super) fn space(&self) -> Option<(u64, u64)> {
        let quota = self.member.shared.quota.limit();
        (quota > 0).then(|| (self.member.events.space().counted, quota))
    }

    pub(super) fn leader(&self) -> MemberId {
        self.member.shared.status.lock().leader
    }

    pub(super) fn leads(&self) -> bool {
        self.leader() == self.member.member_id()
    }

    /// Returns the current term, if this member leads in it.
    pub(super) fn led_term(&self) -> Option<Term> {
        let status = self.member.shared.status.lock();
        (status.leader == self.member.member_id()).then_some(status.term)
    }

    pub(super) fn leader_changes(&self) -> watch::Receiver<MemberId> {
        self.member.leader_changes()
    }

    pub(super) fn is_home(&self) -> bool {
        self.member.is_home()
    }

    pub(super) fn archive_url(&self) -> String {
        self.member.archive_url()
    }

    pub(super) fn absent_members(&self) -> Vec<String> {
        let shared = &self.member.shared;
        let silent = shared.health.lock().as_ref().map(|health| health.silent_ticks.clone()).unwrap_or_default();
        let is_absent =
            |id| silent.iter().any(|(other, ticks)| *other == id && *ticks > shared.config.election_ticks as u64);
        shared
            .cell
            .lock()
            .members
            .iter()
            .filter(|member| is_absent(member.id))
            // A member that has never started has no name yet.
            .map(|member| if member.name.is_empty() { member.peer_urls.join(",") } else { member.name.clone() })
            .collect()
    }
}
