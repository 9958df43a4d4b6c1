//! Makes the data readable only by its owner, because it may include every Secret of a Kubernetes cluster.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::OnceLock;

use rustix::fs::Mode;

use super::forced::FORCED_FILE;
use super::{
    ARCHIVE_MOUNT_FILE, CERTIFICATES, IDENTITY_FILE, IDENTITY_STAGED, LOCK_FILE, etcd_folder, etcd_marker,
    is_written_here,
};

/// Permission bits for group and others.
const OTHERS: u32 = 0o077;

/// The umask that this process started with, if it has been changed.
static ORIGINAL_UMASK: OnceLock<Mode> = OnceLock::new();

/// Sets the umask so that this process creates directories with mode 0700 and files with mode 0600. There is no other
/// way to control the permissions of RocksDB's files.
pub fn keep_new_files_private() {
    ORIGINAL_UMASK.get_or_init(|| rustix::process::umask(Mode::from_raw_mode(OTHERS)));
}

/// Returns the umask that was in effect before [`keep_new_files_private`]. It still applies to files that hold no data.
pub fn original_umask() -> Option<Mode> {
    ORIGINAL_UMASK.get().copied()
}

/// Removes group and world access from files that earlier versions created. A data directory with unrelated files may
/// be a volume or a home directory. In that case only our own files are changed, and loose permissions on the directory
/// itself only cause a warning, as in etcd.
pub(super) fn close(data_dir: &Path) {
    let mut is_shared = false;
    let is_own = |name: &str| is_ours(name) || (name == etcd_marker::FOLDER && etcd_marker::is_there(data_dir));
    for entry in fs::read_dir(data_dir).into_iter().flatten().flatten() {
        if entry.file_name().to_str().is_some_and(is_own) { close_one(&entry.path()) } else { is_shared = true }
    }
    if !is_shared {
        close_one(data_dir);
    }
    if let Some(mode) = mode_of(data_dir).filter(|mode| mode & OTHERS != 0) {
        let path = data_dir.display();
        let mode = format!("{mode:03o}");
        tracing::warn!(%path, mode, recommended = "700", "the data directory is accessible to other users");
    }
}

/// Whether `name` is one of the entries that a member creates in its data directory.
pub(super) fn is_ours(name: &str) -> bool {
    let records = [etcd_folder::RECORD_FILE, etcd_marker::RECORD_FILE, FORCED_FILE, ARCHIVE_MOUNT_FILE];
    is_written_here(name)
        || [IDENTITY_FILE, IDENTITY_STAGED, LOCK_FILE, CERTIFICATES].contains(&name)
        || records.contains(&name)
}

/// Removes group and world access from one path. Has no effect if another user owns the file, as on some volumes. This
/// process then relies on the group permissions.
pub(super) fn close_one(path: &Path) {
    if let Some(mode) = mode_of(path).filter(|mode| mode & OTHERS != 0) {
        fs::set_permissions(path, Permissions::from_mode(mode & !OTHERS)).ok();
    }
}

fn mode_of(path: &Path) -> Option<u32> {
    fs::metadata(path).ok().map(|found| found.permissions().mode() & 0o7777)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_our_own_files_are_made_private() {
        let directory = tempfile::tempdir().expect("a directory");
        let open = |name: &str| {
            let path = directory.path().join(name);
            fs::create_dir_all(&path).expect("made");
            fs::set_permissions(path, Permissions::from_mode(0o755)).expect("opened");
        };
        let mode = |name: &str| mode_of(&directory.path().join(name)).expect("it is there");
        let ours = ["raft", "state", "state.3", CERTIFICATES, LOCK_FILE];
        ours.into_iter().chain([""]).for_each(open);
        close(directory.path());
        assert_eq!(ours.map(mode), [0o700; 5]);
        assert_eq!(mode(""), 0o700, "nothing else is there");
        ["raft", "backup", ""].into_iter().for_each(open);
        close(directory.path());
        assert_eq!(["raft", "backup", ""].map(mode), [0o700, 0o755, 0o755]);
    }
}
