//! Kept data: files that a member no longer uses, but that may be the last copy of some writes. Only an operator
//! deletes them.
//!
//! The file names in the data directory are the only record of kept data. The problem is therefore still reported after
//! a restart, and clears once the files are deleted.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use tokio::task::JoinHandle;

use crate::health::{Condition, Health, Specifics};

/// Name prefix for a replaced member's data directory.
pub(super) const MEMBER: &str = "kept-member-";
/// Name prefix for the snapshot that a mirror takes before copying etcd again.
pub(crate) const MIRROR: &str = "kept-mirror-";

const LOOK_INTERVAL: Duration = Duration::from_secs(2);

/// Reports kept data for as long as there is any.
pub(crate) fn check(health: &Health, data_dir: PathBuf) {
    let mut last = None::<(Instant, JoinHandle<_>)>;
    health.check(move |health| {
        if last.as_ref().is_none_or(|(began, look)| began.elapsed() >= LOOK_INTERVAL && look.is_finished()) {
            let (health, path) = (health.clone(), data_dir.clone());
            let look = move || {
                if let Ok(detail) = describe(&path) {
                    health.report(Condition::KeptData, detail.map(|detail| Specifics::default().detail(detail)));
                }
            };
            // Use a separate task: tokio panics if it can't start a thread, and the next check must still run.
            last = Some((Instant::now(), tokio::spawn(async { tokio::task::spawn_blocking(look).await })));
        }
        LOOK_INTERVAL
    });
}

fn describe(data_dir: &Path) -> std::io::Result<Option<String>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(std::path::absolute(data_dir)?)? {
        let entry = entry?;
        let command = match entry.file_name().to_str() {
            Some(name) if name.starts_with(MEMBER) => "export",
            Some(name) if name.starts_with(MIRROR) => "restore",
            _ => continue,
        };
        found.push(format!("{} (read it with `tailwater snapshot {command}`)", entry.path().display()));
    }
    found.sort();
    Ok((!found.is_empty()).then(|| format!("{}. Delete what you don't need", found.join(", "))))
}
