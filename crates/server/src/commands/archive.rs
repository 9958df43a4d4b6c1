//! `tailwater archive`: shows what an archive holds, restores from it, and maintains it.

mod cells;
mod check;
mod maintain;
mod prefix;
mod restore;
mod show;

use std::io::{ErrorKind, Write as _};
use std::process::ExitCode;

use anyhow::{Context as _, anyhow, bail, ensure};
use bytes::Bytes;
use tailwater_archive::{ArchiveError, Difference};
use tailwater_model::KeyRange;

use self::cells::Chosen;
use crate::config::open_archive;
use crate::data_dir::keep_new_files_private;
use crate::flags::{ArchiveCommand, ArchiveFlags, refuse};
use crate::telemetry::{self, LogConfig};

/// Runs the command.
pub(crate) fn run(flags: &ArchiveFlags) -> ExitCode {
    telemetry::start_log(&LogConfig::warnings());
    keep_new_files_private();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    match runtime.map_err(anyhow::Error::from).and_then(|runtime| runtime.block_on(Box::pin(command(flags)))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => refuse(&format!("{error:#}")),
    }
}

async fn command(flags: &ArchiveFlags) -> anyhow::Result<()> {
    let url = &flags.store.archive;
    ensure!(!url.is_empty(), "name the archive with --archive or TAILWATER_ARCHIVE");
    let archive = open_archive(&flags.store, false).map_err(anyhow::Error::msg)?.patient();
    if archive.is_empty().await.with_context(|| format!("no access to {url}"))? {
        let other =
            archive.other_names().await?.first().map(|name| format!("; it holds other things, such as {name:?}"));
        bail!("no cluster has written to {url}{}", other.unwrap_or_default());
    }
    let chosen = Chosen::new(flags, archive).await.with_context(|| format!("cannot read {url}"))?;
    let work = Box::pin(dispatch(&chosen, &flags.command));
    let done = chosen.first.showing_progress(work, |progress| remark(&progress.to_string())).await;
    done.map_err(|error| match error.downcast_ref() {
        Some(ArchiveError::TooNew(_) | ArchiveError::TooOld(_)) => {
            anyhow!("{error}; `tailwater archive list` shows what each incarnation has, and --incarnation chooses one")
        }
        _ => error,
    })
}

async fn dispatch(chosen: &Chosen<'_>, command: &ArchiveCommand) -> anyhow::Result<()> {
    match command {
        ArchiveCommand::List { write_out } if write_out == "json" => show::list_as_json(chosen).await,
        ArchiveCommand::List { .. } => show::list(chosen).await,
        ArchiveCommand::Check => check::run(chosen).await,
        ArchiveCommand::History(flags) => {
            let (_, archive) = chosen.holding(&KeyRange::Key(flags.key.clone().into())).remove(0);
            show::history(&archive?, flags).await
        }
        ArchiveCommand::Diff(flags) => show::diff(chosen, flags).await,
        ArchiveCommand::Restore(flags) => restore::run(chosen, flags).await,
        ArchiveCommand::Base => chosen.each(maintain::base).await,
        ArchiveCommand::Prune(flags) => chosen.each(async |archive| maintain::prune(archive, flags).await).await,
        ArchiveCommand::HandOver { history } => maintain::hand_over(&chosen.first, *history).await,
    }
}

/// Prints a line for people, outside the output that scripts read.
fn remark(line: &str) {
    writeln!(std::io::stderr(), "{line}").ok();
}

/// Prints a line. A reader that has left, such as `head`, is no error.
fn say(line: &str) -> anyhow::Result<()> {
    match writeln!(std::io::stdout(), "{line}") {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(error.into()),
        _ => Ok(()),
    }
}

fn say_difference(key: &[u8], difference: Difference) -> anyhow::Result<()> {
    let sign = match difference {
        Difference::Added => '+',
        Difference::Changed => '~',
        Difference::Deleted => '-',
    };
    say(&format!("{sign} {}", escaped(key)))
}

/// Returns a key or a value as one line that a terminal shows and doesn't obey.
fn escaped(bytes: &[u8]) -> String {
    let character = |character: char| match character {
        '"' | '\'' => character.to_string(),
        _ => character.escape_debug().to_string(),
    };
    let chunk = |chunk: std::str::Utf8Chunk<'_>| {
        chunk.valid().chars().map(character).collect::<String>() + &chunk.invalid().escape_ascii().to_string()
    };
    bytes.utf8_chunks().map(chunk).collect()
}

fn with_prefix(prefix: &str) -> KeyRange {
    let range = tailwater_client::KeyRange::prefix(Bytes::copy_from_slice(prefix.as_bytes()));
    KeyRange::from_etcd(range.start().clone(), range.end().clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_stay_on_one_line_and_keep_their_letters() {
        assert_eq!(escaped("/größe/\"a\"\n\x1b[2J\\".as_bytes()), "/größe/\"a\"\\n\\u{1b}[2J\\\\");
        assert_eq!(escaped(b"k8s\0\xff"), "k8s\\0\\xff");
    }

    #[test]
    fn an_empty_prefix_has_all_keys() {
        assert!(with_prefix("").contains(b"\xff") && with_prefix("/a").contains(b"/ab"));
        assert!(!with_prefix("/a").contains(b"/b"));
    }
}
