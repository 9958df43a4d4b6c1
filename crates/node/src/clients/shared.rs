//! The state that all parts of a running node share.

use std::sync::Arc;

use tailwater_config::Config;
use tailwater_report::health::{Condition, Health};
use tailwater_report::telemetry::audit::AuditLog;

use crate::clients::watching::Watching;
use crate::gate::Gate;
use crate::settings::Inheritance;

/// Clones share their state.
#[derive(Clone)]
pub(crate) struct Shared {
    pub(crate) health: Health,
    /// The connections that have watchers. Set only if watchers get a progress notification before their connection
    /// closes.
    pub(crate) watching: Option<Watching>,
    pub(crate) audit: Arc<AuditLog>,
    pub(crate) gate: Arc<Gate>,
    pub(crate) inheritance: Arc<Inheritance>,
}

impl Shared {
    /// # Errors
    /// Fails if a revocation list can't be used.
    pub(crate) fn new(config: &Config) -> anyhow::Result<Self> {
        let health = Health::default();
        let gate = Arc::new(Gate::new(config, health.clone()));
        Ok(Self {
            inheritance: Inheritance::new(config, health.clone(), gate.clone())?,
            gate,
            health,
            watching: config.progress_on_close.map(Watching::new),
            audit: Arc::new(AuditLog::new(config.audit.clone(), &config.name)),
        })
    }

    /// Says that the node is stopping, and sends a progress notification to the watchers before their connections close.
    pub(crate) fn begin_stop(&self) {
        self.health.set(Condition::Stopping, true);
        if let Some(watching) = &self.watching {
            watching.send_progress();
        }
    }
}
