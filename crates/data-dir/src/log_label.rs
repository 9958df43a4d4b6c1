//! Prevents a member from using another member's raft log, which may be mounted at its `--wal-dir` by mistake.
//!
//! A log outside the data directory is labelled with an empty file named `member-ID-of-CLUSTER`, with both IDs in hex.
//! The label moves with the log. Logs written by earlier releases get a label on the next start.

use std::fs::{self, File};
use std::path::Path;

use anyhow::bail;
use tailwater_consensus::first_start::Identity;

use super::log_place::LOG;

fn label(identity: Identity) -> String {
    format!("member-{:x}-of-{:x}", identity.member_id, identity.cluster_id)
}

fn parse(name: &str) -> Option<Identity> {
    let (member, cluster) = name.strip_prefix("member-")?.split_once("-of-")?;
    let hex = |text| u64::from_str_radix(text, 16).ok();
    Some(Identity { member_id: hex(member)?, cluster_id: hex(cluster)? })
}

/// Checks the label of a data directory's raft log, if it has one.
///
/// # Errors
/// Fails if the log belongs to another member.
pub fn check(data_dir: &Path, own: Identity) -> anyhow::Result<()> {
    let log = data_dir.join(LOG);
    let files = fs::read_dir(&log).into_iter().flatten().flatten();
    let mut labels = files.filter_map(|file| parse(file.file_name().to_str()?));
    let Some(other) = labels.find(|found| *found != own) else { return Ok(()) };
    let [own, other] = [own, other].map(|it| format!("member {:x} of cluster {:x}", it.member_id, it.cluster_id));
    bail!(
        "{} contains the raft log of {other}, but {} belongs to {own}. Link the directory to its own log with `ln \
         -sfn LOG-DIRECTORY {}`, or mount the correct disk. See \"The wrong disk\" in docs/operating/runbook.md",
        log.canonicalize()?.display(),
        data_dir.display(),
        log.display()
    )
}

/// Labels the raft log if it is outside the data directory. A failed attempt is retried at the next startup.
pub fn write(data_dir: &Path, own: Identity) {
    let log = data_dir.join(LOG);
    if log.is_symlink()
        && let Err(error) = File::create(log.join(label(own))).and_then(|_| File::open(&log)?.sync_all())
    {
        tracing::warn!(path = %log.display(), %error, "can't record which member the raft log belongs to");
    }
}
