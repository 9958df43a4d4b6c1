//! `tailwater top`, `du` and `quota`.

mod du;
mod names;
mod quota;
mod top;

use std::io::Write as _;
use std::process::ExitCode;

use clap::{Args, Subcommand};
use serde_json::Value;

pub(super) use self::quota::QUOTAS;
use super::connection::{self, Purpose};
use super::endpoints::Endpoints;
use crate::commands::connection::flags::ClusterFlags;

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum TenantsCommand {
    /// Show the busiest clients, prefixes and keys of the whole cluster.
    Top(Box<top::Flags>),
    /// Show which prefixes hold the bytes, in a cluster or a snapshot file.
    Du(Box<du::Flags>),
    /// Limit what a prefix may store, or a user may hold.
    #[command(subcommand)]
    Quota(Box<quota::Command>),
}

/// The flags common to all three commands.
#[derive(Clone, Debug, Args)]
pub(crate) struct Common {
    /// "table" or "json"
    #[arg(short = 'w', long, default_value = "table", value_parser = ["table", "json"])]
    write_out: String,
    #[command(flatten)]
    cluster: ClusterFlags,
}

pub(crate) fn run(command: &TenantsCommand) -> ExitCode {
    let running = async {
        match command {
            TenantsCommand::Top(flags) => top::run(flags).await,
            TenantsCommand::Du(flags) => du::run(flags).await,
            TenantsCommand::Quota(command) => quota::run(command).await,
        }
    };
    super::block_on(running)
}

impl Common {
    async fn connect(&self, purpose: Purpose) -> anyhow::Result<Endpoints> {
        let remedy = "use a client URL, and upgrade that node and the members";
        Ok(Endpoints::new(&connection::open(&self.cluster, purpose).await?, remedy).impatient())
    }

    fn print(&self, json: &Value, text: String) -> anyhow::Result<()> {
        let text = if self.write_out == "json" { tailwater_report::status::json(json) + "\n" } else { text };
        match std::io::stdout().write_all(text.as_bytes()) {
            Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => Err(error.into()),
            _ => Ok(()),
        }
    }
}

fn table(titles: &[&str], rows: impl Iterator<Item = Vec<String>>) -> String {
    let rows: Vec<_> = [titles.iter().map(ToString::to_string).collect()].into_iter().chain(rows).collect();
    tailwater_text::table::columns(&rows).join("\n") + "\n"
}
