//! Checks at startup that the server can create enough threads. The storage engine and the runtimes would abort the
//! process if they couldn't create one.

use std::thread::{Builder, available_parallelism, scope};

use anyhow::ensure;
use parking_lot::RwLock;
use tailwater_config::Config;
use tailwater_config::roles::Roles;

/// Stack size of the trial threads, which do nothing but wait.
const STACK_BYTES: usize = 64 << 10;
/// The limit to ask for. Lists, snapshots and lookups start more threads while they last.
const LIMIT_ADVISED: usize = 1024;
/// An estimate: a leader's links take about three times the CPU of its one apply thread.
const LINK_WORKERS_MAX: usize = 4;

/// The number of CPUs that this process can use. A limit such as 1.9 is rounded up, so that all of it can be used.
pub(crate) fn cpus() -> usize {
    // The standard library rounds down, but only it sees the limits of enclosing cgroups.
    num_cpus::get().min(available_parallelism().map_or(1, usize::from) + 1)
}

/// The number of threads that carry a member's or relay's links under heavy traffic.
pub(crate) fn link_workers() -> usize {
    cpus().min(LINK_WORKERS_MAX)
}

/// Tries to start as many threads as this server needs.
///
/// # Errors
/// Fails if the thread limit is too low.
pub(crate) fn prepare(config: &Config) -> anyhow::Result<()> {
    // The number of threads that each role needs to start, in addition to one client thread per CPU.
    let own = match config.roles {
        Roles::All => 23 + link_workers(),
        Roles::Consensus => 13 + link_workers(),
        Roles::Fanout if config.is_relay() => 12 + link_workers(),
        Roles::Fanout => 12,
        Roles::Gateway => 1,
    };
    let needed = own + cpus();
    let started = start(needed);
    ensure!(
        started == needed,
        "this process may start only {started} threads, and an idle server needs {needed}; raise the limit to \
         {LIMIT_ADVISED} or more (systemd: TasksMax, containers: --pids-limit, shells: ulimit -u)"
    );
    Ok(())
}

/// Starts up to `count` concurrent threads, waits for them to exit, and returns how many started.
fn start(count: usize) -> usize {
    let gate = RwLock::new(());
    scope(|scope| {
        let closed = gate.write();
        let start_one = || Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, || drop(gate.read()));
        let started = (0..count).map_while(|_| start_one().ok()).count();
        drop(closed);
        started
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn threads_that_can_be_started_are_counted() {
        assert_eq!(super::start(5), 5);
    }
}
