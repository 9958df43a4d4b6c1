//! Moves a replaced member's data aside, so that the member can start over with an empty directory.
//!
//! The data is moved into the subdirectory `removed.tmp`, which is then renamed to `removed-ID`. If `removed.tmp`
//! exists at startup, the interrupted move is completed. Once the successor becomes a voter, the data is either deleted
//! or [kept] permanently.

use std::fs::{self, File};
use std::io::Result;
use std::path::{Path, PathBuf};

use tailwater_consensus::Unproved;

use super::lock_file::LOCK_FILE;
use super::{IDENTITY_FILE, is_written_here, kept, read};

const UNFINISHED: &str = "removed.tmp";
const PREFIX: &str = "removed-";
/// The directory's name while it is being deleted, so that an interrupted deletion isn't mistaken for damaged data.
const DELETING: &str = "removed.deleting";

/// Moves the member's data aside. The caller must hold the lock, and must exit afterwards.
///
/// # Errors
/// Fails if the directory can't be changed.
pub fn begin(path: &Path) -> Result<()> {
    fs::create_dir_all(path.join(UNFINISHED))?;
    File::open(path)?.sync_all()?;
    finish(path)
}

/// Whether an entry of the data directory has data that was moved aside, and isn't settled yet.
pub(super) fn is_set_aside(name: &str) -> bool {
    name == UNFINISHED || name.starts_with(PREFIX)
}

/// Completes a move that is in progress, if there is one.
pub(super) fn finish(path: &Path) -> Result<()> {
    let old = path.join(UNFINISHED);
    if !old.is_dir() {
        return Ok(());
    }
    for entry in fs::read_dir(path)? {
        let name = entry?.file_name();
        if name.to_str().is_some_and(|name| is_written_here(name) || [IDENTITY_FILE, LOCK_FILE].contains(&name)) {
            fs::rename(path.join(&name), old.join(&name))?;
        }
    }
    File::open(&old)?.sync_all()?;
    let id = read(&old.join(IDENTITY_FILE)).map_err(std::io::Error::other)?.identity.member_id;
    fs::rename(old, free_name(path, PREFIX, id))?;
    File::open(path)?.sync_all()
}

/// Deletes each directory that was moved aside if `prove` shows that the cluster has all of its data. Otherwise the
/// directory is kept.
///
/// # Errors
/// Fails if the directory can't be changed.
pub fn settle(path: &Path, prove: impl Fn(&Path) -> std::result::Result<(), Unproved>) -> Result<()> {
    let deleting = path.join(DELETING);
    if deleting.exists() {
        fs::remove_dir_all(&deleting)?;
    }
    for entry in fs::read_dir(path)? {
        let old = entry?.path();
        let id = old.file_name().and_then(|name| u64::from_str_radix(name.to_str()?.strip_prefix(PREFIX)?, 16).ok());
        let Some(id) = id.filter(|_| old.join(IDENTITY_FILE).is_file()) else { continue };
        let proof = prove(&old);
        let target = if proof.is_ok() { deleting.clone() } else { free_name(path, kept::MEMBER, id) };
        fs::rename(&old, &target)?;
        File::open(path)?.sync_all()?;
        if let Err(reason) = proof {
            tracing::warn!(directory = %target.display(), %reason, "kept the data of the member that was replaced, because it may contain writes that the cluster lacks");
        } else {
            fs::remove_dir_all(&deleting)?;
            tracing::info!(directory = %old.display(), "deleted the data of the member that this one replaces");
        }
    }
    Ok(())
}

/// Returns an unused name for a member's data. The ID alone isn't unique, because several copies of one disk may
/// reappear.
fn free_name(path: &Path, prefix: &str, id: u64) -> PathBuf {
    let mut names = (0_u64..).map(|more| path.join(format!("{prefix}{:x}", id.wrapping_add(more))));
    names.find(|name| !name.exists()).expect("names don't run out")
}
