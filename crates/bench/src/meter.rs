//! Measures the servers' resource usage under load, and breaks down the leader's CPU time by stage of the write path.
//!
//! Each stage has its own threads, so the thread names in /proc are enough to tell the stages apart. A stage's time
//! includes its system calls.

use std::collections::BTreeMap;
use std::fs;

use anyhow::Context;
use parking_lot::Mutex;

use crate::server::{Usage, settle, usage_of_all};

/// A stage of Tailwater's write path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    Rpc,
    Replica,
    Log,
    Apply,
    Tail,
    /// Flushes and compactions. Writes to the memtable are counted in the stage that makes them.
    RocksDb,
    /// All remaining threads, including any that exited during the run.
    Other,
}

impl Stage {
    pub(crate) const ALL: [Self; 7] =
        [Self::Rpc, Self::Replica, Self::Log, Self::Apply, Self::Tail, Self::RocksDb, Self::Other];
    pub(crate) const SINGLE_THREADED: [Self; 4] = [Self::Replica, Self::Log, Self::Apply, Self::Tail];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Rpc => "RPC",
            Self::Replica => "replica",
            Self::Log => "log",
            Self::Apply => "apply",
            Self::Tail => "tail",
            Self::RocksDb => "RocksDB",
            Self::Other => "other",
        }
    }

    fn of_thread(name: &str) -> Self {
        match name {
            "clients" => Self::Rpc,
            "replica" => Self::Replica,
            "log" => Self::Log,
            "apply" => Self::Apply,
            "fanout-tail" => Self::Tail,
            _ if name.starts_with("rocksdb") => Self::RocksDb,
            _ => Self::Other,
        }
    }
}

/// CPU seconds by stage. Stages without threads are omitted.
pub(crate) type Stages = BTreeMap<Stage, f64>;

/// Measures the resource usage of running servers from a given starting point.
#[derive(Debug)]
pub(crate) struct Meter {
    /// The process IDs of all members, leader first.
    processes: Vec<u32>,
    start: Mutex<Reading>,
    /// Set if the workload has stopped the meter.
    end: Mutex<Option<Reading>>,
}

#[derive(Clone, Debug)]
struct Reading {
    all: Usage,
    /// The usage of each process, leader first.
    each: Vec<Usage>,
    /// The threads of each process, leader first.
    threads: Vec<Threads>,
}

/// The name and CPU seconds of each thread, by thread ID.
type Threads = BTreeMap<u32, (String, f64)>;

impl Meter {
    /// Starts measuring now. The first process is the leader.
    pub(crate) fn start(processes: Vec<u32>) -> anyhow::Result<Self> {
        Ok(Self { start: Mutex::new(Reading::take(&processes)?), end: Mutex::new(None), processes })
    }

    /// Waits until the servers are idle and resets the meter, so that a workload's setup isn't counted.
    pub(crate) async fn restart(&self) -> anyhow::Result<()> {
        settle(&self.processes).await?;
        *self.start.lock() = Reading::take(&self.processes)?;
        Ok(())
    }

    /// Stops measuring, so that a workload's cleanup isn't counted.
    pub(crate) fn stop(&self) -> anyhow::Result<()> {
        *self.end.lock() = Some(Reading::take(&self.processes)?);
        Ok(())
    }

    fn last_reading(&self) -> anyhow::Result<Reading> {
        self.end.lock().clone().map_or_else(|| Reading::take(&self.processes), Ok)
    }

    /// Returns the CPU seconds that each process has used since the meter started.
    pub(crate) fn read_each(&self) -> anyhow::Result<Vec<f64>> {
        let now = self.last_reading()?;
        let start = self.start.lock();
        Ok(now.each.iter().zip(&start.each).map(|(now, start)| now.since(start).cpu_seconds).collect())
    }

    /// Returns the CPU seconds of each process by thread name. Threads that have exited are left out.
    #[cfg(feature = "suite")]
    pub(crate) fn read_each_by_name(&self) -> anyhow::Result<Vec<BTreeMap<String, f64>>> {
        let now = self.last_reading()?;
        Ok(self.start.lock().threads.iter().zip(&now.threads).map(|(start, now)| by_name(start, now)).collect())
    }

    /// Returns the usage of all members, and the leader's CPU time by stage, since the start.
    pub(crate) fn read(&self) -> anyhow::Result<(Usage, Stages)> {
        let now = self.last_reading()?;
        let start = self.start.lock();
        let total = now.each[0].since(&start.each[0]).cpu_seconds;
        Ok((now.all.since(&start.all), split(total, &start.threads[0], &now.threads[0])))
    }

    /// Returns the leader's CPU time by stage, excluding threads that have exited. Their CPU time is only available at
    /// 10 ms resolution, which is too coarse for a short run.
    pub(crate) fn read_threads(&self) -> anyhow::Result<Stages> {
        Ok(split(0.0, &self.start.lock().threads[0], &self.last_reading()?.threads[0]))
    }
}

impl Reading {
    fn take(processes: &[u32]) -> anyhow::Result<Self> {
        anyhow::ensure!(!processes.is_empty(), "there is no server to measure");
        let threads = processes.iter().copied().map(threads_of).collect::<anyhow::Result<_>>()?;
        let each = processes.iter().map(|id| usage_of_all(&[*id])).collect::<anyhow::Result<_>>()?;
        Ok(Self { all: usage_of_all(processes)?, each, threads })
    }
}

fn threads_of(process: u32) -> anyhow::Result<Threads> {
    let mut threads = Threads::new();
    for task in fs::read_dir(format!("/proc/{process}/task"))? {
        let task = task?;
        let read = |name| fs::read_to_string(task.path().join(name));
        // A thread may exit after being listed.
        let (Ok(comm), Ok(schedstat)) = (read("comm"), read("schedstat")) else { continue };
        threads.insert(task.file_name().to_string_lossy().parse()?, parse_thread(&comm, &schedstat)?);
    }
    Ok(threads)
}

/// Parses a thread's `comm` and `schedstat` files. The first number in `schedstat` is its CPU time in nanoseconds.
fn parse_thread(comm: &str, schedstat: &str) -> anyhow::Result<(String, f64)> {
    let nanoseconds: f64 = schedstat
        .split_whitespace()
        .next()
        .context("can't read a server thread's CPU time: its schedstat file in /proc is empty")?
        .parse()?;
    Ok((comm.trim_end().to_owned(), nanoseconds / 1e9))
}

/// Returns the CPU seconds that the threads of each name used between two readings.
fn by_name(start: &Threads, end: &Threads) -> BTreeMap<String, f64> {
    let mut used = BTreeMap::new();
    for (id, (name, seconds)) in end {
        *used.entry(name.clone()).or_default() += seconds - start.get(id).map_or(0.0, |(_, seconds)| *seconds);
    }
    used
}

/// Returns a per-stage breakdown of the CPU time that a process used between two readings.
fn split(total_seconds: f64, start: &Threads, end: &Threads) -> Stages {
    let mut stages = Stages::new();
    for (name, seconds) in by_name(start, end) {
        *stages.entry(Stage::of_thread(&name)).or_default() += seconds;
    }
    // The total is counted in 10 ms ticks, so it can be slightly less than the sum over all threads.
    let ended = (total_seconds - stages.values().sum::<f64>()).max(0.0);
    *stages.entry(Stage::Other).or_default() += ended;
    stages
}

#[cfg(test)]
mod tests {
    use super::*;

    fn threads(listed: &[(u32, &str, u64)]) -> Threads {
        let parse = |name, seconds| parse_thread(&format!("{name}\n"), &format!("{seconds}000000000 77 5\n"));
        listed.iter().map(|(id, name, seconds)| (*id, parse(name, seconds).expect("the files are valid"))).collect()
    }

    #[test]
    fn stages_add_up_although_threads_start_and_end() {
        let start = threads(&[(1, "clients", 1), (2, "clients", 50), (3, "log", 2), (4, "log-rotation", 0)]);
        let end = threads(&[
            (1, "clients", 4),
            (3, "log", 4),
            (4, "log-rotation", 1),
            (5, "clients", 1),
            (6, "rocksdb:low", 5),
        ]);
        let expected = [(Stage::Rpc, 4.0), (Stage::Log, 2.0), (Stage::RocksDb, 5.0), (Stage::Other, 3.0)];
        assert_eq!(split(14.0, &start, &end), Stages::from(expected));
        assert!(parse_thread("log\n", "").is_err());
    }
}
