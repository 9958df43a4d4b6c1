//! The standard Prometheus process metrics, read from /proc on each scrape.
//!
//! They aren't recorded, because the recorder's counters are integers and CPU seconds are not.

use procfs::process::{LimitValue, Process, Stat};
use procfs::{ProcResult, boot_time_secs, page_size, ticks_per_second};

use super::family::Family;

/// Reads the metrics. Omits values that /proc doesn't provide.
pub(super) fn families() -> Vec<Family> {
    let stat = read(Process::stat);
    let memory = read(Process::statm);
    let bytes = |pages: u64| (pages * page_size()) as f64;
    let open_files = read(Process::fd_count).map(|count| count as f64);
    let limit = read(Process::limits).and_then(|limits| match limits.max_open_files.soft_limit {
        LimitValue::Value(files) => Some(files as f64),
        LimitValue::Unlimited => None,
    });
    let values = [
        ("process_cpu_seconds_total", "counter", stat.as_ref().map(cpu_seconds)),
        ("process_start_time_seconds", "gauge", stat.as_ref().and_then(start_seconds)),
        ("process_resident_memory_bytes", "gauge", memory.map(|memory| bytes(memory.resident))),
        ("process_virtual_memory_bytes", "gauge", memory.map(|memory| bytes(memory.size))),
        ("process_open_fds", "gauge", open_files),
        ("process_max_fds", "gauge", limit),
        ("os_fd_used", "gauge", open_files),
        ("os_fd_limit", "gauge", limit),
    ];
    values.into_iter().filter_map(|(name, kind, value)| Some(Family::constant(name, kind, value?))).collect()
}

/// Returns the resident memory of this process in bytes, or 0 if /proc doesn't provide it.
pub fn resident_bytes() -> u64 {
    read(Process::statm).map_or(0, |memory| memory.resident * page_size())
}

/// Returns the CPU time of this process in seconds, or 0 if /proc doesn't provide it.
pub fn used_cpu_seconds() -> f64 {
    read(Process::stat).as_ref().map_or(0.0, cpu_seconds)
}

fn read<T>(file: impl FnOnce(&Process) -> ProcResult<T>) -> Option<T> {
    file(&Process::myself().ok()?).ok()
}

fn cpu_seconds(stat: &Stat) -> f64 {
    seconds(stat.utime + stat.stime)
}

/// Returns the start time in Unix seconds: the boot time plus the process's offset from it.
fn start_seconds(stat: &Stat) -> Option<f64> {
    Some(boot_time_secs().ok()? as f64 + seconds(stat.starttime))
}

fn seconds(ticks: u64) -> f64 {
    ticks as f64 / ticks_per_second() as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_process_is_described() {
        let mut text = String::new();
        for family in families() {
            family.write(&mut text);
        }
        let value = |name: &str| -> f64 {
            let line = text.lines().find_map(|line| line.strip_prefix(name)).expect("the figure is there");
            line.trim().parse().expect("a number")
        };
        assert!(value("process_resident_memory_bytes ") > 1e5);
        assert!(value("process_start_time_seconds ") > 1.6e9);
        assert!(value("process_open_fds ") >= 3.0);
        assert!(value("process_max_fds ") > value("process_open_fds "));
        assert!(value("process_virtual_memory_bytes ") > value("process_resident_memory_bytes "));
        assert!(value("process_cpu_seconds_total ") <= used_cpu_seconds());
        assert!(resident_bytes() > 100_000);
    }
}
