//! The problems on this node that need an operator's attention. `tailwater status` and `/ui` show them.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tailwater_api::tail::Problem;
use tailwater_text::progress::Progress;

/// The current problems, at most one of each kind. Clones share their state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Problems(Arc<Mutex<BTreeMap<&'static str, Problem>>>);

impl Problems {
    /// Reports a problem, or clears it if `detail` is `None`. The summary is visible to everyone, so it must not name a
    /// path or server.
    pub(crate) fn set(&self, kind: &'static str, summary: &str, detail: Option<String>) {
        match detail {
            Some(detail) => self.0.lock().insert(kind, Problem { kind: kind.into(), summary: summary.into(), detail }),
            None => self.0.lock().remove(kind),
        };
    }

    pub(crate) fn get(&self) -> Vec<Problem> {
        self.0.lock().values().cloned().collect()
    }
}

/// Describes a member that is copying the state of another.
pub(crate) fn copying(progress: Progress) -> Problem {
    let detail = "wait until it has caught up".into();
    Problem { kind: "transfer".into(), summary: format!("copying the state: {progress}"), detail }
}

/// The kind of problem for an advertised URL that doesn't lead to its node. Everyone can see such URLs in `/status`, so
/// the summary may name them.
pub(crate) const WRONG_ADDRESS: &str = "wrong-address";
pub(crate) const WRONG_ADDRESS_REMEDY: &str = "advertise a URL that leads to that node from all machines. \
                                               See \"An address leads elsewhere\" in docs/operating/runbook.md";

pub(crate) fn wrong_address(summary: String) -> Problem {
    Problem { kind: WRONG_ADDRESS.into(), summary, detail: WRONG_ADDRESS_REMEDY.into() }
}
