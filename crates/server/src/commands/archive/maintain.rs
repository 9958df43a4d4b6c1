//! `tailwater archive base|prune|hand-over`: the commands that write to the store.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use tailwater_archive::{Archive, Retention};
use tailwater_model::{KeyRange, Revision};
use tailwater_text::size;

use super::{Chosen, remark, say};
use crate::flags::PruneFlags;

/// Lies above all revisions.
const ALL: Revision = Revision(i64::MAX);
const NOTHING: &str =
    "Nothing to delete. Only history before a whole base can go; `tailwater archive base` makes a new one.";

pub(super) async fn base(archive: &Archive) -> anyhow::Result<()> {
    remark("Asking the cluster for a base. It goes on with that if you stop this command.");
    say(&format!("Stored a base at {}.", archive.request_base().await?))
}

pub(super) async fn hand_over(archive: &Archive, history: u64) -> anyhow::Result<()> {
    remark("Waiting up to a minute for that cluster to take over. It may still do so if you stop this command.");
    say(&format!("That cluster has begun incarnation {} of the archive.", archive.hand_over(history).await?))
}

pub(super) async fn prune(chosen: &Chosen<'_>, flags: &PruneFlags) -> anyhow::Result<()> {
    // The revision at which the first archive ends is the last that all cells share.
    let mut shared = ALL;
    if chosen.table.is_some() {
        for archive in chosen.holding(&KeyRange::all()).into_iter().filter_map(|(_, archive)| archive.ok()) {
            shared = shared.min(archive.end_revision().await?.unwrap_or(ALL));
        }
    }
    chosen.each(async |archive| prune_one(archive, flags, shared).await).await
}

async fn prune_one(archive: &Archive, flags: &PruneFlags, shared: Revision) -> anyhow::Result<()> {
    // To the flags of `serve`, 0 means "keep everything".
    ensure!(
        flags.keep != Some(Duration::ZERO) && flags.keep_bytes != Some(0),
        "the limit must be above 0; --keep-latest keeps as little as possible"
    );
    let age = flags.keep.or(flags.keep_latest.then_some(Duration::ZERO));
    let retention = Retention { age, bytes: flags.keep_bytes };
    let mut expiry = archive.plan_expiry(retention).await?;
    if expiry.as_ref().is_some_and(|expiry| expiry.beginning().1.revision > shared) {
        remark(&format!(
            "Keeping revision {shared}, the last that all cells share. With --cell, this archive is pruned by itself."
        ));
        expiry = archive.plan_expiry_keeping(retention, shared).await?;
    }
    let Some(expiry) = expiry else { return say(NOTHING) };
    if !flags.dry_run {
        archive.expire(&expiry).await.context("some of the old history may be gone; run the command again")?;
    }
    let ((life, point), verb) = (expiry.beginning(), if flags.dry_run { "Would delete" } else { "Deleted" });
    if expiry.earlier_lives() > 0 {
        say(&format!("{verb} the whole history of all incarnations before incarnation {life}."))?;
    }
    match (expiry.earlier_lives(), expiry.bytes()) {
        (0, 0) => say(NOTHING),
        (_, 0) => Ok(()),
        (_, bytes) => say(&format!("{verb} {} of incarnation {life} before {point}.", size::decimal(bytes))),
    }
}
