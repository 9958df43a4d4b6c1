//! All subcommands except the etcdctl ones.

pub(crate) mod archive;
pub(crate) mod bench;
mod bump;
pub(crate) mod bundle;
pub(crate) mod cells;
pub(crate) mod chart_scale;
pub(crate) mod completion;
pub(crate) mod connection;
pub(crate) mod dev;
mod endpoints;
pub(crate) mod history;
mod keys;
pub(crate) mod moving;
mod prefix;
pub(crate) mod print;
pub(crate) mod proxy;
mod question;
pub(crate) mod restore;
pub(crate) mod serve;
pub(crate) mod snapshot;
pub(crate) mod status;
pub(crate) mod tenants;

use std::process::ExitCode;

/// Runs a command to completion, and prints its error if it fails.
fn block_on(command: impl Future<Output = anyhow::Result<()>>) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    match runtime.map_err(anyhow::Error::from).and_then(|runtime| runtime.block_on(command)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => print::refuse(&format!("{error:#}")),
    }
}
