//! Prevents a copy of a data directory from using the original's raft log.
//!
//! With `--wal-dir`, `raft` is a symlink, and `cp -a` copies only the link. The copy would then write to the original's
//! log. To prevent this, a `.owner` file in the log's directory records the path of the data directory that uses it. A
//! data directory that was moved takes over the log, because the recorded path no longer links to that log.

use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::bail;

use super::log_place::LOG;

/// The file is hidden, so that it stays behind when the log is moved.
const OWNER: &str = ".owner";

/// Records that a locked data directory uses the raft log that it links to.
///
/// # Errors
/// Fails if another data directory uses that log.
pub fn claim(data_dir: &Path) -> anyhow::Result<()> {
    let data_dir = data_dir.canonicalize()?;
    let log = data_dir.join(LOG);
    if !log.is_symlink() || !log.is_dir() {
        return Ok(());
    }
    if owner(&log).is_some_and(|owner| is_same(&owner, &data_dir)) {
        return Ok(());
    }
    check(&data_dir)?;
    if let Err(error) = fs::write(log.join(OWNER), data_dir.as_os_str().as_encoded_bytes()) {
        tracing::warn!(path = %log.display(), %error, "can't record which data directory uses the raft log");
    }
    Ok(())
}

/// Fails if another data directory uses the raft log that this one links to.
pub(super) fn check(data_dir: &Path) -> anyhow::Result<()> {
    let log = data_dir.join(LOG);
    let is_other_user = |owner: &PathBuf| !is_same(owner, data_dir) && is_same(&owner.join(LOG), &log);
    let Some(owner) = owner(&log).filter(is_other_user) else { return Ok(()) };
    let link = owner.join(LOG);
    let owner = owner.display();
    let data_dir = data_dir.display();
    bail!(
        "data directory {data_dir} shares its raft log with {owner}; if you need a copy of a data directory, create \
         it with `cp -aL`. If this directory has its own log elsewhere, run `ln -sfn LOG-DIRECTORY {}`. If {owner} \
         is no longer used, remove the link {}",
        log.display(),
        link.display()
    )
}

fn owner(log: &Path) -> Option<PathBuf> {
    fs::read(log.join(OWNER)).ok().map(|path| OsString::from_vec(path).into())
}

/// Whether both paths refer to the same directory, even through different mounts.
pub(super) fn is_same(one: &Path, other: &Path) -> bool {
    let id = |path| fs::metadata(path).ok().map(|found| (found.dev(), found.ino()));
    id(one).is_some_and(|one| Some(one) == id(other))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_moved_directory_takes_the_log_over_but_a_copy_does_not() {
        let home = tempfile::tempdir().expect("a directory");
        let [log, first, copy, moved] = ["log", "first", "copy", "moved"].map(|name| home.path().join(name));
        fs::create_dir(&log).expect("made");
        for data_dir in [&first, &copy] {
            fs::create_dir(data_dir).expect("made");
            std::os::unix::fs::symlink(&log, data_dir.join(LOG)).expect("linked");
        }
        claim(&first).expect("the log has no owner");
        claim(&first).expect("it is the owner");
        assert!(claim(&copy).expect_err("a copy").to_string().contains("cp -aL"));
        fs::rename(&first, &moved).expect("moved");
        claim(&moved).expect("the old path is gone");
        claim(&copy).expect_err("still a copy");
        fs::remove_file(moved.join(LOG)).expect("removed, as the error suggests");
        claim(&copy).expect("the only directory that is left");
    }
}
