//! `tailwater archive`: shows what an archive holds, restores from it, and maintains it.

mod cells;
mod check;
pub(crate) mod flags;
mod history;
mod maintain;
mod owners;
mod prefix;
mod restore;
mod show;

use std::process::ExitCode;

use anyhow::{Context as _, anyhow, bail, ensure};
use bytes::Bytes;
use tailwater_archive::{ArchiveError, Target};
use tailwater_config::flags::StoreFlags;
use tailwater_config::log::LogConfig;
use tailwater_config::open_archive;
use tailwater_data_dir::keep_new_files_private;
use tailwater_model::{KeyRange, Revision};
use tailwater_report::telemetry;

use self::cells::Chosen;
use super::print::{escaped, remark, say, say_difference};
use crate::commands::archive::flags::{ArchiveCommand, ArchiveFlags};
use crate::commands::restore::flags::PutBackFlags;
use crate::commands::snapshot::flags::Bump;

/// Runs the command.
pub(crate) fn run(flags: &ArchiveFlags) -> ExitCode {
    telemetry::start_log(&LogConfig::warnings());
    keep_new_files_private();
    let is_restore = matches!(flags.command, ArchiveCommand::Restore(_));
    let writes = match &flags.command {
        ArchiveCommand::Prune(prune) => !prune.dry_run,
        command => matches!(command, ArchiveCommand::Base | ArchiveCommand::HandOver { .. }),
    };
    let work = async |chosen: &Chosen<'_>| dispatch(chosen, &flags.command).await;
    super::block_on(Box::pin(async {
        if writes {
            maintain::check_user(&flags.store.archive)?;
        }
        with_archive(&flags.store, flags.cell.as_deref(), is_restore, work).await
    }))
}

/// Runs `tailwater restore --archive`.
pub(super) async fn put_back(flags: &PutBackFlags) -> anyhow::Result<()> {
    let target = flags.revision.map(Revision).map(Target::Revision).or(flags.time.map(Target::Time));
    let point = (flags.incarnation, target.unwrap_or(Target::Latest));
    let work = async |chosen: &Chosen<'_>| prefix::run(chosen, point, &flags.keys, &flags.cluster).await;
    with_archive(&flags.store, None, true, work).await
}

/// Returns the highest revision recorded in the archive of any cell, for a restore with `bump`.
pub(super) async fn highest_revision(store: &StoreFlags, bump: Bump) -> anyhow::Result<Revision> {
    let work = async |chosen: &Chosen<'_>| {
        chosen.require_known_end(bump).await?;
        Ok(chosen.highest_revision().await?)
    };
    with_archive(store, None, false, work).await
}

/// Opens the archive and runs `work`, showing its progress.
async fn with_archive<T>(
    store: &StoreFlags,
    cell: Option<&str>,
    is_restore: bool,
    work: impl AsyncFnOnce(&Chosen<'_>) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let url = &store.archive;
    ensure!(!url.is_empty(), "specify the archive with --archive or TAILWATER_ARCHIVE");
    let archive = open_archive(store, false).map_err(anyhow::Error::msg)?.patient();
    if archive.is_empty().await.with_context(|| format!("no access to {url}"))? {
        let other =
            archive.other_names().await?.first().map(|name| format!("; it holds other objects, such as {name:?}"));
        bail!("no cluster has written to {url}{}", other.unwrap_or_default());
    }
    let chosen = Chosen::new(store, cell, is_restore, archive).await.with_context(|| format!("cannot read {url}"))?;
    let work = Box::pin(work(&chosen));
    let done = chosen.first.showing_progress(work, |progress| remark(&progress.to_string())).await;
    done.map_err(|error| match error.downcast_ref() {
        Some(ArchiveError::TooNew(_) | ArchiveError::TooOld(_)) => {
            anyhow!(
                "{error}; run `tailwater archive list` to see what each incarnation covers, and select one with \
                 --incarnation"
            )
        }
        _ => error,
    })
}

async fn dispatch(chosen: &Chosen<'_>, command: &ArchiveCommand) -> anyhow::Result<()> {
    match command {
        ArchiveCommand::List { write_out } if write_out == "json" => show::list_as_json(chosen).await,
        ArchiveCommand::List { .. } => show::list(chosen).await,
        ArchiveCommand::Check => check::run(chosen).await,
        ArchiveCommand::History(flags) => history::run(chosen, flags).await,
        ArchiveCommand::Diff(flags) => show::diff(chosen, flags).await,
        ArchiveCommand::Restore(flags) => restore::run(chosen, flags).await,
        ArchiveCommand::Base => chosen.each(maintain::base).await,
        ArchiveCommand::Prune(flags) => maintain::prune(chosen, flags).await,
        ArchiveCommand::HandOver { history } => maintain::hand_over(&chosen.first, *history).await,
    }
}

fn with_prefix(prefix: &str) -> KeyRange {
    let range = tailwater_client::KeyRange::prefix(Bytes::copy_from_slice(prefix.as_bytes()));
    KeyRange::from_etcd(range.start().clone(), range.end().clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_prefix_has_all_keys() {
        assert!(with_prefix("").contains(b"\xff") && with_prefix("/a").contains(b"/ab"));
        assert!(!with_prefix("/a").contains(b"/b"));
    }
}
