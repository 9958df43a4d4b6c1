//! Raises and checks the limit on open files. Sockets also count toward this limit.

use anyhow::ensure;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Minimum limit for a server: about 40 files for the process itself, 96 for storage, 40 for other nodes and probes,
/// and some for clients.
const LIMIT_MIN: u64 = 192;

/// Raises this process's soft limit to its hard limit, as every Go program does. Service managers keep the soft limit
/// at 1,024 for old programs that use `select`.
///
/// Returns the limit now in effect.
pub fn raise_limit() -> u64 {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current != maximum
        && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })
    {
        tracing::warn!(%error, current, maximum, "can't raise the open file limit");
    }
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Raises the limit for a server.
///
/// # Errors
/// Fails if the limit is still too low to run a server.
pub fn prepare() -> anyhow::Result<()> {
    let limit = raise_limit();
    ensure!(
        limit >= LIMIT_MIN,
        "this process may open only {limit} files, and a server needs at least {LIMIT_MIN}; raise the limit (systemd: \
         LimitNOFILE, containers: --ulimit nofile, shells: ulimit -n)"
    );
    tracing::info!(limit, "limit of open files");
    Ok(())
}
