//! Tracks which directory holds the state.
//!
//! A member's initial state is in the directory `state`, generation 0. A copy of another member's state is assembled in
//! `state.n`, where n is the next free number. The file `state.generation` names the current generation, and replacing
//! it atomically and durably performs the switch. A crash before the switch leaves the old state and a resumable copy;
//! a crash after it leaves the new state.
//!
//! A directory's name doesn't prove that it is ours: an operator may have run `cp -r state state.1`. So unfinished
//! copies and replaced states are marked with an empty file, named `DISPOSABLE-` followed by the directory's name, and
//! only marked directories are reused or removed. The current state has no such file. If an operator copies a
//! disposable directory, the file's name won't match the new directory's name.
//!
//! At the switch, `state.generation` also records the position of the installed state, since the raft log still ends
//! below that position. A startup that finds this note may reset the raft log to that position.
//! [`EventLog::installed_settled`](super::EventLog::installed_settled) removes the note.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tailwater_model::{Position, Term};

use super::hold::Holds;
use super::{EventLog, EventLogConfig, StorageError, files, format};

const MARKER_SUFFIX: &str = "generation";
const DISPOSABLE_PREFIX: &str = "DISPOSABLE-";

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

/// State shared by all generations.
pub(super) struct Home {
    /// The caller's configuration. Its path points to generation 0.
    pub(super) config: EventLogConfig,
    /// The contents of `state.generation`. Locked while the file is replaced.
    pub(super) marker: Mutex<Marker>,
    pub(super) holds: Arc<Holds>,
    /// Set while a [`super::Staging`] or the resulting `Staged` exists.
    pub(super) is_staging: Arc<AtomicBool>,
    /// Whether a purge of the raft log was requested and hasn't begun yet.
    purge_wanted: AtomicBool,
}

impl Home {
    pub(super) fn new(config: EventLogConfig, marker: Marker) -> Self {
        Self {
            config,
            marker: Mutex::new(marker),
            holds: Arc::default(),
            is_staging: Arc::default(),
            purge_wanted: AtomicBool::new(false),
        }
    }
}

impl EventLog {
    /// Asks the owner of the raft log to purge the applied entries, which may hold deleted values. Doesn't wait.
    pub fn request_purge(&self) {
        self.home.purge_wanted.store(true, Ordering::Release);
    }

    /// Returns whether a purge was requested since the last call.
    #[must_use]
    pub fn take_purge_request(&self) -> bool {
        self.home.purge_wanted.swap(false, Ordering::AcqRel)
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

/// Reads `state.generation` and checks that the directory it names exists.
pub(super) fn read(path: &Path) -> Result<Marker, StorageError> {
    let file = with_suffix(path, MARKER_SUFFIX);
    let found = files::read_if_there(&file)?;
    let marker = match &found {
        Some(line) => format::parse_generation_line(line).ok_or_else(|| files::damaged(&file))?,
        None => Marker::default(),
    };
    let directory = directory_of(path, marker.number);
    // A missing state directory must not be mistaken for a new member.
    let was_there = found.is_some() || !numbers_beside(path)?.is_empty();
    if was_there && !directory.is_dir() {
        let file = file.display();
        let directory = directory.display();
        let says = if found.is_some() { "names" } else { "is missing, so the state should be in" };
        return Err(StorageError::Inconsistent(format!("{file} {says} {directory}, but there is no such directory")));
    }
    Ok(marker)
}

/// Replaces `state.generation`. On return, the file and the generation's directory entry are durable.
pub(super) fn write(path: &Path, marker: &Marker) -> Result<(), StorageError> {
    let file = with_suffix(path, MARKER_SUFFIX);
    let name = file.file_name().and_then(OsStr::to_str);
    let name = name.ok_or_else(|| StorageError::Engine(format!("{}: not a name", file.display())))?;
    files::replace(parent_of(path), name, &format::generation_line(marker))
}

/// Returns the generation number to use for a copy: the unfinished copy's number if there is one, or else the first
/// free number above `current`.
pub(super) fn next_number(path: &Path, current: u64) -> Result<u64, StorageError> {
    let taken = numbers_beside(path)?;
    let is_unfinished = |number: &u64| *number > current && is_disposable(&directory_of(path, *number));
    let unfinished = taken.iter().copied().filter(is_unfinished).min();
    let free = (current + 1..u64::MAX).find(|number| !taken.contains(number));
    Ok(unfinished.or(free).expect("numbers don't run out"))
}

/// Returns a generation number above `current` that no copy is using, including a copy that hasn't created its
/// directory yet.
pub(super) fn number_above_copies(path: &Path, current: u64) -> Result<u64, StorageError> {
    let taken = numbers_beside(path)?;
    let is_ours = |number: &u64| is_disposable(&directory_of(path, *number));
    let highest = taken.iter().copied().filter(is_ours).fold(current, u64::max);
    Ok((highest + 1..u64::MAX).filter(|number| !taken.contains(number)).nth(1).expect("numbers don't run out"))
}

/// Removes the replaced generations that an earlier run left behind. Keeps an unfinished copy.
pub(super) fn remove_others(path: &Path, current: u64) {
    // A crash during a switch leaves both directories marked.
    unmark(&directory_of(path, current));
    let mut numbers = numbers_beside(path).unwrap_or_default();
    numbers.push(0);
    for number in numbers.into_iter().filter(|number| *number != current) {
        let directory = directory_of(path, number);
        if directory.is_dir() && !is_disposable(&directory) {
            tracing::info!(path = %directory.display(), "ignoring a directory that this member doesn't use");
        } else if number < current
            && let Err(error) = remove_if_disposable(&directory)
        {
            tracing::warn!(path = %directory.display(), %error, "failed to delete the old state directory");
        }
    }
}

/// Creates a disposable directory if it doesn't already exist. Fails if the name is taken by anything else.
pub(super) fn create_disposable(directory: &Path) -> io::Result<()> {
    if is_disposable(directory) {
        return Ok(());
    }
    fs::create_dir(directory)?;
    // Remove the directory if it can't be marked. Otherwise, on a full disk, each attempt would leave an empty
    // directory behind.
    mark_disposable(directory).inspect_err(|_| drop(fs::remove_dir(directory)))
}

/// Allows the directory to be removed whenever it isn't the current generation. Durable on return.
pub(super) fn mark_disposable(directory: &Path) -> io::Result<()> {
    File::create(mark_of(directory))?;
    File::open(directory)?.sync_all()
}

/// Removes the `DISPOSABLE-` file from the current generation, so that an operator's copies don't inherit it.
pub(super) fn unmark(directory: &Path) {
    // The current generation is never removed, even if it stays marked. The next startup retries.
    fs::remove_file(mark_of(directory)).ok();
}

/// Removes a directory if it has a matching `DISPOSABLE-` file. That file is deleted last, so that an interrupted
/// removal can be resumed.
pub(super) fn remove_if_disposable(directory: &Path) -> io::Result<()> {
    if !is_disposable(directory) {
        return Ok(());
    }
    let mark = mark_of(directory);
    if directory.is_symlink() {
        // Remove only the symlink. An operator created it, and its target may contain other files.
        return fs::remove_file(directory);
    }
    for entry in fs::read_dir(directory)? {
        let file = entry?.path();
        if file != mark && file.is_file() {
            fs::remove_file(file)?;
        }
    }
    fs::remove_dir_all(directory)
}

fn is_disposable(directory: &Path) -> bool {
    mark_of(directory).is_file()
}

fn mark_of(directory: &Path) -> PathBuf {
    directory.join(format!("{DISPOSABLE_PREFIX}{}", directory.file_name().unwrap_or_default().display()))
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
