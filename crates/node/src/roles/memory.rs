//! Decides when a member's fanout loads and drops values, so that the data set can exceed the available memory.

use std::cell::Cell;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tailwater_fanout::Fanout;
use tailwater_report::metrics::process::resident_bytes;
use tailwater_report::rounds::next_round;
use tokio::task::spawn_blocking;

use crate::host::threads::cpus;
use crate::host::trim::trim;

/// `PERIOD` is the minimum interval between checks. `PERIOD_BYTES` is roughly the most that range requests can load
/// into memory per core in that time.
const PERIOD: Duration = Duration::from_millis(100);
const PERIOD_BYTES: u64 = 100_000_000;
/// Number of periods between checks while memory use is far below the limit.
const PERIODS_MAX: u64 = 20;
/// Values are dropped until memory use is this far below the limit.
const MARGIN_BYTES: u64 = 32 << 20;
/// If too few values were found, the next search waits this many times as long as the last one took, and at least
/// `SEARCH_PAUSE_MIN`.
const SEARCH_PAUSE_FACTOR: u32 = 100;
const SEARCH_PAUSE_MIN: Duration = Duration::from_secs(2);
/// A container's limit may change while it runs, so a check reads it again once it is this old.
const LIMIT_AGE_MAX: Duration = Duration::from_secs(5);

/// Compares the process's memory use with `limit`, which defaults to three quarters of the available memory. Never
/// returns.
pub(crate) async fn watch(fanout: Fanout, limit: Option<u64>) {
    let mut soft_limit = SoftLimit::new(limit);
    let cores = cpus() as u64;
    let mut has_warned = false;
    let mut dropping = Dropping::default();
    loop {
        let (limit, resident) = (soft_limit.bytes(), resident_bytes());
        fanout.set_memory_short(resident > limit);
        if resident > limit && !std::mem::replace(&mut has_warned, true) {
            tracing::warn!(
                resident,
                limit,
                "memory use exceeds --soft-memory-bytes; some values will be read from disk"
            );
        }
        if resident > limit && dropping.paused_until.is_none_or(|until| until <= Instant::now()) {
            let fanout = fanout.clone();
            let bytes = usize::try_from(resident - limit + MARGIN_BYTES).unwrap_or(usize::MAX);
            dropping = spawn_blocking(move || dropping.drop_values(&fanout, bytes)).await.unwrap_or_default();
        }
        next_round(pause(limit.saturating_sub(resident), cores)).await;
    }
}

/// Drops the values of all keys in turn.
#[derive(Default)]
struct Dropping {
    after: Option<Bytes>,
    paused_until: Option<Instant>,
}

impl Dropping {
    fn drop_values(mut self, fanout: &Fanout, bytes: usize) -> Self {
        let began = Instant::now();
        let is_from_start = self.after.is_none();
        let dropped = fanout.drop_values(&mut self.after, bytes);
        // Otherwise the freed memory would still count as resident.
        trim();
        if dropped < bytes && is_from_start {
            self.paused_until = Some(began + SEARCH_PAUSE_MIN.max(began.elapsed() * SEARCH_PAUSE_FACTOR));
        }
        self
    }
}

/// Loads the values that clients are likely to need, once the fanout serves. Takes at most half of a core.
pub(crate) async fn warm_up(fanout: Fanout) {
    fanout.ready().await;
    let mut after = None;
    loop {
        let began = Instant::now();
        let fanout = fanout.clone();
        let Ok(Some(last)) = spawn_blocking(move || fanout.load_values(after.as_ref())).await else { return };
        after = Some(last);
        tokio::time::sleep(began.elapsed()).await;
    }
}

/// Returns a delay short enough that the process can't allocate `room` bytes during it.
fn pause(room: u64, cores: u64) -> Duration {
    PERIOD * (room / PERIOD_BYTES / cores).clamp(1, PERIODS_MAX) as u32
}

/// The value of `--soft-memory-bytes`, or its default, which follows the available memory. It is exported as a metric.
pub(super) struct SoftLimit {
    bytes: u64,
    /// When the available memory was last read. `None` if the flag is set.
    read_at: Option<Instant>,
}

impl SoftLimit {
    pub(super) fn new(flag: Option<u64>) -> Self {
        let bytes = flag.unwrap_or_else(|| default_bytes(|path| std::fs::read_to_string(path).ok()));
        export(bytes);
        Self { bytes, read_at: flag.is_none().then(Instant::now) }
    }

    pub(super) fn bytes(&mut self) -> u64 {
        self.update(Instant::now(), |path| std::fs::read_to_string(path));
        self.bytes
    }

    fn update(&mut self, now: Instant, read: impl Fn(&Path) -> io::Result<String>) {
        let Some(read_at) = self.read_at.as_mut().filter(|at| now - **at >= LIMIT_AGE_MAX) else { return };
        *read_at = now;
        // A process that is out of file descriptors must not conclude that it has no limit.
        let has_failed = Cell::new(false);
        let note = |error: &io::Error| {
            if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) {
                has_failed.set(true);
            }
        };
        let bytes = default_bytes(|path| read(path).inspect_err(note).ok());
        if bytes != self.bytes && !has_failed.get() {
            tracing::info!(before = self.bytes, limit = bytes, "--soft-memory-bytes follows a new memory limit");
            self.bytes = bytes;
            export(bytes);
        }
    }
}

fn export(limit: u64) {
    metrics::gauge!("tailwater_soft_memory_bytes").set(limit as f64);
}

fn default_bytes(read: impl Fn(&Path) -> Option<String>) -> u64 {
    available_bytes(read) / 4 * 3
}

/// Returns the machine's total memory, or the lowest limit among this process's cgroups. `read` returns a file's
/// contents.
fn available_bytes(read: impl Fn(&Path) -> Option<String>) -> u64 {
    let number = |text: &str| text.split_whitespace().next()?.parse::<u64>().ok();
    let machine = read(Path::new("/proc/meminfo")).and_then(|text| number(text.strip_prefix("MemTotal:")?));
    let mut available = machine.map_or(u64::MAX, |kib| kib.saturating_mul(1024));
    for line in read(Path::new("/proc/self/cgroup")).unwrap_or_default().lines() {
        let (root, group, files): (_, _, &[&str]) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", group] => ("/sys/fs/cgroup", group, &["memory.max", "memory.high"]),
            [_, "memory", group] => ("/sys/fs/cgroup/memory", group, &["memory.limit_in_bytes"]),
            _ => continue,
        };
        // A container may see its own cgroup as the root, so skip missing directories.
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            let limits = files.iter().filter_map(|file| number(&read(&Path::new(root).join(group).join(file))?));
            available = limits.fold(available, u64::min);
        }
    }
    available
}

#[cfg(test)]
mod tests {
    use super::*;

    fn available(files: &[(&str, &str)]) -> u64 {
        available_bytes(|path| files.iter().find(|file| Path::new(file.0) == path).map(|file| file.1.to_owned()))
    }

    #[test]
    fn checks_come_closer_as_the_memory_fills() {
        let millis = |room, cores| pause(room, cores).as_millis();
        assert_eq!([millis(1 << 40, 2), millis(1 << 30, 2), millis(1 << 30, 16), millis(0, 1)], [2000, 500, 100, 100]);
    }

    /// Updates `limit` in a cgroup whose `memory.max` reads as `max`.
    fn updated(limit: &mut SoftLimit, now: Instant, max: Result<&str, ErrorKind>) -> u64 {
        limit.update(now, |path| match path.to_str() {
            Some("/proc/self/cgroup") => Ok("0::/\n".into()),
            Some("/sys/fs/cgroup/memory.max") => Ok(max?.into()),
            _ => Err(ErrorKind::NotFound.into()),
        });
        limit.bytes
    }

    #[test]
    fn the_default_follows_a_limit_that_changes_and_the_flag_does_not() {
        let start = Instant::now();
        let mut limit = SoftLimit { bytes: 3000, read_at: Some(start) };
        let steps = [(4, Ok("400")), (5, Ok("400")), (9, Ok("800")), (10, Err(ErrorKind::Other)), (15, Ok("800"))];
        let seen = steps.map(|(second, max)| updated(&mut limit, start + Duration::from_secs(second), max));
        assert_eq!(seen, [3000, 300, 300, 300, 600]);
        assert_eq!(updated(&mut SoftLimit::new(Some(7)), start + Duration::from_hours(1), Ok("400")), 7);
    }

    #[test]
    fn the_lowest_limit_counts() {
        let machine = ("/proc/meminfo", "MemTotal:    8 kB\nMemFree: 1 kB\n");
        let group = ("/proc/self/cgroup", "0::/pod/main\n");
        let unlimited = ("/sys/fs/cgroup/pod/main/memory.max", "max\n");
        assert_eq!(available(&[]), u64::MAX);
        assert_eq!(available(&[machine, group, unlimited]), 8192);
        assert_eq!(available(&[machine, group, unlimited, ("/sys/fs/cgroup/pod/memory.max", "500\n")]), 500);
        let first_version = ("/proc/self/cgroup", "5:cpu:/a\n4:memory:/docker/a\n");
        assert_eq!(available(&[machine, first_version, ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "70")]), 70);
    }
}
