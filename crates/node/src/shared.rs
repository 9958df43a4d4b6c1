//! The state that all parts of a running node share.

use std::sync::Arc;

use crate::clients::watching::Watching;
use crate::config::Config;
use crate::problems::Problems;
use crate::settings::Inheritance;
use crate::telemetry::audit::AuditLog;

/// Clones share their state.
#[derive(Clone)]
pub(crate) struct Shared {
    /// Collects the problems that need an operator's attention, from all parts of the node.
    pub(crate) problems: Problems,
    /// The connections that have watchers. Set only if watchers get a progress notification before their connection
    /// closes.
    pub(crate) watching: Option<Watching>,
    pub(crate) audit: Option<Arc<AuditLog>>,
    pub(crate) inheritance: Arc<Inheritance>,
}

impl Shared {
    pub(crate) fn new(config: &Config) -> Self {
        let problems = Problems::default();
        Self {
            inheritance: Inheritance::new(config, problems.clone()),
            problems,
            watching: config.progress_on_close.map(Watching::new),
            audit: config.audit.clone().map(AuditLog::new).map(Arc::new),
        }
    }

    /// Sends a progress notification to the watchers before their connections close.
    pub(crate) fn send_progress(&self) {
        if let Some(watching) = &self.watching {
            watching.send_progress();
        }
    }
}
