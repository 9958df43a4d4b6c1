//! Tracks which directory holds the state.
//!
//! A member's initial state is in the directory `state`, generation 0. A copy of another member's state is assembled in
//! `state.n`, where n is the current generation plus one. The file `state.generation` names the current generation, and
//! replacing it atomically and durably performs the switch. A crash before the switch leaves the old state and a
//! resumable copy; a crash after it leaves the new state. Each startup removes all generations except the current and
//! the next.
//!
//! At the switch, the file also records the position of the installed state, since the raft log still ends below it. A
//! startup that finds this note may reset the raft log to that position.
//! [`EventLog::installed_settled`](super::EventLog::installed_settled) removes the note.

use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

use parking_lot::Mutex;

use super::hold::Holds;
use super::{EventLogConfig, StorageError, files, format};
use crate::{Position, Term};

const MARKER_SUFFIX: &str = "generation";

/// The raft position of a copied state at the time it was installed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Installed {
    /// The applied raft index.
    pub applied: Position,
    /// Term of the entry at `applied`.
    pub term: Term,
}

/// The contents of `state.generation`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Marker {
    pub(super) number: u64,
    /// Set until the raft log has been reset to this position.
    pub(super) installed: Option<Installed>,
}

/// State that all generations share.
pub(super) struct Home {
    /// The caller's configuration. Its path points to generation 0.
    pub(super) config: EventLogConfig,
    /// The marker on disk. Locked while the file is replaced.
    pub(super) marker: Mutex<Marker>,
    pub(super) holds: Arc<Holds>,
    /// Set while a [`super::Staging`] or the resulting `Staged` exists.
    pub(super) is_staging: Arc<AtomicBool>,
    /// The last measured bytes on disk and bytes in use.
    pub(super) disk_bytes: (AtomicU64, AtomicU64),
}

impl Home {
    pub(super) fn new(config: EventLogConfig, marker: Marker) -> Self {
        Self {
            config,
            marker: Mutex::new(marker),
            holds: Arc::default(),
            is_staging: Arc::default(),
            disk_bytes: Default::default(),
        }
    }
}

/// The configuration of one generation.
pub(super) fn config_of(config: &EventLogConfig, number: u64) -> EventLogConfig {
    EventLogConfig { path: directory_of(&config.path, number), ..config.clone() }
}

fn directory_of(path: &Path, number: u64) -> PathBuf {
    if number == 0 { path.to_owned() } else { with_suffix(path, &number.to_string()) }
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".");
    name.push(suffix);
    name.into()
}

/// Returns the directory that contains all generations.
pub(super) fn parent_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Reads the marker and checks that the directory it names exists.
pub(super) fn read(path: &Path) -> Result<Marker, StorageError> {
    let file = with_suffix(path, MARKER_SUFFIX);
    let found = files::read_if_there(&file)?;
    let marker = match &found {
        Some(line) => format::parse_generation_line(line).ok_or_else(|| files::damaged(&file))?,
        None => Marker::default(),
    };
    let directory = directory_of(path, marker.number);
    // A lost state must not be mistaken for a fresh one.
    let was_there = found.is_some() || !numbers_beside(path)?.is_empty();
    if was_there && !directory.is_dir() {
        let (file, directory) = (file.display(), directory.display());
        let says = if found.is_some() { "names" } else { "is missing, which means" };
        return Err(StorageError::Inconsistent(format!("{file} {says} {directory}, but there is no such directory")));
    }
    Ok(marker)
}

/// Replaces the marker. On return, the marker and the generation's directory entry are durable.
pub(super) fn write(path: &Path, marker: &Marker) -> Result<(), StorageError> {
    let file = with_suffix(path, MARKER_SUFFIX);
    let name = file.file_name().and_then(OsStr::to_str);
    let name = name.ok_or_else(|| StorageError::Engine(format!("{}: not a name", file.display())))?;
    files::replace(parent_of(path), name, &format::generation_line(marker))
}

/// Removes every generation except `current` and the next one, which may hold an unfinished copy.
pub(super) fn remove_others(path: &Path, current: u64) {
    let mut numbers = numbers_beside(path).unwrap_or_default();
    numbers.push(0);
    for number in numbers.into_iter().filter(|number| *number != current && *number != current + 1) {
        let directory = directory_of(path, number);
        if directory.is_dir()
            && let Err(error) = fs::remove_dir_all(&directory)
        {
            tracing::warn!(path = %directory.display(), %error, "a replaced state can't be removed");
        }
    }
}

/// Lists the numbers of the generation directories next to `path`.
fn numbers_beside(path: &Path) -> Result<Vec<u64>, StorageError> {
    let parent = parent_of(path);
    if !parent.is_dir() {
        return Ok(Vec::new());
    }
    let mut numbers = Vec::new();
    let failed = |error| files::failed(parent, &error);
    for entry in fs::read_dir(parent).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name();
        let own = path.file_name().and_then(OsStr::to_str).unwrap_or_default();
        let number: Option<u64> =
            name.to_str().and_then(|name| name.strip_prefix(own)?.strip_prefix('.')?.parse().ok());
        numbers.extend(number.filter(|number| *number > 0));
    }
    Ok(numbers)
}
