//! The standard Prometheus process metrics, read from /proc on each scrape.
//!
//! They are rendered directly as text, because the recorder's counters are integers and CPU seconds are not.

use std::fmt::Write as _;
use std::fs;

/// Clock ticks per second in /proc. This is `USER_HZ`, which is 100 on all current Linux architectures.
const TICKS_PER_SECOND: f64 = 100.0;

/// Renders the metrics in Prometheus's text format. Omits values that /proc doesn't provide.
pub fn render() -> String {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let stat = read("/proc/self/stat");
    let status = read("/proc/self/status");
    let limits = read("/proc/self/limits");
    let open_files = fs::read_dir("/proc/self/fd").ok().map(|entries| count(entries.count()));
    let limit = file_limit(&limits);
    let mut out = String::new();
    for (name, kind, value) in [
        ("process_cpu_seconds_total", "counter", cpu_seconds(&stat)),
        ("process_start_time_seconds", "gauge", start_seconds(&stat, &read("/proc/stat"))),
        ("process_resident_memory_bytes", "gauge", status_bytes(&status, "VmRSS:")),
        ("process_virtual_memory_bytes", "gauge", status_bytes(&status, "VmSize:")),
        ("process_open_fds", "gauge", open_files),
        ("process_max_fds", "gauge", limit),
        ("os_fd_used", "gauge", open_files),
        ("os_fd_limit", "gauge", limit),
    ] {
        if let Some(value) = value {
            let help = crate::metrics::help::of(name).map(|text| format!("# HELP {name} {text}\n")).unwrap_or_default();
            writeln!(out, "{help}# TYPE {name} {kind}\n{name} {value}").expect("writing to a string cannot fail");
        }
    }
    out
}

/// Returns the resident memory of this process in bytes, or 0 if /proc doesn't provide it.
pub fn resident_bytes() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
    kib.unwrap_or(0) * 1024
}

/// Returns the CPU time of this process in seconds, or 0 if /proc doesn't provide it.
pub fn used_cpu_seconds() -> f64 {
    cpu_seconds(&fs::read_to_string("/proc/self/stat").unwrap_or_default()).unwrap_or(0.0)
}

#[expect(clippy::cast_precision_loss, reason = "a process has fewer than 2^53 files")]
fn count(files: usize) -> f64 {
    files as f64
}

/// Returns field `number` of a process's `stat` file, counting from 1 as in proc(5). Field 2, the program name, may
/// contain spaces.
fn stat_field(stat: &str, number: usize) -> Option<f64> {
    let (_, after_name) = stat.rsplit_once(") ")?;
    after_name.split(' ').nth(number.checked_sub(3)?)?.trim().parse().ok()
}

fn cpu_seconds(stat: &str) -> Option<f64> {
    Some((stat_field(stat, 14)? + stat_field(stat, 15)?) / TICKS_PER_SECOND)
}

/// Returns the start time in Unix seconds: the boot time plus the process's offset from it.
fn start_seconds(stat: &str, machine: &str) -> Option<f64> {
    let boot: f64 = machine.lines().find_map(|line| line.strip_prefix("btime "))?.trim().parse().ok()?;
    Some(boot + stat_field(stat, 22)? / TICKS_PER_SECOND)
}

/// Reads a value in KiB from a process's `status` and converts it to bytes.
fn status_bytes(status: &str, label: &str) -> Option<f64> {
    let line = status.lines().find_map(|line| line.strip_prefix(label))?;
    let kib: f64 = line.split_whitespace().next()?.parse().ok()?;
    Some(kib * 1024.0)
}

/// Returns the soft limit on open files, or `None` if it is unlimited.
fn file_limit(limits: &str) -> Option<f64> {
    let line = limits.lines().find_map(|line| line.strip_prefix("Max open files"))?;
    line.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_proc_files() {
        let stat = "7 (a b) c) S 1 7 7 0 -1 4194304 1 2 3 4 150 50 0 0 20 0 9 0 1200 4096 10";
        assert_eq!(cpu_seconds(stat), Some(2.0));
        assert_eq!(start_seconds(stat, "cpu 1 2\nbtime 1000\n"), Some(1012.0));
        assert_eq!(status_bytes("VmSize:\t 8 kB\nVmRSS:\t    12 kB\n", "VmRSS:"), Some(12288.0));
        assert_eq!(
            file_limit("Max open files            1024                 4096                 files\n"),
            Some(1024.0)
        );
        assert_eq!(file_limit("Max open files            unlimited            unlimited            files\n"), None);
        assert_eq!(cpu_seconds(""), None);
    }

    #[test]
    fn this_process_is_described() {
        let text = render();
        let value = |name: &str| -> f64 {
            let line = text.lines().find_map(|line| line.strip_prefix(name)).expect("the figure is there");
            line.trim().parse().expect("a number")
        };
        assert!(value("process_resident_memory_bytes ") > 1e5);
        assert!(value("process_start_time_seconds ") > 1.6e9);
        assert!(value("process_open_fds ") >= 3.0);
    }
}
