//! Warns before a member's disk is full.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use tailwater_config::Config;
use tailwater_report::health::{Condition, Health, Specifics};
use tailwater_text::size::binary;
use tokio::task::JoinHandle;

const LOOK_INTERVAL: Duration = Duration::from_secs(4);
/// A disk is nearly full below the first percentage of free space, and until it is above the second.
const FREE_PERCENT: (u64, u64) = (10, 12);
/// What a member needs beyond twice its quota: its raft log, and some room to work in.
const SPARE_BYTES: u64 = 2 << 30;

/// The space that this process may use. It leaves out what the file system reserves, as `df` does.
#[derive(Clone, Copy)]
struct Space {
    free_bytes: u64,
    total_bytes: u64,
}

pub(in crate::roles) fn check(health: &Health, config: &Config) {
    let directories: Vec<_> = [config.data_dir.clone()].into_iter().chain(config.wal_dir.clone()).collect();
    let quota_bytes = config.quota_bytes;
    let mut last = None::<(Instant, JoinHandle<_>)>;
    health.check(move |health| {
        if last.as_ref().is_none_or(|(began, look)| began.elapsed() >= LOOK_INTERVAL && look.is_finished()) {
            let (health, directories) = (health.clone(), directories.clone());
            let look = move || look(&health, &directories, quota_bytes, Space::of);
            // Use a separate task: tokio panics if it can't start a thread, and the next check must still run.
            last = Some((Instant::now(), tokio::spawn(async { tokio::task::spawn_blocking(look).await })));
        }
        LOOK_INTERVAL
    });
}

fn look(health: &Health, directories: &[PathBuf], quota_bytes: u64, measure: impl Fn(&Path) -> Option<Space>) {
    let was_full = health.last_seen().has(Condition::DiskNearlyFull);
    let percent = if was_full { FREE_PERCENT.1 } else { FREE_PERCENT.0 };
    let mut spaces = directories.iter().filter_map(|directory| Some((directory, measure(directory)?)));
    let full = spaces.find(|(_, space)| space.free_bytes < space.relevant_bytes(quota_bytes) / 100 * percent);
    let describe = |(directory, space): (&PathBuf, Space)| {
        let (free, total) = (binary(space.free_bytes), binary(space.total_bytes));
        Specifics::default()
            .summary(format!("{}: {free} of {total} are free", Condition::DiskNearlyFull.row().summary))
            .detail(format!("free or add space on the disk of {}. A full disk stops the member", directory.display()))
    };
    health.report(Condition::DiskNearlyFull, full.map(describe));
}

impl Space {
    fn of(directory: &Path) -> Option<Self> {
        let found = rustix::fs::statvfs(directory).ok()?;
        let used = found.f_blocks.saturating_sub(found.f_bfree);
        let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
        Some(Self { free_bytes: bytes(found.f_bavail), total_bytes: bytes(used.saturating_add(found.f_bavail)) })
    }

    /// Returns the size to which the percentages refer. It is limited, so that a large shared disk raises no warning
    /// while it has room for all that the member can ever need.
    fn relevant_bytes(self, quota_bytes: u64) -> u64 {
        if quota_bytes == 0 {
            return self.total_bytes;
        }
        let needed = quota_bytes.saturating_mul(2).saturating_add(SPARE_BYTES);
        self.total_bytes.min(needed.saturating_mul(100 / FREE_PERCENT.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn warns(health: &Health, quota: u64, free: u64, total: u64) -> bool {
        let measure = |directory: &Path| {
            (directory == Path::new("wal")).then_some(Space { free_bytes: free * GIB, total_bytes: total * GIB })
        };
        look(health, &["gone".into(), "wal".into()], quota * GIB, measure);
        health.last_seen().has(Condition::DiskNearlyFull)
    }

    #[test]
    fn the_warning_begins_below_a_tenth_and_ends_a_little_above() {
        let health = Health::default();
        assert_eq!([20, 11, 9, 11, 13].map(|free| warns(&health, 8, free, 100)), [false, false, true, true, false]);
    }

    #[test]
    fn a_large_disk_is_fine_while_it_has_room_for_the_member() {
        let warns = |quota, free| warns(&Health::default(), quota, free, 1000);
        assert_eq!([warns(2, 7), warns(2, 5), warns(0, 99)], [false, true, true]);
    }

    #[test]
    fn a_real_directory_is_measured() {
        let space = Space::of(&std::env::temp_dir()).expect("a file system");
        assert!(0 < space.free_bytes && space.free_bytes <= space.total_bytes);
    }
}
