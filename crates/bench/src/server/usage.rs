//! Reads the resource usage of processes.

use std::time::Duration;

use anyhow::Context;
use tokio::process::Child;

/// The servers count as idle if they use at most this much CPU time per second.
const QUIET_CPU_SECONDS: f64 = 0.1;
/// How long to wait for the servers to become idle. The first compaction of 25 GiB takes about half an hour.
const SETTLED_SECONDS_MAX: u32 = 3600;

/// Resources that a process has used since it started.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Usage {
    /// User and system time.
    pub(crate) cpu_seconds: f64,
    /// Peak resident memory, in bytes.
    pub(crate) memory_bytes_max: u64,
    /// The increase in peak resident memory. Only set by `since`.
    pub(crate) memory_bytes_added: u64,
    /// Bytes that reached the block layer.
    pub(crate) written_bytes: u64,
}

impl Usage {
    /// Returns the usage since `before`. The peak memory remains an absolute value.
    pub(crate) fn since(&self, before: &Self) -> Self {
        Self {
            cpu_seconds: self.cpu_seconds - before.cpu_seconds,
            memory_bytes_max: self.memory_bytes_max,
            memory_bytes_added: self.memory_bytes_max.saturating_sub(before.memory_bytes_max),
            written_bytes: self.written_bytes - before.written_bytes,
        }
    }
}

/// Waits until the processes are idle.
pub(crate) async fn settle(processes: &[u32]) -> anyhow::Result<()> {
    for _ in 0..SETTLED_SECONDS_MAX {
        let before = usage_of_all(processes)?.cpu_seconds;
        tokio::time::sleep(Duration::from_secs(1)).await;
        if usage_of_all(processes)?.cpu_seconds - before <= QUIET_CPU_SECONDS {
            break;
        }
    }
    Ok(())
}

/// Returns the total usage of the processes, which must still be running.
pub(crate) fn usage_of_all(processes: &[u32]) -> anyhow::Result<Usage> {
    let mut sum = Usage { cpu_seconds: 0.0, memory_bytes_max: 0, memory_bytes_added: 0, written_bytes: 0 };
    for id in processes {
        let one = usage_of_process(*id)?;
        sum.cpu_seconds += one.cpu_seconds;
        sum.memory_bytes_max += one.memory_bytes_max;
        sum.memory_bytes_added += one.memory_bytes_added;
        sum.written_bytes += one.written_bytes;
    }
    Ok(sum)
}

pub(crate) fn usage_of(child: &Child) -> anyhow::Result<Usage> {
    usage_of_process(child.id().context("the server has exited")?)
}

/// Returns the CPU time of the processes that this one has started and waited for.
#[cfg(feature = "suite")]
pub(crate) fn exited_children_cpu_seconds() -> anyhow::Result<f64> {
    use nix::sys::resource::{UsageWho, getrusage};
    use nix::sys::time::TimeValLike as _;

    let usage = getrusage(UsageWho::RUSAGE_CHILDREN)?;
    Ok((usage.user_time() + usage.system_time()).num_microseconds() as f64 / 1e6)
}

/// Returns the total CPU time of the processes to the nanosecond. It includes threads that have exited.
#[cfg(feature = "suite")]
pub(crate) fn exact_cpu_seconds(processes: &[u32]) -> anyhow::Result<f64> {
    let mut sum = Duration::ZERO;
    for id in processes {
        let clock = nix::time::clock_getcpuclockid(nix::unistd::Pid::from_raw(id.cast_signed()))?;
        sum += Duration::from(clock.now()?);
    }
    Ok(sum.as_secs_f64())
}

/// Adds up the user time and the system time, which are fields 14 and 15 in proc(5).
fn cpu_seconds(id: u32) -> anyhow::Result<f64> {
    let stat = std::fs::read_to_string(format!("/proc/{id}/stat"))?;
    // Count from the end of the command name, which is field 2 and may contain spaces.
    let fields: Vec<&str> = stat.rsplit(')').next().unwrap_or_default().split_whitespace().collect();
    let ticks = fields[11].parse::<f64>()? + fields[12].parse::<f64>()?;
    // USER_HZ is 100 on all of Rust's standard Linux targets.
    Ok(ticks / 100.0)
}

fn usage_of_process(id: u32) -> anyhow::Result<Usage> {
    Ok(Usage {
        cpu_seconds: cpu_seconds(id)?,
        memory_bytes_max: field(&format!("/proc/{id}/status"), "VmHWM:")? * 1024,
        memory_bytes_added: 0,
        written_bytes: field(&format!("/proc/{id}/io"), "write_bytes:")?,
    })
}

/// Reads the number that follows `name` in a /proc file.
pub(crate) fn field(path: &str, name: &str) -> anyhow::Result<u64> {
    let text = std::fs::read_to_string(path)?;
    let line = text.lines().find(|line| line.starts_with(name)).with_context(|| format!("{path} has no {name}"))?;
    Ok(line[name.len()..].split_whitespace().next().context("a value")?.parse()?)
}
