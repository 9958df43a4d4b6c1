//! Kept data: files that a member no longer uses, but that may be the last copy of some writes. Only an operator
//! deletes them.
//!
//! The file names in the data directory are the only record of kept data. The problem is therefore still reported after
//! a restart, and clears once the files are deleted.

use std::fs;
use std::path::Path;

/// Name prefix for a replaced member's data directory.
pub(super) const MEMBER: &str = "kept-member-";
/// Name prefix for the snapshot that a mirror takes before copying etcd again.
pub const MIRROR: &str = "kept-mirror-";

/// Lists the kept data for the operator. Returns `None` if there is none.
///
/// # Errors
/// Fails if the directory can't be read.
pub fn describe(data_dir: &Path) -> std::io::Result<Option<String>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(std::path::absolute(data_dir)?)? {
        let entry = entry?;
        let command = match entry.file_name().to_str() {
            Some(name) if name.starts_with(MEMBER) => "export",
            Some(name) if name.starts_with(MIRROR) => "restore",
            _ => continue,
        };
        found.push(format!("{} (read it with `tailwater snapshot {command}`)", entry.path().display()));
    }
    found.sort();
    Ok((!found.is_empty()).then(|| format!("{}. Delete what you don't need", found.join(", "))))
}
