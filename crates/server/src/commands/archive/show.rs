//! `tailwater archive list|history|diff`.

use std::cell::RefCell;
use std::collections::BTreeMap;

use anyhow::ensure;
use serde_json::{Value, json};
use tailwater_archive::{Archive, Change, LifeSummary, Point, Stretch, format_time};
use tailwater_model::{EventKind, KeyRange, Revision};
use tailwater_text::size;

use super::{Chosen, escaped, say, say_difference, with_prefix};
use crate::flags::{DiffFlags, HistoryFlags};

pub(super) async fn list_as_json(chosen: &Chosen<'_>) -> anyhow::Result<()> {
    let mut all = Vec::new();
    for (name, archive) in chosen.holding(&KeyRange::all()) {
        for mut life in archive?.summary().await?.iter().map(life_json) {
            name.into_iter().for_each(|name| life["cell"] = name.into());
            all.push(life);
        }
    }
    say(&Value::from(all).to_string())
}

pub(super) async fn list(chosen: &Chosen<'_>) -> anyhow::Result<()> {
    let ends = RefCell::new(Vec::new());
    let kept = RefCell::new(Vec::new());
    let list = async |archive: &Archive| {
        let lives = archive.summary().await?;
        ends.borrow_mut().push(
            lives.iter().flat_map(|life| &life.stretches).next_back().map(|it| (it.last.revision, it.last.clock_ms)),
        );
        let stretches = lives.iter().flat_map(|life| &life.stretches);
        kept.borrow_mut().push(stretches.map(|it| it.first.revision..=it.last.revision).collect::<Vec<_>>());
        list_lives(&lives)
    };
    chosen.each(list).await?;
    let ends = ends.take();
    let (Some(Some(first)), Some(Some(last)), Some(_)) = (ends.iter().min(), ends.iter().max(), &chosen.table) else {
        return Ok(());
    };
    let seconds = last.1.saturating_sub(first.1) / 1000;
    if first.0 < last.0 && seconds > 2 * Archive::HEARTBEAT.as_secs() {
        super::remark(&format!(
            "Warning: one cell's archive ends {seconds} s before another's, which reaches revision {}.",
            last.0
        ));
    }
    if !kept.take().iter().all(|stretches| stretches.iter().any(|stretch| stretch.contains(&first.0))) {
        return say(&format!("One cell ends at revision {}, which another lacks. Restore each with --cell.", first.0));
    }
    say(&format!("All cells reach revision {}.", first.0))
}

fn list_lives(lives: &[LifeSummary]) -> anyhow::Result<()> {
    for LifeSummary { number, cluster_id, origin, stretches } in lives {
        let origin =
            origin.map_or(String::new(), |(life, point)| format!(", restored from incarnation {life} at {point}"));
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

fn life_json(life: &LifeSummary) -> Value {
    let point = |point: Point| json!({ "revision": point.revision.0, "time": time(point.clock_ms) });
    let stretch = |Stretch { first, last, bases, segments, bytes }: &Stretch| json!({ "first": point(*first), "last": point(*last), "bases": bases, "segments": segments, "bytes": bytes });
    json!({
        "life": life.number,
        "cluster_id": format!("{:x}", life.cluster_id),
        "restored_from": life.origin.map(|(life, at)| json!({ "life": life, "point": point(at) })),
        "stretches": Value::from_iter(life.stretches.iter().map(stretch)),
    })
}

fn time(clock_ms: u64) -> Option<String> {
    (clock_ms > 0).then(|| format_time(clock_ms))
}

pub(super) async fn history(archive: &Archive, flags: &HistoryFlags) -> anyhow::Result<()> {
    let (from, to) = (Revision(flags.from.unwrap_or(0)), Revision(flags.to.unwrap_or(i64::MAX)));
    ensure!(from <= to, "--from must not be above --to");
    let (mut printed, mut is_found) = (Ok(()), false);
    let each = |Change { event, clock_ms }: Change| {
        let what = match event.kind() {
            EventKind::Delete => "delete".to_owned(),
            EventKind::Put if flags.values => format!("put  {}", escaped(event.value())),
            EventKind::Put => format!("put  {}", size::decimal(event.value().len() as u64)),
        };
        let time = time(clock_ms).unwrap_or_else(|| "earlier".into());
        is_found = true;
        if printed.is_ok() {
            printed = say(&format!("{:>12}  {time:<24}  {what}", event.revision().0));
        }
    };
    let gaps = archive.history(flags.life, flags.key.clone().into(), (from, to), each).await?;
    gaps.iter().for_each(|after| tracing::warn!(%after, "the archive has a gap, so versions may be missing"));
    ensure!(
        is_found,
        "the archive has no version of {} in the incarnation that was read; --incarnation chooses another, and --cell a removed cell",
        escaped(flags.key.as_bytes())
    );
    printed
}

pub(super) async fn diff(chosen: &Chosen<'_>, flags: &DiffFlags) -> anyhow::Result<()> {
    ensure!(flags.from <= flags.to, "give the earlier revision first");
    let revisions = (Revision(flags.from), Revision(flags.to));
    let (range, mut keys) = (with_prefix(&flags.prefix), BTreeMap::new());
    ensure!(flags.life.is_none() || chosen.table.is_none(), "each cell has its own incarnations, so add --cell");
    for (_, archive) in chosen.holding(&range) {
        keys.extend(archive?.difference(flags.life, &range, revisions).await?);
    }
    keys.iter().try_for_each(|(key, difference)| say_difference(key, *difference))
}
