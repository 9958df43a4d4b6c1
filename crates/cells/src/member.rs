//! All that the work on cells may do with its member: propose steps, read, and dial other cells.

use std::sync::Arc;

use tailwater_api::cells::{Cell, Close, step::Change};
use tailwater_consensus::{CellsState, ConsensusConfig};
use tailwater_eventlog::{EventLog, LogState};
use tailwater_model::{CellTable, HistoryError, MemberId, Position, Revision, Slot, Term};
use tailwater_plane::{ConsensusStatus, Plane, Proposal, ProposeError};
use tailwater_state::machine::Machine;
use tokio::sync::watch;

use crate::{Coordinator, command, refused};

impl Coordinator {
    pub(crate) async fn step(&self, change: Change) -> Result<Position, ProposeError> {
        Ok(Box::pin(self.take_step(Proposal::internal(command(change)))).await?.position)
    }

    pub(crate) async fn raise_revision(&self, floor: Revision) -> Result<(), ProposeError> {
        Box::pin(self.take_step(Proposal { floor, ..Proposal::internal(command(Change::Close(Close {}))) }))
            .await
            .map(drop)
    }

    pub(crate) async fn reach_level(&self, level: u32, feature: &str) -> Result<(), ProposeError> {
        self.member.reach_level(level, feature).await
    }

    pub(crate) fn check_level(&self, level: u32, feature: &str) -> Result<(), ProposeError> {
        self.member.check_level(level, feature)
    }

    pub(crate) async fn barrier(&self) -> Result<Position, ProposeError> {
        self.member.barrier().await
    }

    pub(crate) async fn read_machine<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Machine) -> T + Send + 'static,
    ) -> Result<T, ProposeError> {
        self.member.read_machine(read).await
    }

    /// Reads from the disk without holding up the thread that also handles heartbeats.
    pub(crate) async fn read_log<T: Send + 'static>(
        &self,
        read: impl FnOnce(&EventLog) -> Result<T, HistoryError> + Send + 'static,
    ) -> Result<T, ProposeError> {
        let log = self.member.event_log();
        // A simulation has no threads.
        let result = if self.member.has_threads() {
            tokio::task::spawn_blocking(move || read(&log)).await.map_err(|_| ProposeError::Stopped)?
        } else {
            read(&log)
        };
        result.map_err(|error| refused(format!("its keys can't be read: {error}")))
    }

    pub(crate) async fn once_confirmed<T>(
        &self,
        call: impl Future<Output = Result<T, ProposeError>>,
    ) -> Result<T, ProposeError> {
        self.member.once_confirmed(call).await
    }

    pub(crate) async fn confirm_term(&self) -> Result<(), ProposeError> {
        self.member.confirm_term().await
    }

    pub(crate) async fn await_applied_noted(&self) -> Result<(), ProposeError> {
        self.member.await_applied_noted().await
    }

    pub(crate) fn dial(&self, cell: &Cell) -> Option<Arc<dyn Plane>> {
        self.state().dial(cell)
    }

    pub(crate) fn home(&self) -> Option<Arc<dyn Plane>> {
        self.member.home()
    }

    pub(crate) fn current_table(&self) -> Option<Arc<CellTable>> {
        self.state().current_table()
    }

    pub(crate) fn table_changes(&self) -> watch::Receiver<Option<Arc<CellTable>>> {
        self.member.table()
    }

    /// Returns the table of cells and this cell's slot in it, if this cell has a slot.
    pub(crate) fn attached(&self) -> Option<(Arc<CellTable>, Slot)> {
        let table = self.current_table()?;
        table.slot_of(self.config().cluster_id).map(|slot| (table, slot))
    }

    pub(crate) fn status(&self) -> ConsensusStatus {
        self.member.status()
    }

    /// Returns the store's size and its quota, if it has one.
    pub(crate) fn space(&self) -> Option<(u64, u64)> {
        let quota = self.member.quota_limit();
        (quota > 0).then(|| (self.member.event_log().space().counted, quota))
    }

    pub(crate) fn leader(&self) -> MemberId {
        self.member.leader()
    }

    pub(crate) fn leads(&self) -> bool {
        self.led_term().is_some()
    }

    pub(crate) fn led_term(&self) -> Option<Term> {
        self.member.led_term()
    }

    pub(crate) fn absent_members(&self) -> Vec<String> {
        self.member.absent_members()
    }

    pub(crate) fn state(&self) -> &CellsState {
        self.member.cells()
    }

    pub(crate) fn config(&self) -> &ConsensusConfig {
        self.member.config()
    }

    pub(crate) fn log_state(&self) -> LogState {
        self.member.event_log().state()
    }

    pub(crate) fn leader_changes(&self) -> watch::Receiver<MemberId> {
        self.member.leader_changes()
    }

    pub(crate) fn is_home(&self) -> bool {
        self.member.is_home()
    }

    pub(crate) fn archive_url(&self) -> String {
        self.member.archive_url()
    }
}
