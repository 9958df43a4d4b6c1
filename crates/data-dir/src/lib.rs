//! The data directory: records which member owns it, and ensures that only one process uses it.
//!
//! This crate is part of the Tailwater server. Other programs should use `tailwater-client`.
//!
//! Start at [`DataDir::lock`], with which a member opens its directory, and at [`Restore`], which fills a new one.
//!
//! The directory may contain unrelated files: it can be a home directory or the root of a volume, or hold backups. Such
//! files are never overwritten or changed.
//!
//! `IDENTITY` is one line of JSON, `{"format":1,"group":{"member_id":"<hex>","cluster_id":"<hex>","founds":<bool>,
//! "members":[{"id":"<hex>","name":"…","peer_urls":["…"],"is_learner":<bool>}]},"check":"<hex>"}`; `check` is the first
//! eight bytes of the SHA-1 of the JSON of `group`, in hex. `members` is the initial membership; later changes to the
//! flags don't affect it. `LOCK` stays locked while the process runs, and has its own format. `raft/` and `state/`
//! belong to the consensus and eventlog crates. `raft` may be a symlink (see `log_place`). For `ETCD_FOLDER`, see
//! `etcd_folder`; for `ETCD_MARKER` and `member/`, `etcd_marker`; and for `FORCED`, `forced`.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use sha1::{Digest, Sha1};
use tailwater_consensus::first_start::{Beginning, Founding, Identity, Told};
use tailwater_model::{Member, MemberId};

use self::lock_file::{LOCK_FILE, LockFile};

mod access;
pub mod choice;
pub mod etcd_folder;
pub mod etcd_marker;
pub mod forced;
pub mod ids;
pub mod kept;
pub mod lock_file;
pub mod log_label;
pub mod log_owner;
pub mod log_place;
pub mod old_data;
mod owner;
mod restore;

pub use self::access::{keep_new_files_private, original_umask};
pub use self::owner::owner_in_cluster;
pub use self::restore::Restore;

const FORMAT: u32 = 1;
/// The file that says which member owns the directory.
pub const IDENTITY_FILE: &str = "IDENTITY";
/// Temporary name for the identity file while it is being written.
const IDENTITY_STAGED: &str = "IDENTITY.tmp";
/// Directory for the certificates generated on first start.
pub const CERTIFICATES: &str = "fixtures";
/// The file that names the mount point of the member's archive.
pub const ARCHIVE_MOUNT_FILE: &str = "ARCHIVE_MOUNT";
/// Path of the database in an etcd data directory.
pub const ETCD_DATABASE: &str = "member/snap/db";
/// Path of the write-ahead log in an etcd data directory.
const ETCD_LOG: &str = "member/wal";
/// Directory for files recovered by fsck. It exists even on a fresh volume.
const LOST_AND_FOUND: &str = "lost+found";

/// The data directory can't be used.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// The directory can't be created, locked or written.
    #[error("data directory {path}: {reason}; {}", remedy(reason))]
    Unusable {
        /// The directory.
        path: String,
        /// What the operating system reported.
        reason: std::io::Error,
    },
    /// Another process uses the directory.
    #[error("data directory {path} is used by another process; stop that process or change --data-dir")]
    Locked {
        /// The directory.
        path: String,
    },
    /// The directory holds etcd's data.
    #[error(
        "data directory {path} belongs to etcd; stop etcd, convert the directory with `tailwater snapshot restore \
         {path} --data-dir=NEW`, and start with --data-dir=NEW"
    )]
    Etcd {
        /// The directory.
        path: String,
    },
    /// A new member would overwrite a file that it did not write.
    #[error(
        "data directory {path} contains {found:?}, which a new member would overwrite; move it elsewhere or change \
         --data-dir"
    )]
    InTheWay {
        /// The directory.
        path: String,
        /// That file's name.
        found: String,
    },
    /// The directory has a raft log, but no identity.
    #[error(
        "data directory {path} contains a member's data, but its IDENTITY file is missing; put the file back (fsck \
         may have moved it to lost+found), or restore it from a copy of the directory"
    )]
    NoIdentity {
        /// The directory.
        path: String,
    },
    /// A restore into the directory was interrupted.
    #[error(
        "data directory {path} contains files left by an interrupted restore; remove {path}/state if it exists, and \
         restore the backup again. To start without the backup, also remove {path}/{IDENTITY_STAGED}"
    )]
    HalfRestored {
        /// The directory.
        path: String,
    },
    /// The identity has a format that this build does not read.
    #[error(
        "data directory {path} has format {found}, but this build reads format {FORMAT}; use the version that wrote \
         it"
    )]
    Format {
        /// The identity file.
        path: String,
        /// The format that it names.
        found: u32,
    },
    /// The identity can't be read, or is damaged.
    #[error("{path}: {reason}; restore the file from a backup")]
    Corrupt {
        /// The identity file.
        path: String,
        /// What is wrong with it.
        reason: String,
    },
    /// The `LOCK` file of a directory without a member is damaged.
    #[error("{path}: {reason}; the directory is not initialized yet, so move this file elsewhere and start again")]
    CorruptLock {
        /// That file.
        path: String,
        /// What is wrong with it.
        reason: String,
    },
}

/// Suggests what to do about a directory that can't be written.
fn remedy(reason: &std::io::Error) -> &'static str {
    match reason.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => "free some space or change --data-dir",
        ErrorKind::AlreadyExists => "name a directory with --data-dir, not a file",
        ErrorKind::Unsupported => "use a file system with locks (NFS needs a lock daemon), or change --data-dir",
        _ => "make it writable or change --data-dir",
    }
}

/// A data directory that this process has locked.
#[derive(Debug)]
pub enum Locked {
    /// The directory belongs to a member.
    Begun(DataDir),
    /// The directory has not been initialized yet.
    Empty(EmptyDir),
}

/// A member's data directory, which stays locked until this value is dropped.
#[derive(Debug)]
pub struct DataDir {
    /// The IDs of the member and its cluster.
    pub identity: Identity,
    /// Whether this is a founding member, as opposed to one that joined later.
    pub founds: bool,
    /// The initial members, sorted by ID.
    pub members: Vec<Member>,
    /// Whether the directory was already initialized before this start.
    pub is_existing: bool,
    /// The disk ID and the list of founders that this member reported to its peers before the cell was founded.
    pub told: Told,
    _lock: LockFile,
}

/// An uninitialized data directory, which stays locked until this value is dropped.
#[derive(Debug)]
pub struct EmptyDir {
    /// Where the directory is.
    pub path: PathBuf,
    /// The disk ID and the list of founders that this member has reported to its peers so far.
    pub told: Told,
    lock: LockFile,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Stored {
    format: u32,
    group: StoredGroup,
    check: String,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredGroup {
    member_id: String,
    cluster_id: String,
    founds: bool,
    members: Vec<StoredMember>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredMember {
    id: String,
    name: String,
    peer_urls: Vec<String>,
    is_learner: bool,
}

impl DataDir {
    /// Whether the directory has been initialized for a member.
    pub fn is_founded(path: &Path) -> bool {
        path.join(IDENTITY_FILE).exists()
    }

    /// Locks the directory, creating it if necessary.
    ///
    /// # Errors
    /// See [`DataDirError`].
    pub fn lock(path: &Path) -> Result<Locked, DataDirError> {
        let unusable = |reason| DataDirError::Unusable { path: path.display().to_string(), reason };
        fs::create_dir_all(path).map_err(unusable)?;
        old_data::finish(path).map_err(unusable)?;
        let is_existing = Self::is_founded(path);
        if !is_existing {
            refuse_data(path)?;
            // The member would start empty, although its operator expects the backup's data.
            if restore::has_begun(path) {
                return Err(DataDirError::HalfRestored { path: path.display().to_string() });
            }
        }
        let Some(lock) = LockFile::open(path).map_err(unusable)? else {
            return Err(DataDirError::Locked { path: path.display().to_string() });
        };
        access::close(path);
        let told = lock.told().cloned();
        if !is_existing {
            let corrupt = |reason: &str| DataDirError::CorruptLock {
                path: path.join(LOCK_FILE).display().to_string(),
                reason: reason.to_owned(),
            };
            let told = told.map_err(corrupt)?;
            return Ok(Locked::Empty(EmptyDir { path: path.to_owned(), told, lock }));
        }
        let told = told.unwrap_or_else(|reason| {
            // Not fatal: only peers that start with an empty directory need this record.
            tracing::warn!(
                reason,
                "the LOCK file is damaged, so its record of the cluster's initial bootstrap is lost; continuing \
                 without it"
            );
            Told::default()
        });
        let Beginning { identity, founds, members } = read(&path.join(IDENTITY_FILE))?;
        Ok(Locked::Begun(Self { identity, founds, members, is_existing, told, _lock: lock }))
    }

    /// Creates the data directory of a founding member. `fill` writes the data first, and the identity is written last,
    /// so a server never starts from an incomplete directory.
    ///
    /// # Errors
    /// See [`DataDirError`]. Also fails if the directory already holds a member's data, or if `fill` fails. Files that
    /// `fill` has written are not removed.
    pub fn found<T>(path: &Path, founding: &Founding, fill: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
        let restore = Restore::begin(path)?;
        let filled = fill()?;
        restore.finish(founding)?;
        Ok(filled)
    }

    /// Removes the store that the `fill` of [`DataDir::found`] has begun. Only that function may call this.
    ///
    /// # Errors
    /// Fails if a file can't be removed.
    pub fn discard_restore(path: &Path) -> std::io::Result<()> {
        let state = path.join("state");
        if state.exists() {
            fs::remove_dir_all(state)?;
        }
        fs::remove_file(path.join(IDENTITY_STAGED))
    }

    /// Creates the directory if necessary, and checks that a restore may use it.
    ///
    /// # Errors
    /// See [`DataDir::found`].
    pub(crate) fn check_vacant(path: &Path) -> anyhow::Result<()> {
        fs::create_dir_all(path)
            .map_err(|reason| DataDirError::Unusable { path: path.display().to_string(), reason })?;
        if let Some(found) = [IDENTITY_FILE, LOCK_FILE].into_iter().find(|name| path.join(name).exists()) {
            return Err(occupied(path, found));
        }
        Ok(refuse_data(path)?)
    }
}

impl EmptyDir {
    /// Records the disk ID and founders that this member will report to its peers. The record is durable on return.
    ///
    /// # Errors
    /// Fails if the directory can't be written.
    pub fn tell(&mut self, told: Told) -> Result<(), DataDirError> {
        let written = self.lock.write(told.clone()).and_then(|()| File::open(&self.path)?.sync_all());
        written.map_err(|reason| DataDirError::Unusable { path: self.path.display().to_string(), reason })?;
        self.told = told;
        Ok(())
    }

    /// Initializes the directory for a member. The change is durable on return.
    ///
    /// # Errors
    /// Fails if the directory can't be written.
    pub fn begin(self, beginning: Beginning) -> Result<DataDir, DataDirError> {
        let Self { path, told, lock } = self;
        write(&path, &path.join(IDENTITY_FILE), &beginning)
            .map_err(|reason| DataDirError::Unusable { path: path.display().to_string(), reason })?;
        let Beginning { identity, founds, members } = beginning;
        Ok(DataDir { identity, founds, members, is_existing: false, told, _lock: lock })
    }
}

/// Checks that a directory can be opened for reading: it must hold a member's data, and the raft log must belong to
/// that member.
///
/// # Errors
/// Fails if either check fails. The message gives the reason.
pub fn check_readable(path: &Path) -> anyhow::Result<()> {
    let lacks = |what| format!("{} is not a member's data directory: it has {what}", path.display());
    let is_state = |entry: fs::DirEntry| {
        entry.file_name().to_str().is_some_and(is_written_here) && entry.path().join("CURRENT").exists()
    };
    anyhow::ensure!(DataDir::is_founded(path), lacks("no IDENTITY file"));
    anyhow::ensure!(has_raft_log(path) || fs::read_dir(path)?.flatten().any(is_state), lacks("no state or raft log"));
    // A damaged identity must not prevent a recovery.
    if let Ok(Beginning { identity, .. }) = read(&path.join(IDENTITY_FILE)) {
        log_label::check(path, identity)?;
    }
    log_owner::check(path)
}

/// Moves the contents of the directory `from` into the data directory. The move is durable on return.
pub fn move_contents(from: &Path, path: &Path) -> std::io::Result<()> {
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        fs::rename(from.join(&name), path.join(&name))?;
    }
    File::open(path)?.sync_all()
}

/// Returns the error for a restore into a directory that already belongs to a member.
pub fn has_member(path: &Path) -> anyhow::Error {
    occupied(path, IDENTITY_FILE)
}

/// Returns the error for a restore into a directory that already contains the entry `found`. The message starts with
/// the same words as etcdutl's.
fn occupied(path: &Path, found: &str) -> anyhow::Error {
    let path = path.display().to_string();
    anyhow::anyhow!("data-dir {path:?} not empty or could not be read: it contains {found:?}; change --data-dir")
}

/// Whether a member stores data under this name in its directory. Excludes the identity and lock files.
pub fn is_written_here(name: &str) -> bool {
    let is_generation = |suffix: &str| suffix.starts_with("generation") || suffix.parse::<u64>().is_ok();
    matches!(name, "raft" | "state") || name.strip_prefix("state.").is_some_and(is_generation)
}

/// Rejects a directory that has no identity but contains member data, etcd data, or files that a new member would
/// overwrite.
fn refuse_data(path: &Path) -> Result<(), DataDirError> {
    if path.join(ETCD_DATABASE).exists() || path.join(ETCD_LOG).exists() {
        return Err(DataDirError::Etcd { path: path.display().to_string() });
    }
    if restore::is_running(path) {
        return Err(DataDirError::Locked { path: path.display().to_string() });
    }
    // A new member writes its identity first, so a raft log without an identity means that the identity is missing. A
    // restore writes the identity last, so a store without one means that a restore was interrupted.
    if has_raft_log(path) {
        return Err(DataDirError::NoIdentity { path: path.display().to_string() });
    }
    let state = path.join("state");
    let has_begun = path.join(IDENTITY_STAGED).exists() && state.exists();
    if has_begun || ["FORMAT.new", "FORMAT", "CURRENT"].iter().any(|file| state.join(file).exists()) {
        return Err(DataDirError::HalfRestored { path: path.display().to_string() });
    }
    let unusable = |reason| DataDirError::Unusable { path: path.display().to_string(), reason };
    for entry in fs::read_dir(path).map_err(unusable)? {
        let entry = entry.map_err(unusable)?;
        let found = entry.file_name().to_string_lossy().into_owned();
        if is_written_here(&found) && !is_fresh_volume(&entry.path()) {
            return Err(DataDirError::InTheWay { path: path.display().to_string(), found });
        }
    }
    Ok(())
}

/// Whether `path` is an empty directory, such as the mount point of a dedicated disk for the raft log.
fn is_fresh_volume(path: &Path) -> bool {
    fs::read_dir(path)
        .is_ok_and(|mut entries| entries.all(|entry| entry.is_ok_and(|entry| belongs_to_volume(&entry.file_name()))))
}

/// Whether a newly created volume may contain this entry: `lost+found`, or a hidden entry such as `.snapshot` or
/// `.zfs`.
fn belongs_to_volume(name: &OsStr) -> bool {
    name == LOST_AND_FOUND || name.as_encoded_bytes().starts_with(b".")
}

/// Whether this is the name of a raft log segment.
fn is_segment(name: &str) -> bool {
    let numbers = name.strip_suffix(".log").and_then(|name| name.split_once('-'));
    numbers.is_some_and(|(a, b)| [a, b].iter().all(|hex| hex.len() == 16 && u64::from_str_radix(hex, 16).is_ok()))
}

/// Whether the directory contains raft log segments. A subdirectory named `raft` isn't sufficient evidence, because it
/// could belong to another program.
pub fn has_raft_log(path: &Path) -> bool {
    let files = fs::read_dir(path.join("raft")).into_iter().flatten().flatten();
    files.into_iter().any(|file| file.file_name().to_str().is_some_and(is_segment))
}

fn read(file: &Path) -> Result<Beginning, DataDirError> {
    let corrupt = |reason: String| DataDirError::Corrupt { path: file.display().to_string(), reason };
    let text = fs::read_to_string(file).map_err(|error| corrupt(error.to_string()))?;
    let stored: Stored = serde_json::from_str(&text).map_err(|error| corrupt(error.to_string()))?;
    if stored.format != FORMAT {
        return Err(DataDirError::Format { path: file.display().to_string(), found: stored.format });
    }
    if stored.check != check(&stored.group).map_err(|error| corrupt(error.to_string()))? {
        return Err(corrupt("checksum mismatch".into()));
    }
    let hex = |text: &str| u64::from_str_radix(text, 16).map_err(|error| corrupt(error.to_string()));
    let StoredGroup { member_id, cluster_id, founds, members } = stored.group;
    let identity = Identity { member_id: hex(&member_id)?, cluster_id: hex(&cluster_id)? };
    let member = |StoredMember { id, name, peer_urls, is_learner }: StoredMember| {
        Ok(Member { id: MemberId(hex(&id)?), name, peer_urls, is_learner, ..Default::default() })
    };
    let members = members.into_iter().map(member).collect::<Result<_, DataDirError>>()?;
    Ok(Beginning { identity, founds, members })
}

/// Writes the identity file durably: syncs the file, renames it, then syncs the directory.
fn write(directory: &Path, file: &Path, beginning: &Beginning) -> std::io::Result<()> {
    let member = |member: &Member| StoredMember {
        id: format!("{:x}", member.id.0),
        name: member.name.clone(),
        peer_urls: member.peer_urls.clone(),
        is_learner: member.is_learner,
    };
    let group = StoredGroup {
        member_id: format!("{:x}", beginning.identity.member_id),
        cluster_id: format!("{:x}", beginning.identity.cluster_id),
        founds: beginning.founds,
        members: beginning.members.iter().map(member).collect(),
    };
    let check = check(&group)?;
    let text = serde_json::to_string(&Stored { format: FORMAT, group, check })?;
    let staged = directory.join(IDENTITY_STAGED);
    let mut out = File::create(&staged)?;
    out.write_all(text.as_bytes())?;
    out.write_all(b"\n")?;
    out.sync_all()?;
    fs::rename(staged, file)?;
    File::open(directory)?.sync_all()
}

/// Creates a file in `directory`. It is durable on return.
fn create_file(directory: &Path, name: &str, text: &str) -> std::io::Result<()> {
    let mut file = File::create(directory.join(name))?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    File::open(directory)?.sync_all()
}

/// Computes the checksum stored alongside a value: the first eight bytes of the SHA-1 of its JSON, in hex.
pub(crate) fn check(value: &impl Serialize) -> serde_json::Result<String> {
    let digest = Sha1::digest(serde_json::to_string(value)?);
    Ok(digest[..8].iter().map(|byte| format!("{byte:02x}")).collect())
}

#[cfg(test)]
mod tests;
