//! Two small files stored next to RocksDB's files: `FORMAT` and `FLUSHED`. `format.rs` describes their contents.
//!
//! `FLUSHED` records what the last flush made durable. RocksDB mistakes a damaged record length in its MANIFEST for the
//! end of the file, and silently loses later flushes, possibly all of them. By then the raft log has been trimmed, so
//! the data can't be replayed. A store is therefore rejected if its state is older than the state recorded in
//! `FLUSHED`.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use tailwater_model::Position;

use super::{LogState, StorageError, format};

const FORMAT_FILE: &str = "FORMAT";
const FLUSHED_FILE: &str = "FLUSHED";
/// The file that names the current MANIFEST.
const CURRENT_FILE: &str = "CURRENT";

/// Creates the directory and its format file, or validates them if they exist.
pub(super) fn check_format(path: &Path) -> Result<(), StorageError> {
    fs::create_dir_all(path).map_err(|error| failed(path, &error))?;
    let file = path.join(FORMAT_FILE);
    let has_database = path.join(CURRENT_FILE).exists();
    let Some(line) = read_if_there(&file)? else {
        if has_database {
            let file = file.display();
            return Err(StorageError::Inconsistent(format!(
                "{file} is missing, but the directory contains a database"
            )));
        }
        return replace(path, FORMAT_FILE, &format::format_line(format::FORMAT));
    };
    let Some(found) = format::parse_format_line(&line) else { return Err(damaged(&file)) };
    if found != format::FORMAT {
        let path = path.display().to_string();
        return Err(StorageError::Format { path, found, supported: format::FORMAT });
    }
    if !has_database && has_tables(path).map_err(|error| failed(path, &error))? {
        // RocksDB would treat the directory as new and start empty.
        let path = path.display();
        return Err(StorageError::Inconsistent(format!("{path}: table files exist, but CURRENT is missing")));
    }
    if has_database { check_current(path) } else { Ok(()) }
}

/// Validates the CURRENT file. If it is damaged, RocksDB's own error would misleadingly report that the file it names
/// is missing.
fn check_current(path: &Path) -> Result<(), StorageError> {
    let file = path.join(CURRENT_FILE);
    let named = read_if_there(&file)?.unwrap_or_default();
    let manifest = named.strip_suffix('\n').filter(|name| name.starts_with("MANIFEST-"));
    if manifest.is_some_and(|name| path.join(name).is_file()) {
        return Ok(());
    }
    let file = file.display();
    let named = named.escape_debug();
    Err(StorageError::Inconsistent(format!("{file} at byte 0: \"{named}\" is not an existing MANIFEST")))
}

/// Records the state that a flush has made durable.
pub(super) fn write_flushed(path: &Path, flushed: &LogState) -> Result<(), StorageError> {
    replace(path, FLUSHED_FILE, &format::flushed_line(flushed))
}

/// Rejects a store whose state is older than the last recorded flush. Returns the position of that flush.
pub(super) fn check_flushed(path: &Path, found: &LogState) -> Result<Position, StorageError> {
    let file = path.join(FLUSHED_FILE);
    let Some(line) = read_if_there(&file)? else { return Ok(Position(0)) };
    let Some((applied, merge_point)) = format::parse_flushed_line(&line) else { return Err(damaged(&file)) };
    if found.applied >= applied && found.merge_point >= merge_point {
        return Ok(applied);
    }
    let manifest = read_if_there(&path.join(CURRENT_FILE))?.unwrap_or_default();
    let manifest = path.join(manifest.trim_end());
    Err(StorageError::Inconsistent(format!(
        "{} has applied position {} and merge point {}, but {applied} and {merge_point} were flushed: the file is \
         damaged or was replaced by an older one",
        manifest.display(),
        found.applied,
        found.merge_point,
    )))
}

pub(super) fn failed(path: &Path, error: &io::Error) -> StorageError {
    StorageError::Engine(format!("{}: {error}", path.display()))
}

/// Returns the free space of the disk that holds `path`.
pub(super) fn free_bytes(path: &Path) -> io::Result<u64> {
    let space = rustix::fs::statvfs(path)?;
    Ok(space.f_bavail.saturating_mul(space.f_frsize))
}

pub(super) fn damaged(file: &Path) -> StorageError {
    StorageError::Inconsistent(format!("{}: the line does not match its checksum", file.display()))
}

pub(super) fn read_if_there(file: &Path) -> Result<Option<String>, StorageError> {
    match fs::read(file) {
        // A damaged file may not be valid UTF-8. The checksum catches any replaced bytes.
        Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failed(file, &error)),
    }
}

fn has_tables(path: &Path) -> io::Result<bool> {
    for entry in fs::read_dir(path)? {
        if entry?.path().extension().is_some_and(|extension| extension == "sst") {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Replaces a file atomically and durably.
pub(super) fn replace(path: &Path, name: &str, line: &str) -> Result<(), StorageError> {
    let new = path.join(format!("{name}.new"));
    let write = || {
        let mut file = File::create(&new)?;
        file.write_all(line.as_bytes())?;
        file.sync_all()?;
        fs::rename(&new, path.join(name))?;
        File::open(path)?.sync_all()
    };
    write().map_err(|error: io::Error| failed(&new, &error))
}
