//! `tailwater archive list|diff`.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::ensure;
use serde_json::{Value, json};
use tailwater_archive::{Archive, Difference, IncarnationSummary, Point, Stretch, format_time};
use tailwater_model::Revision;
use tailwater_text::{duration, size};

use super::cells::shared_end;
use super::owners::Removal;
use super::{Chosen, remark, say, say_difference, with_prefix};
use crate::commands::archive::flags::DiffFlags;
use crate::commands::prefix;

pub(super) async fn list_as_json(chosen: &Chosen<'_>) -> anyhow::Result<()> {
    let mut all = Vec::new();
    for (name, archive) in chosen.all() {
        for mut incarnation in archive?.summary().await?.iter().map(incarnation_json) {
            if let Some(name) = name {
                incarnation["cell"] = name.into();
            }
            all.push(incarnation);
        }
    }
    say(&Value::from(all).to_string())
}

pub(super) async fn list(chosen: &Chosen<'_>) -> anyhow::Result<()> {
    let archives = RefCell::new(Vec::<Vec<Stretch>>::new());
    let list = async |archive: &Archive| {
        let incarnations = archive.summary().await?;
        list_incarnations(&incarnations)?;
        show_retention(archive).await;
        archives.borrow_mut().push(incarnations.into_iter().flat_map(|incarnation| incarnation.stretches).collect());
        Ok(())
    };
    chosen.each(list).await?;
    let archives = archives.take();
    let ends = archives.iter().map(|stretches| stretches.last().map(|it| (it.last.revision, it.last.clock_ms)));
    let (Some(Some(first)), Some(Some(last)), Some(_)) = (ends.clone().min(), ends.max(), &chosen.table) else {
        return Ok(());
    };
    let seconds = last.1.saturating_sub(first.1) / 1000;
    if first.0 < last.0 && seconds > 2 * Archive::HEARTBEAT.as_secs() {
        remark(&format!(
            "Warning: one cell's archive ends {seconds} s before another's, which reaches revision {}.",
            last.0
        ));
    }
    say(&match shared_end(&archives) {
        Some(revision) => format!("All cells reach revision {revision}."),
        None => format!(
            "One cell ends at revision {}, which another cell's archive doesn't cover. Restore each with --cell.",
            first.0
        ),
    })
}

/// Shows the recorded retention. A restore doesn't need that record, so a failure to read it is only a warning.
async fn show_retention(archive: &Archive) {
    let policy = match archive.policy().await {
        Ok(policy) => policy.unwrap_or_default(),
        Err(error) => return remark(&format!("Warning: the retention is unknown, because {error}.")),
    };
    let age =
        policy.retention_ms.map(|ms| format!(" --archive-retention={}", duration::format(Duration::from_millis(ms))));
    let bytes = policy.retention_bytes.map(|bytes| format!(" --archive-retention-bytes={bytes}"));
    let flags: String = age.into_iter().chain(bytes).collect();
    if !flags.is_empty() {
        remark(&format!("The archive has recorded{flags}."));
    }
}

fn list_incarnations(incarnations: &[IncarnationSummary]) -> anyhow::Result<()> {
    for IncarnationSummary { number, cluster_id, origin, stretches } in incarnations {
        let origin = origin.map_or(String::new(), |(incarnation, point)| {
            format!(", restored from incarnation {incarnation} at {point}")
        });
        say(&format!("Incarnation {number}: cluster {cluster_id:x}{origin}"))?;
        if stretches.is_empty() {
            say("  nothing to restore")?;
        }
        for (index, Stretch { first, last, bases, segments, bytes }) in stretches.iter().enumerate() {
            if index > 0 {
                say("  a gap")?;
            }
            let size = size::decimal(*bytes);
            say(&format!("  from {first}\n  to   {last}\n       {size}; bases: {bases}, segments: {segments}"))?;
        }
    }
    Ok(())
}

fn incarnation_json(incarnation: &IncarnationSummary) -> Value {
    let point = |point: Point| json!({ "revision": point.revision.0, "time": time(point.clock_ms) });
    let stretch = |Stretch { first, last, bases, segments, bytes }: &Stretch| json!({ "first": point(*first), "last": point(*last), "bases": bases, "segments": segments, "bytes": bytes });
    json!({
        "life": incarnation.number,
        "cluster_id": format!("{:x}", incarnation.cluster_id),
        "restored_from": incarnation.origin.map(|(incarnation, at)| json!({ "life": incarnation, "point": point(at) })),
        "stretches": Value::from_iter(incarnation.stretches.iter().map(stretch)),
    })
}

fn time(clock_ms: u64) -> Option<String> {
    (clock_ms > 0).then(|| format_time(clock_ms))
}

pub(super) async fn diff(chosen: &Chosen<'_>, flags: &DiffFlags) -> anyhow::Result<()> {
    ensure!(flags.from <= flags.to, "specify the earlier revision first");
    prefix::warn([&flags.prefix]);
    let revisions = (Revision(flags.from), Revision(flags.to));
    let range = with_prefix(&flags.prefix);
    let mut keys = BTreeMap::new();
    ensure!(
        flags.incarnation.is_none() || chosen.table.is_none(),
        "--incarnation requires --cell, because each cell has its own incarnations"
    );
    let owners = chosen.owners(flags.incarnation, &range, revisions).await?;
    ensure!(
        chosen.cell.is_some() || owners.first().is_some_and(|first| first.since <= revisions.0),
        "the archive lacks the cell that had these keys at revision {}; see `tailwater archive list`",
        flags.from
    );
    for owner in &owners {
        if let Some(Removal { name, revision }) = &owner.removal {
            remark(&format!(
                "Warning: this leaves out cell {name}, which was removed with its keys at revision {revision}. Use \
                 --cell={name} to see its earlier changes."
            ));
            continue;
        }
        let found = owner.archive.difference(flags.incarnation, &range, owner.revisions).await?;
        for (key, later) in found.into_iter().filter(|(key, _)| owner.has(key)) {
            let both = keys.remove(&key).map_or(Some(later), |earlier| combined(earlier, later));
            keys.extend(both.map(|both| (key, both)));
        }
    }
    keys.iter().try_for_each(|(key, difference)| say_difference(key, *difference))
}

/// Returns how a key differs after two consecutive periods, or `None` if it exists neither before nor after them.
fn combined(earlier: Difference, later: Difference) -> Option<Difference> {
    match (earlier, later) {
        (Difference::Added, Difference::Deleted) => None,
        (Difference::Added, _) => Some(Difference::Added),
        (_, Difference::Deleted) => Some(Difference::Deleted),
        _ => Some(Difference::Changed),
    }
}
