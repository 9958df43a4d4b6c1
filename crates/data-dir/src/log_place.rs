//! `--wal-dir`: keeps the raft log on a dedicated disk.
//!
//! `raft` in the data directory becomes a symlink to that location, so every release finds the log, even without the
//! flag. An existing log is moved by copying it. The old copy remains authoritative until the symlink is switched.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};

use super::{DataDir, ETCD_LOG, access, belongs_to_volume, is_segment};

/// The raft log in the data directory.
pub(super) const LOG: &str = "raft";
/// The new symlink, before it is renamed to `raft`.
const NEXT: &str = "raft.next";
/// Name of the old log after a move, until it is removed.
const LAST: &str = "raft.last";
/// Marker file in the target directory during a move. It names the data directory whose log is being copied.
const MARK: &str = "MOVING";

/// Moves the raft log of a locked data directory to `place`.
///
/// # Errors
/// Fails if `place` is unusable. The message suggests a fix.
pub fn move_to(data_dir: &Path, place: &Path) -> anyhow::Result<()> {
    let unusable = || format!("--wal-dir: {} can't be used", place.display());
    let data_dir = data_dir.canonicalize()?;
    let log = data_dir.join(LOG);
    let next = data_dir.join(NEXT);
    let last = data_dir.join(LAST);
    if next.is_symlink() && !is_there(&log) {
        // An earlier move crashed between the two renames.
        fs::rename(&next, &log)?;
    }
    if place.ends_with(ETCD_LOG)
        && place.ancestors().nth(2).is_some_and(|at| at.canonicalize().is_ok_and(|at| at == data_dir))
    {
        // This is etcd's default location. Creating it would make this look like an etcd data directory.
        return Ok(());
    }
    fs::DirBuilder::new().recursive(true).mode(0o700).create(place).with_context(unusable)?;
    let place = place.canonicalize().with_context(unusable)?;
    let mark = place.join(MARK);
    let is_place = log.canonicalize().is_ok_and(|now| now == place);
    if is_place {
        // Without the marker file no move is in progress, so `raft.last` isn't ours.
        return if is_there(&mark) { finish(&last, &mark) } else { Ok(()) };
    }
    if place.strip_prefix(&data_dir).is_ok_and(is_needed) {
        bail!(
            "--wal-dir: {} is reserved for the data directory; specify a different path, or omit the flag",
            place.display()
        );
    }
    if let Some(taken) = [&next, &last].into_iter().find(|path| is_there(path) && !path.is_symlink()) {
        bail!("--wal-dir: moving the raft log would overwrite {}; move it elsewhere first", taken.display());
    }
    let owner = data_dir.display().to_string();
    let found = files(&place).with_context(unusable)?;
    let was_interrupted = fs::read_to_string(&mark).is_ok_and(|named| named == owner);
    if let Some(other) = found.iter().find(|file| !was_interrupted || !is_left_by_move(file, &log)) {
        let has_log = found.iter().filter_map(|file| file.file_name()?.to_str()).any(is_segment);
        let place = place.display();
        let other = other.display();
        if has_log && !was_interrupted && !DataDir::is_founded(&data_dir) {
            bail!(
                "--wal-dir: {place} contains a raft log, but the data directory {owner} is empty. Mount the data \
                 directory's disk, or correct the flags. If that disk is lost, move the files in {place} to another \
                 directory and start again. See \"An empty data directory\" in docs/operating/runbook.md"
            );
        }
        bail!("--wal-dir: {place} contains {other}, which is not this member's raft log; specify an empty directory");
    }
    found.iter().filter(|file| **file != mark).try_for_each(|file| remove(file))?;
    access::close_one(&place);
    fs::write(&mark, &owner).with_context(unusable)?;
    if is_there(&log) {
        tracing::info!(from = %log.display(), to = %place.display(), "moving the raft log");
        for file in files(&log)? {
            let copy =
                place.join(file.file_name().context("the raft log directory has an entry with an invalid path")?);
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
    finish(&last, &mark)
}

/// Removes the old log, then the marker file. If the old log is a symlink, its target directory is kept, because it may
/// be the root of a volume.
fn finish(last: &Path, mark: &Path) -> anyhow::Result<()> {
    if last.is_symlink() {
        remove(last)?;
    } else if last.is_dir() {
        // Remove only what was copied.
        files(last)?.iter().try_for_each(|file| remove(file))?;
        if let Err(error) = fs::remove_dir(last) {
            tracing::warn!(path = %last.display(), %error, "can't remove the raft log's old directory");
        }
    }
    remove(mark)
}

/// Whether the member writes other files to this path, which is relative to the data directory.
fn is_needed(path: &Path) -> bool {
    let is_ours = |name: &str| access::is_ours(name) || [NEXT, LAST].contains(&name);
    path.iter().next().is_none_or(|first| first.to_str().is_some_and(is_ours))
}

/// Whether `file` may be left over from an interrupted move of `log`. Some of the copied segments may no longer exist
/// in the log.
fn is_left_by_move(file: &Path, log: &Path) -> bool {
    let name = file.file_name().and_then(|name| name.to_str());
    name.is_some_and(|name| name == MARK || is_segment(name) || log.join(name).is_file())
}

/// Whether `path` exists. A dangling symlink counts as existing.
fn is_there(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok()
}

/// Lists the entries that may belong to a raft log. Subdirectories and hidden files are skipped, because they belong to
/// the volume and not to the log.
fn files(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let entries: io::Result<Vec<_>> = fs::read_dir(directory)?.map(|entry| entry.map(|entry| entry.path())).collect();
    let is_subdirectory = |path: &Path| path.is_dir() && !path.is_symlink();
    let is_ours =
        |path: &PathBuf| !is_subdirectory(path) && path.file_name().is_some_and(|name| !belongs_to_volume(name));
    let mut files: Vec<_> = entries?.into_iter().filter(is_ours).collect();
    files.sort();
    Ok(files)
}

/// Removes a file or symlink, if it exists.
fn remove(path: &Path) -> anyhow::Result<()> {
    if !is_there(path) {
        return Ok(());
    }
    fs::remove_file(path).with_context(|| format!("{} can't be removed", path.display()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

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
        fs::write(place.join("0000000000000001-0000000000000001.log"), "").expect("written");
        fs::write(place.join("photo"), "").expect("written");
        assert!(move_to(&home.data, place).expect_err("not ours").to_string().contains("photo"));
        fs::remove_file(place.join("photo")).expect("it was kept");
        move_to(&home.data, place).expect("moved");
        assert_eq!((entries(&home).as_str(), files(place).expect("there").len()), ("entries", 1));
        // A crash between the two renames.
        fs::write(place.join(MARK), home.data.display().to_string()).expect("written");
        fs::rename(home.data.join(LOG), home.data.join(NEXT)).expect("renamed");
        fs::create_dir(home.data.join(LAST)).expect("made");
        move_to(&home.data, place).expect("moved");
        assert_eq!(entries(&home), "entries");
        assert!(!is_there(&home.data.join(LAST)));
    }

    #[test]
    fn a_volume_with_snapshots_is_accepted_and_made_private() {
        let home = home();
        for place in &home.places {
            fs::create_dir_all(place.join(".snapshot")).expect("made");
            fs::set_permissions(place, fs::Permissions::from_mode(0o777)).expect("opened");
            move_to(&home.data, place).expect("moved");
            assert_eq!(entries(&home), "entries");
            assert_eq!(fs::metadata(place).expect("there").permissions().mode() & 0o777, 0o700);
            assert!(place.join(".snapshot").is_dir());
        }
    }

    /// Regression test: every start with `--wal-dir` used to delete `raft.last`.
    #[test]
    fn an_operators_copies_of_the_log_are_left_alone() {
        for name in [NEXT, LAST] {
            let home = home();
            move_to(&home.data, &home.places[0]).expect("moved");
            let copy = home.data.join(name);
            fs::create_dir(&copy).expect("made");
            fs::write(copy.join("segment"), "saved").expect("written");
            move_to(&home.data, &home.places[0]).expect("nothing to move");
            let error = move_to(&home.data, &home.places[1]).expect_err("in the way").to_string();
            assert!(error.contains(name), "{error}");
            assert!(copy.join("segment").exists());
        }
    }

    #[test]
    fn occupied_wal_dir_is_rejected() {
        let home = home();
        let place = &home.places[0];
        fs::create_dir_all(place).expect("made");
        fs::create_dir(place.join(super::super::LOST_AND_FOUND)).expect("a fresh volume has it");
        fs::write(place.join("photo"), "").expect("written");
        let error = move_to(&home.data, place).expect_err("not ours").to_string();
        assert!(error.contains("photo") && error.contains("specify an empty directory"), "{error}");
        assert_eq!(entries(&home), "entries");
        for inside in ["", "state", "raft/more"] {
            let error = move_to(&home.data, &home.data.join(inside)).expect_err("needed").to_string();
            assert!(error.contains("omit the flag"), "{error}");
        }
    }

    #[test]
    fn a_wal_dir_may_be_inside_the_data_directory_and_hold_other_folders() {
        let home = home();
        move_to(&home.data, &home.data.join(ETCD_LOG)).expect("etcd's default");
        assert!(!is_there(&home.data.join("member")) && !home.data.join(LOG).is_symlink());
        let place = home.data.join("wal");
        fs::create_dir_all(place.join("backup")).expect("made");
        move_to(&home.data, &place).expect("moved");
        assert_eq!(
            (entries(&home).as_str(), home.data.join(LOG).canonicalize().expect("there")),
            ("entries", place.clone())
        );
        assert!(place.join("backup").is_dir());
    }
}
