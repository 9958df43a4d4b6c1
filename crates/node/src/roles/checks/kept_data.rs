//! Reminds the operator of [kept] data.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use tailwater_data_dir::kept;
use tailwater_report::health::{Condition, Health, Specifics};
use tokio::task::JoinHandle;

const LOOK_INTERVAL: Duration = Duration::from_secs(2);

/// Reports kept data for as long as there is any.
pub(in crate::roles) fn check(health: &Health, data_dir: PathBuf) {
    let mut last = None::<(Instant, JoinHandle<_>)>;
    health.check(move |health| {
        if last.as_ref().is_none_or(|(began, look)| began.elapsed() >= LOOK_INTERVAL && look.is_finished()) {
            let (health, path) = (health.clone(), data_dir.clone());
            let look = move || {
                if let Ok(detail) = kept::describe(&path) {
                    health.report(Condition::KeptData, detail.map(|detail| Specifics::default().detail(detail)));
                }
            };
            // Use a separate task: tokio panics if it can't start a thread, and the next check must still run.
            last = Some((Instant::now(), tokio::spawn(async { tokio::task::spawn_blocking(look).await })));
        }
        LOOK_INTERVAL
    });
}
