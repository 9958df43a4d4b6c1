//! Sets aside the data of a member that was replaced, so that its directory can start over as an empty one.
//!
//! The data moves into the subdirectory `removed.tmp`, which then becomes `removed-ID`. A start that finds the former
//! finishes the move.

use std::fs::{self, File};
use std::io::Result;
use std::path::Path;

use super::lock_file::LOCK_FILE;
use super::{IDENTITY_FILE, is_written_here, read};

const UNFINISHED: &str = "removed.tmp";
const PREFIX: &str = "removed-";

/// Moves the member's data aside. The caller must hold the lock, and end afterwards.
///
/// # Errors
/// Fails if the directory can't be changed.
pub(crate) fn begin(path: &Path) -> Result<()> {
    fs::create_dir_all(path.join(UNFINISHED))?;
    File::open(path)?.sync_all()?;
    finish(path)
}

/// Finishes a move that has begun. Does nothing otherwise.
pub(super) fn finish(path: &Path) -> Result<()> {
    let aside = path.join(UNFINISHED);
    if !aside.is_dir() {
        return Ok(());
    }
    for entry in fs::read_dir(path)? {
        let name = entry?.file_name();
        if name.to_str().is_some_and(|name| is_written_here(name) || [IDENTITY_FILE, LOCK_FILE].contains(&name)) {
            fs::rename(path.join(&name), aside.join(&name))?;
        }
    }
    File::open(&aside)?.sync_all()?;
    let id = read(&aside.join(IDENTITY_FILE)).map_err(std::io::Error::other)?.identity.member_id;
    let mut names = (0_u64..).map(|more| path.join(format!("{PREFIX}{:x}", id.wrapping_add(more))));
    fs::rename(aside, names.find(|name| !name.exists()).expect("names don't run out"))?;
    File::open(path)?.sync_all()
}

/// Deletes the data that was set aside. Call this once the member is a voter again.
///
/// # Errors
/// Fails if the directory can't be changed.
pub(crate) fn delete(path: &Path) -> Result<()> {
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        let name = entry.file_name();
        let is_aside = name.to_str().and_then(|name| u64::from_str_radix(name.strip_prefix(PREFIX)?, 16).ok());
        if is_aside.is_some() && entry.path().join(IDENTITY_FILE).is_file() {
            fs::remove_dir_all(entry.path())?;
            tracing::info!(directory = %entry.path().display(), "deleted the data of the member that this one replaces");
        }
    }
    Ok(())
}
