//! `tailwater history`: shows the versions of a key, or the deletes under a prefix, since the last compaction.

mod deletes;
mod kubernetes;
pub(super) mod replay;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{anyhow, bail, ensure};
use bytes::Bytes;
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use tailwater_api::mvccpb::KeyValue;
use tailwater_client::{Error, api};
use tailwater_text::size;

use self::replay::replay;
use super::connection::{self, Purpose};
use super::print::{escaped, remark, say};
use crate::commands::connection::flags::ClusterFlags;

const CALL_TIMEOUT: Duration = Duration::from_secs(5);
pub(super) const AFTER_A_MOVE: &str = "If some of these keys came from another cell or cluster, the others may have more history; \
    choose them by their own prefixes";
const BACKUPS: &str = "use a snapshot, or `tailwater archive history` and `tailwater archive diff`";

/// Flags of `tailwater history`.
#[derive(Clone, Debug, Args)]
pub(crate) struct KeyHistoryFlags {
    /// The key
    #[arg(value_name = "KEY", required_unless_present = "prefix", value_parser = NonEmptyStringValueParser::new())]
    name: Option<String>,
    /// List the deleted keys that begin with this text, or with KEY, and the revision before the first of them went
    #[arg(long, num_args = 0..=1, conflicts_with = "values", value_parser = NonEmptyStringValueParser::new())]
    prefix: Option<Vec<String>>,
    /// Also print the values
    #[arg(long)]
    values: bool,
    #[command(flatten)]
    cluster: ClusterFlags,
}

/// Prints versions, oldest first.
#[derive(Default)]
struct Printer {
    shows_values: bool,
    /// The revision of the last version that was printed.
    last: i64,
    /// Whether the key exists in the last printed version, and isn't terminating.
    is_alive: bool,
    /// The last revision before the key was most recently deleted or marked as terminating.
    before_deletion: Option<i64>,
}

impl Printer {
    /// Prints one version. A delete has version 0.
    fn print(&mut self, version: &KeyValue) -> anyhow::Result<()> {
        let revision = version.mod_revision;
        if revision <= self.last {
            return Ok(());
        }
        let is_terminating = kubernetes::is_terminating(&version.value);
        let is_alive = version.version > 0 && !is_terminating;
        if self.is_alive && !is_alive {
            self.before_deletion = Some(revision - 1);
        }
        self.last = revision;
        self.is_alive = is_alive;
        if version.version == 0 {
            return say(&format!("{revision:>12}  delete"));
        }
        let value = if self.shows_values { escaped(&version.value) } else { size::decimal(version.value.len() as u64) };
        say(&format!("{revision:>12}  put{}  {value}", if is_terminating { " (terminating)" } else { "" }))
    }
}

/// Runs the command.
pub(crate) fn run(flags: &KeyHistoryFlags) -> ExitCode {
    super::block_on(Box::pin(history(flags)))
}

async fn history(flags: &KeyHistoryFlags) -> anyhow::Result<()> {
    let [name] = Vec::from_iter(flags.name.iter().chain(flags.prefix.iter().flatten()))[..] else {
        bail!("specify one key, or one prefix");
    };
    let connection = connection::open(&flags.cluster, Purpose::Read).await?;
    connection::check_one_cluster(&connection).await?;
    let client = connection.builder(CALL_TIMEOUT).build()?;
    let key = Bytes::from(name.clone());
    let failed = |error: Error| anyhow!("{}: {}", connection.urls().join(","), connection::reason(&error));
    let read = |revision| client.range(api::RangeRequest { key: key.clone(), revision, ..Default::default() });
    let newest = read(0).await.map_err(failed)?.header.unwrap_or_default().revision;
    if flags.prefix.is_some() {
        super::prefix::warn([name]);
        return deletes::show(&client, key, newest).await;
    }
    let mut printer = Printer { shows_values: flags.values, ..Printer::default() };
    let mut oldest = 1;
    let watch = api::WatchCreateRequest { key: key.clone(), ..Default::default() };
    while let Some(compacted) = replay(&client, &watch, oldest..=newest, |version, _| printer.print(version)).await? {
        oldest = compacted;
        for version in &read(compacted).await.map_err(failed)?.kvs {
            printer.print(version)?;
        }
    }
    let key = escaped(&key);
    ensure!(
        printer.last > 0,
        "the cluster's history has no version of {key} (the key must match exactly); for versions from before the \
         last compaction, use `tailwater archive history`"
    );
    if oldest > 1 {
        remark(&format!("The history before revision {oldest} is compacted."));
    }
    let Some(before) = printer.before_deletion.filter(|before| *before >= oldest) else {
        ensure!(printer.is_alive, "{key} was deleted, and the revisions before that are compacted; {BACKUPS}");
        return Ok(());
    };
    say(&format!("Revision {before} is the last before it was deleted."))?;
    remark("Other keys may have been deleted earlier; --prefix lists them.");
    Ok(())
}
