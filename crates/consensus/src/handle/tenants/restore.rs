//! The leader's part in saving and restoring some of the keys.

use tailwater_api::cells::Span;
use tailwater_api::tenants::{ExportRequest, ExportResponse, RestoreRequest, RestoreResponse};
use tailwater_api::write::command::Command;
use tailwater_model::{AlarmKind, KeyRange, Scope};
use tailwater_plane::{Proposal, ProposeError};
use tailwater_state::ApplyError;
use tailwater_state::machine::{Machine, TENANTS_LEVEL};

use crate::handle::Consensus;

/// Completes "a release that has".
const FEATURE: &str = "restores of tenants";

impl Consensus {
    pub(super) async fn export(&self, request: &ExportRequest) -> Result<ExportResponse, ProposeError> {
        self.barrier().await?;
        let scope = scope_of(&request.spans)?;
        let read = move |machine: &Machine| ExportResponse {
            settings: Some(machine.settings(&scope)),
            history_id: machine.state().history.0,
        };
        self.read_machine(read).await
    }

    pub(super) async fn restore(&self, request: &RestoreRequest) -> Result<RestoreResponse, ProposeError> {
        self.barrier().await?;
        let scope = scope_of(&request.spans)?;
        // A refused restore must not raise the format level, because that would prevent a rollback.
        let checked = request.clone();
        self.read_machine(move |machine| machine.check_restore(&checked)).await??;
        if request.foreign_revision != 0 {
            self.check_readers()?;
        }
        let obstacle = match self.check_level(TENANTS_LEVEL, FEATURE) {
            Err(error) if request.foreign_revision != 0 || request.settings.is_some() => return Err(error),
            support => support.err().map(|error| error.to_string()).unwrap_or_default(),
        };
        if !request.is_check {
            self.reach_level(TENANTS_LEVEL, FEATURE).await?;
            self.execute(Proposal::internal(Command::Restore(request.clone().into()))).await?;
            self.finish_counting().await?;
        }
        let store = self.store_load();
        let room_bytes = (store.quota_bytes > 0).then(|| store.quota_bytes.saturating_sub(store.bytes));
        let read = move |machine: &Machine| RestoreResponse {
            quotas: machine.quotas_over(&scope),
            history_id: machine.state().history.0,
            obstacle,
            room_bytes: if machine.alarms().any(|alarm| alarm.kind == AlarmKind::NoSpace) {
                Some(0)
            } else {
                room_bytes
            },
            put_bytes_max: 0,
        };
        self.read_machine(read).await
    }

    /// Fails if a node with clients would stop serving them, because it can't follow a jump of the revision.
    fn check_readers(&self) -> Result<(), ProposeError> {
        if self.reports().iter().any(|(report, is_current)| *is_current && report.format_level < TENANTS_LEVEL) {
            return Err(refused(
                "a fanout or gateway runs 0.6.0; upgrade it first. `tailwater status` shows the releases".into(),
            ));
        }
        Ok(())
    }
}

fn scope_of(spans: &[Span]) -> Result<Scope, ProposeError> {
    let ranges: Vec<_> = spans.iter().map(KeyRange::from).collect();
    if ranges.is_empty() || ranges.iter().any(KeyRange::is_empty) {
        return Err(refused("name at least one range of keys, and no empty one".to_owned()));
    }
    Ok(Scope::new(&ranges))
}

fn refused(reason: String) -> ProposeError {
    ApplyError::TableRefused(reason).into()
}
