//! Notices a reset that was done in etcd's way, by deleting the folder `member` in the data directory.
//!
//! A member keeps its data beside that folder, so it would come back with all keys. Under the name `etcd`, it puts a
//! marker into the folder, and then records that in the empty file `ETCD_MARKER`. A folder with etcd's own data gets no
//! marker, because it is a leftover of a move, which the operator may delete.

use std::fs;
use std::io;
use std::path::Path;

use super::{ETCD_DATABASE, create_file};

pub(super) const RECORD_FILE: &str = "ETCD_MARKER";
pub(super) const FOLDER: &str = "member";
const MARKER_FILE: &str = "TAILWATER";
const TEXT: &str =
    "Tailwater keeps its data beside this folder. To reset the member, empty the whole data directory.\n";

/// Whether the folder has the marker.
pub(super) fn is_there(data_dir: &Path) -> bool {
    data_dir.join(FOLDER).join(MARKER_FILE).exists()
}

/// Whether the marker was written, and has been deleted since.
pub fn is_deleted(data_dir: &Path) -> bool {
    data_dir.join(RECORD_FILE).exists() && !is_there(data_dir)
}

/// Writes the marker under the name `etcd`, and otherwise stops expecting it. A full disk must not prevent a start, so
/// a failure is only logged.
pub fn record(data_dir: &Path, is_named_etcd: bool) {
    if let Err(error) = try_record(data_dir, is_named_etcd) {
        tracing::warn!(path = %data_dir.display(), %error, "can't mark the folder `member` in the data directory");
    }
}

fn try_record(data_dir: &Path, is_named_etcd: bool) -> io::Result<()> {
    let record = data_dir.join(RECORD_FILE);
    if !is_named_etcd || data_dir.join(ETCD_DATABASE).exists() {
        return if record.exists() { fs::remove_file(record) } else { Ok(()) };
    }
    if record.exists() && is_there(data_dir) {
        return Ok(());
    }
    let folder = data_dir.join(FOLDER);
    fs::create_dir_all(&folder)?;
    create_file(&folder, MARKER_FILE, TEXT)?;
    // The record must not outlast a power cut without the folder.
    fs::File::open(data_dir)?.sync_all()?;
    create_file(data_dir, RECORD_FILE, "")
}

/// Tells the operator of a directory whose marker [is deleted](is_deleted) what happened, and what to do.
pub fn describe_deletion(data_dir: &Path) -> String {
    format!(
        "the folder {} was deleted or emptied, but this member keeps its keys beside it, and still has them all. To \
         reset the member, empty all of {}",
        data_dir.join(FOLDER).display(),
        data_dir.display()
    )
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;

    #[test]
    fn only_a_folder_that_was_marked_counts_as_deleted() {
        let home = tempfile::tempdir().unwrap();
        let data_dir = home.path();
        let counts_after_a_start = |is_named_etcd| {
            record(data_dir, is_named_etcd);
            assert!(!is_deleted(data_dir));
            fs::remove_dir_all(data_dir.join(FOLDER)).ok();
            is_deleted(data_dir)
        };
        assert_eq!([false, true, true, false].map(counts_after_a_start), [false, true, true, false]);
        fs::create_dir_all(data_dir.join("member/snap")).unwrap();
        fs::write(data_dir.join(ETCD_DATABASE), "").unwrap();
        assert!(!counts_after_a_start(true), "it was left by a move from etcd");
    }
}
