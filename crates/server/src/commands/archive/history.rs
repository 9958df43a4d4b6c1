//! `tailwater archive history`.

use anyhow::{Context as _, ensure};
use tailwater_archive::{ArchiveError, Change, format_time};
use tailwater_model::{EventKind, KeyRange, Revision};
use tailwater_text::size;

use super::owners::Owner;
use super::{Chosen, escaped, say};
use crate::commands::archive::flags::HistoryFlags;

pub(super) async fn run(chosen: &Chosen<'_>, flags: &HistoryFlags) -> anyhow::Result<()> {
    let from = Revision(flags.from.unwrap_or(0));
    let to = Revision(flags.to.unwrap_or(i64::MAX));
    ensure!(from <= to, "--from must not be greater than --to");
    let range = KeyRange::Key(flags.key.clone().into());
    let mut owners = chosen.owners(flags.incarnation, &range, (from, to)).await?;
    ensure!(
        flags.incarnation.is_none() || chosen.table.is_none() || owners.iter().all(|owner| owner.since == Revision(0)),
        "--incarnation requires --cell, because the key has moved and each cell has its own incarnations"
    );
    // Only the last owner's lines are printed as they are read.
    let last = owners.pop_if(|owner| owner.removal.is_none());
    let mut earlier = Vec::new();
    for owner in &owners {
        let lines = of_earlier(owner, flags, earlier.is_empty()).await;
        earlier.extend(match &owner.removal {
            Some(removal) => lines.with_context(|| format!("cell {}", removal.name))?,
            None => lines?,
        });
    }
    earlier.sort();
    let is_first = earlier.is_empty();
    let mut earlier = earlier.into_iter().peekable();
    let mut printed = Ok(());
    let mut is_found = false;
    let mut print = |(revision, text): (Revision, String)| {
        is_found = true;
        if printed.is_ok() {
            printed = say(&format!("{:>12}  {text}", revision.0));
        }
    };
    if let Some(last) = &last {
        let each = |change: Change| {
            if is_shown(&change, last, is_first) {
                let line = line(&change, flags);
                std::iter::from_fn(|| earlier.next_if(|before| before.0 < line.0)).for_each(&mut print);
                print(line);
            }
        };
        read(last, flags.incarnation, flags, each).await?;
    }
    earlier.for_each(print);
    ensure!(
        is_found,
        "the archive has no version of {} in this incarnation; try a different incarnation with --incarnation, or a \
         different cell with --cell",
        escaped(flags.key.as_bytes())
    );
    printed
}

/// Returns the output lines for the key's versions in a cell that no longer has it, and a line for the cell's removal
/// if the key was lost with the cell.
async fn of_earlier(
    owner: &Owner,
    flags: &HistoryFlags,
    is_first: bool,
) -> Result<Vec<(Revision, String)>, ArchiveError> {
    let mut lines = Vec::new();
    let mut exists = false;
    let each = |change: Change| {
        exists = change.event.kind() == EventKind::Put;
        if is_shown(&change, owner, is_first) {
            lines.push(line(&change, flags));
        }
    };
    read(owner, flags.incarnation.filter(|_| owner.removal.is_none()), flags, each).await?;
    if let Some(removal) = owner.removal.as_ref().filter(|removal| exists && removal.revision <= owner.revisions.1) {
        lines.push((removal.revision, columns("unknown", &format!("removed with the cell {}", removal.name))));
    }
    Ok(lines)
}

/// Whether a change gets a line. A change from before the cell owned the key is a move's copy of the previous owner's
/// last version, so it is only shown if no line comes before it.
fn is_shown(Change { event, .. }: &Change, owner: &Owner, is_first: bool) -> bool {
    event.revision() > owner.since || is_first && event.kind() == EventKind::Put
}

/// Passes each version in one owner's archive to `each`, and warns about gaps.
async fn read(
    owner: &Owner,
    incarnation: Option<u64>,
    flags: &HistoryFlags,
    each: impl FnMut(Change),
) -> Result<(), ArchiveError> {
    let gaps = owner.archive.history(incarnation, flags.key.clone().into(), owner.revisions, each).await?;
    for after in &gaps {
        tracing::warn!(%after, "the archive has a gap, so versions may be missing");
    }
    Ok(())
}

/// Returns a change's revision and the rest of its output line.
fn line(Change { event, clock_ms }: &Change, flags: &HistoryFlags) -> (Revision, String) {
    let what = match event.kind() {
        EventKind::Delete => "delete".to_owned(),
        EventKind::Put if flags.values => format!("put  {}", escaped(event.value())),
        EventKind::Put => format!("put  {}", size::decimal(event.value().len() as u64)),
    };
    let time = if *clock_ms > 0 { format_time(*clock_ms) } else { "earlier".into() };
    (event.revision(), columns(&time, &what))
}

fn columns(time: &str, what: &str) -> String {
    format!("{time:<24}  {what}")
}
