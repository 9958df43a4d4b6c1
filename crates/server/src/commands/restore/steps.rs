//! The steps of a restore that the cluster's leader takes, before and after the writes.

use anyhow::Context as _;
use tailwater_api::cells::Span;
use tailwater_api::errors::PERMISSION_DENIED;
use tailwater_api::tenants::{RestoreRequest, RestoreResponse, Settings};
use tailwater_ctl::Connection;
use tailwater_model::Scope;
use tailwater_state::revision_clock::MARGIN;

use super::plan::Plan;
use crate::commands::endpoints::{AskError, Endpoints};
use crate::commands::print::{escaped, remark, say};

const RESTORE: &str = "/tailwater.tenants.v1.Tenants/Restore";
const REMEDY: &str = "keys of another cluster, users and quotas need a newer release on that node and on the members";

/// The leader of the cluster that gets the keys.
pub(super) struct Leader {
    connection: Connection,
    spans: Vec<Span>,
}

impl Leader {
    pub(super) fn new(connection: Connection, scope: &Scope) -> Self {
        Self { connection, spans: scope.spans().iter().map(Span::from).collect() }
    }

    /// Returns what limits the writes, or `None` if the cluster is etcd or an earlier release.
    pub(super) async fn limits(&self) -> anyhow::Result<Option<RestoreResponse>> {
        match self.ask(RestoreRequest { is_check: true, ..RestoreRequest::default() }).await {
            Err(error) if matches!(error.downcast_ref(), Some(AskError::UnknownMethod { .. })) => Ok(None),
            answer => answer.map(Some),
        }
    }

    /// Fails unless the cluster would take the plan's jump and settings. Says what they are.
    pub(super) async fn check(&self, plan: &Plan) -> anyhow::Result<()> {
        let Plan { foreign_revision, settings, .. } = plan;
        let settings = Some(settings.clone()).filter(|settings| *settings != Settings::default());
        if *foreign_revision == 0 && settings.is_none() {
            return Ok(());
        }
        let names = names(&plan.settings);
        let request =
            RestoreRequest { is_check: true, foreign_revision: *foreign_revision, settings, spans: Vec::new() };
        self.ask(request).await.map_err(|error| match AskError::refusal(&error) {
            Some(PERMISSION_DENIED) => error.context("only root may restore another cluster's keys, users or quotas"),
            _ => error,
        })?;
        if !names.is_empty() {
            say(&format!("Added, unless they exist already: {}.", names.join(", ")))?;
        }
        if *foreign_revision != 0 {
            remark(&format!(
                "The revision jumps to {}, unless it is higher. The history of these keys ends there, and their watchers list again.",
                foreign_revision.saturating_add_unsigned(MARGIN)
            ));
        }
        remark("This needs format level 12, which 0.6.0 can't open.");
        Ok(())
    }

    /// Makes the jump, and sets the quotas of prefixes. If the writes `must_pass` a quota, raises the level for that.
    pub(super) async fn begin(&self, plan: &Plan, must_pass: bool) -> anyhow::Result<()> {
        let quotas: Vec<_> = plan.settings.quotas.iter().filter(|quota| !quota.prefix.is_empty()).cloned().collect();
        if plan.foreign_revision != 0 || must_pass || !quotas.is_empty() {
            let settings = Some(Settings { quotas, ..Settings::default() });
            let request =
                RestoreRequest { foreign_revision: plan.foreign_revision, settings, ..RestoreRequest::default() };
            self.ask(request).await.context("no key was written; run the command again")?;
        }
        Ok(())
    }

    /// Adds the users. They come last, so that they never see a part of their keys.
    pub(super) async fn end(&self, plan: &Plan) -> anyhow::Result<()> {
        if !plan.settings.roles.is_empty() {
            let request = RestoreRequest { settings: Some(plan.settings.clone()), ..RestoreRequest::default() };
            self.ask(request).await.context("the keys are restored, but not their users; run the command again")?;
        }
        Ok(())
    }

    async fn ask(&self, request: RestoreRequest) -> anyhow::Result<RestoreResponse> {
        let request = RestoreRequest { spans: self.spans.clone(), ..request };
        Endpoints::new(&self.connection, REMEDY).impatient().ask(RESTORE, &request).await
    }
}

/// Names everything in `settings`.
pub(super) fn names(Settings { users, roles, quotas }: &Settings) -> Vec<String> {
    let users = users.iter().map(|user| format!("the user {}", escaped(&user.name)));
    let roles = roles.iter().map(|role| format!("the role {}", escaped(&role.name)));
    let quotas = quotas
        .iter()
        .map(|quota| format!("the quota of {}", escaped(&[&quota.prefix, quota.user.as_bytes()].concat())));
    users.chain(roles).chain(quotas).collect()
}
