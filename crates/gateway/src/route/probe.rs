//! Checks that a TLS connection to a replica's client URL works. Discovery can't tell, because it uses the peer port and
//! other certificates.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use tailwater_tls::{ClientTls, Target};

const TIMEOUT: Duration = Duration::from_secs(3);

/// The probe of one replica. It is due at first, after a restart and after a broken connection, until it succeeds.
pub(super) struct Probe {
    target: Target,
    tls: ClientTls,
    is_due: AtomicBool,
    problem: ArcSwapOption<String>,
}

impl Probe {
    pub(super) fn new(target: Target, tls: ClientTls) -> Self {
        Self { target, tls, is_due: AtomicBool::new(true), problem: ArcSwapOption::empty() }
    }

    pub(super) fn make_due(&self) {
        self.is_due.store(true, Ordering::Relaxed);
    }

    /// Why the last probe failed, if it did.
    pub(super) fn problem(&self) -> Option<String> {
        self.problem.load().as_deref().cloned()
    }

    pub(super) async fn run_if_due(&self, url: &str) {
        if !self.is_due.swap(false, Ordering::Relaxed) {
            return;
        }
        let problem = match tokio::time::timeout(TIMEOUT, self.tls.probe(&self.target)).await {
            Ok(Ok(())) => return self.problem.store(None),
            Ok(Err(error)) if error.kind() == io::ErrorKind::PermissionDenied => {
                format!(
                    "{error}; set --client-cert-file and --client-key-file to a certificate that the replica accepts"
                )
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => "no answer in time".to_owned(),
        };
        self.make_due();
        if self.problem.swap(Some(format!("{url}: {problem}").into())).is_none() {
            tracing::warn!(url, error = problem, "no TLS connection to a replica");
        }
    }
}
