//! `tailwater archive list|history|diff`.

use anyhow::ensure;
use serde_json::{Value, json};
use tailwater_archive::{Archive, Change, LifeSummary, Point, Stretch, format_time};
use tailwater_model::{EventKind, Revision};
use tailwater_text::size;

use super::{escaped, say, say_difference, with_prefix};
use crate::flags::{DiffFlags, HistoryFlags};

pub(super) async fn list(archive: &Archive, as_json: bool) -> anyhow::Result<()> {
    let lives = archive.summary().await?;
    if as_json {
        return say(&Value::from_iter(lives.iter().map(life_json)).to_string());
    }
    for LifeSummary { number, cluster_id, origin, stretches } in &lives {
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
        "the archive has no version of {} in the incarnation that was read; --incarnation chooses another",
        escaped(flags.key.as_bytes())
    );
    printed
}

pub(super) async fn diff(archive: &Archive, flags: &DiffFlags) -> anyhow::Result<()> {
    ensure!(flags.from <= flags.to, "give the earlier revision first");
    let revisions = (Revision(flags.from), Revision(flags.to));
    let keys = archive.difference(flags.life, &with_prefix(&flags.prefix), revisions).await?;
    keys.iter().try_for_each(|(key, difference)| say_difference(key, *difference))
}
