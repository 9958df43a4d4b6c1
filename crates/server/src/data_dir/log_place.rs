//! `--wal-dir`: keeps the raft log on a dedicated disk.
//!
//! `raft` in the data directory becomes a symlink to that location, so every release finds the log, even without the
//! flag. An existing log is moved by copying it. The old copy remains authoritative until the symlink is switched.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};

/// The raft log in the data directory.
const LOG: &str = "raft";
/// The new symlink, before it is renamed to `raft`.
const NEXT: &str = "raft.next";
/// The previous log, until it is removed.
const LAST: &str = "raft.last";
/// Marker file in the target directory during a move. It names the data directory whose log is being copied.
const MARK: &str = "MOVING";

/// Moves the raft log of a locked data directory to `place`.
///
/// # Errors
/// `place` is unusable. The message suggests a fix.
pub(crate) fn move_to(data_dir: &Path, place: &Path) -> anyhow::Result<()> {
    let unusable = || format!("--wal-dir: {} can't be used", place.display());
    let data_dir = data_dir.canonicalize()?;
    let (log, next, last) = (data_dir.join(LOG), data_dir.join(NEXT), data_dir.join(LAST));
    if is_there(&next) && !is_there(&log) {
        // An earlier move crashed between the two renames.
        fs::rename(&next, &log)?;
    }
    fs::DirBuilder::new().recursive(true).mode(0o700).create(place).with_context(unusable)?;
    let place = place.canonicalize().with_context(unusable)?;
    let mark = place.join(MARK);
    let is_place = log.canonicalize().is_ok_and(|now| now == place);
    if is_place {
        remove(&mark)?;
        return remove(&last).with_context(|| format!("the former raft log {} can't be removed", last.display()));
    }
    if place.starts_with(&data_dir) {
        bail!("--wal-dir: {} is inside the data directory; leave the flag out", place.display());
    }
    let owner = data_dir.display().to_string();
    let found = files(&place).with_context(unusable)?;
    if !found.is_empty() {
        if fs::read_to_string(&mark).ok().as_deref() != Some(&owner) {
            let (place, found) = (place.display(), found[0].display());
            bail!("--wal-dir: {place} holds {found}, which is not this member's raft log; name an empty directory");
        }
        // Remove the files of an interrupted copy.
        found.iter().try_for_each(|file| remove(file))?;
    }
    fs::write(&mark, &owner).with_context(unusable)?;
    if is_there(&log) {
        tracing::info!(from = %log.display(), to = %place.display(), "moving the raft log");
        for file in files(&log)? {
            let copy = place.join(file.file_name().context("a file has a name")?);
            fs::copy(&file, &copy).and_then(|_| File::open(&copy)?.sync_all()).with_context(unusable)?;
        }
    }
    File::open(&place)?.sync_all()?;
    remove(&next)?;
    symlink(&place, &next)?;
    if is_there(&log) {
        remove(&last)?;
        fs::rename(&log, &last)?;
    }
    fs::rename(&next, &log)?;
    File::open(&data_dir)?.sync_all()?;
    remove(&last)?;
    remove(&mark)?;
    Ok(())
}

/// Whether `path` exists. A dangling symlink counts as existing.
fn is_there(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok()
}

/// Lists all entries except `lost+found`.
fn files(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let entries: io::Result<Vec<_>> = fs::read_dir(directory)?.map(|entry| entry.map(|entry| entry.path())).collect();
    let is_ours = |path: &PathBuf| path.file_name().is_some_and(|name| name != super::LOST_AND_FOUND);
    let mut files: Vec<_> = entries?.into_iter().filter(is_ours).collect();
    files.sort();
    Ok(files)
}

/// Removes a file, directory or symlink. A symlink's target is kept, because it may be the root of a volume.
fn remove(path: &Path) -> anyhow::Result<()> {
    let Ok(found) = fs::symlink_metadata(path) else { return Ok(()) };
    let removed = if found.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    removed.with_context(|| format!("{} can't be removed", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Home {
        _dir: tempfile::TempDir,
        data: PathBuf,
        places: [PathBuf; 2],
    }

    fn home() -> Home {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().canonicalize().expect("there");
        let (data, places) = (path.join("data"), [path.join("one"), path.join("other")]);
        fs::create_dir_all(data.join(LOG)).expect("made");
        fs::write(data.join(LOG).join("segment"), "entries").expect("written");
        Home { _dir: dir, data, places }
    }

    fn entries(home: &Home) -> String {
        fs::read_to_string(home.data.join(LOG).join("segment")).expect("the log is there")
    }

    #[test]
    fn a_log_moves_and_is_found_without_the_flag() {
        let home = home();
        for place in &home.places {
            for _ in 0..2 {
                move_to(&home.data, place).expect("moved");
                assert_eq!(entries(&home), "entries");
                assert_eq!(home.data.join(LOG).canonicalize().expect("there"), *place);
                assert_eq!(files(place).expect("there"), [place.join("segment")]);
                assert_eq!(files(&home.data).expect("there"), [home.data.join(LOG)]);
            }
        }
    }

    #[test]
    fn interrupted_move_is_restarted_or_completed() {
        let home = home();
        let place = &home.places[0];
        fs::create_dir_all(place).expect("made");
        fs::write(place.join(MARK), home.data.display().to_string()).expect("written");
        fs::write(place.join("half"), "").expect("written");
        move_to(&home.data, place).expect("moved");
        assert_eq!((entries(&home).as_str(), files(place).expect("there").len()), ("entries", 1));
        // A crash between the two renames.
        fs::rename(home.data.join(LOG), home.data.join(NEXT)).expect("renamed");
        fs::create_dir(home.data.join(LAST)).expect("made");
        move_to(&home.data, place).expect("moved");
        assert_eq!(entries(&home), "entries");
        assert!(!is_there(&home.data.join(LAST)));
    }

    #[test]
    fn occupied_or_nested_wal_dir_is_rejected() {
        let home = home();
        let place = &home.places[0];
        fs::create_dir_all(place).expect("made");
        fs::create_dir(place.join(super::super::LOST_AND_FOUND)).expect("a fresh volume has it");
        fs::write(place.join("photo"), "").expect("written");
        let error = move_to(&home.data, place).expect_err("not ours").to_string();
        assert!(error.contains("photo") && error.contains("name an empty directory"), "{error}");
        assert_eq!(entries(&home), "entries");
        let error = move_to(&home.data, &home.data.join("wal")).expect_err("inside").to_string();
        assert!(error.contains("leave the flag out"), "{error}");
    }
}
