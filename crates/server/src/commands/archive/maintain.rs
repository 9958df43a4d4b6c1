//! `tailwater archive base|prune|hand-over`: the commands that write to the object store.

use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use tailwater_archive::{Archive, Retention};
use tailwater_model::Revision;
use tailwater_text::size;

use super::cells::shared_end;
use super::{Chosen, remark, say};
use crate::commands::archive::flags::PruneFlags;

const NOTHING: &str =
    "Nothing to delete. Only history before a complete base can be deleted; `tailwater archive base` makes a new one.";

/// Refuses root in a directory that another user's nodes write. They couldn't read what root leaves there.
pub(super) fn check_user(url: &str) -> anyhow::Result<()> {
    let directory = url.strip_prefix("file://").filter(|_| rustix::process::geteuid().is_root());
    let entries = directory.and_then(|directory| std::fs::read_dir(directory).ok()).into_iter().flatten().flatten();
    let mut folders = entries.filter_map(|entry| entry.metadata().ok()).filter(std::fs::Metadata::is_dir);
    if let Some(owner) = folders.find_map(|folder| Some(folder.uid()).filter(|owner| *owner != 0)) {
        bail!(
            "{url} belongs to the user with the ID {owner}, and the nodes can't read what root writes there; run this \
             command as that user, with `sudo -u '#{owner}'`"
        );
    }
    Ok(())
}

pub(super) async fn base(archive: &Archive) -> anyhow::Result<()> {
    remark("Asking the cluster for a base. The cluster continues even if you stop this command.");
    say(&format!("Stored a base at {}.", archive.request_base().await?))
}

pub(super) async fn hand_over(archive: &Archive, history: u64) -> anyhow::Result<()> {
    remark("Waiting up to a minute for that cluster to take over. It may still do so if you stop this command.");
    say(&format!("That cluster has begun incarnation {} of the archive.", archive.hand_over(history).await?))
}

pub(super) async fn prune(chosen: &Chosen<'_>, flags: &PruneFlags) -> anyhow::Result<()> {
    // Reject 0, because it means "keep everything" in the corresponding `serve` flags.
    ensure!(
        flags.keep != Some(Duration::ZERO) && flags.keep_bytes != Some(0),
        "--keep and --keep-bytes must be greater than 0; to keep as little as possible, use --keep-latest"
    );
    let mut archives = Vec::new();
    if chosen.table.is_some() {
        for archive in chosen.all().into_iter().filter_map(|(_, archive)| archive.ok()) {
            archives.push(archive.summary().await?.into_iter().flat_map(|incarnation| incarnation.stretches).collect());
        }
    }
    let shared = shared_end(&archives);
    chosen.each(async |archive| prune_one(archive, flags, shared).await).await
}

async fn prune_one(archive: &Archive, flags: &PruneFlags, shared: Option<Revision>) -> anyhow::Result<()> {
    let age = flags.keep.or(flags.keep_latest.then_some(Duration::ZERO));
    let retention = Retention { age, bytes: flags.keep_bytes };
    let Some(mut expiry) = archive.plan_expiry(retention, None).await? else { return say(NOTHING) };
    if let Some(shared) = shared.filter(|shared| expiry.beginning().1.revision > *shared) {
        remark(&format!("Keeping revision {shared}, the last that all cells share. Add --cell to prune past it."));
        match archive.plan_expiry(retention, Some(shared)).await? {
            Some(smaller) if smaller.earlier_incarnations() > 0 || smaller.bytes() > 0 => expiry = smaller,
            _ => return say("Nothing to delete before that revision."),
        }
    }
    if !flags.dry_run {
        archive
            .expire(&expiry)
            .await
            .context("pruning was interrupted, and may have deleted part of the old history; run the command again")?;
    }
    let (incarnation, point) = expiry.beginning();
    let verb = if flags.dry_run { "Would delete" } else { "Deleted" };
    if expiry.earlier_incarnations() > 0 {
        say(&format!("{verb} the whole history of all incarnations before incarnation {incarnation}."))?;
    }
    match (expiry.earlier_incarnations(), expiry.bytes()) {
        (0, 0) => say(NOTHING),
        (_, 0) => Ok(()),
        (_, bytes) => say(&format!("{verb} {} of incarnation {incarnation} before {point}.", size::decimal(bytes))),
    }
}
