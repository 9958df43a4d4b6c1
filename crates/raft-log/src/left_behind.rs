//! Records the two outcomes of `--force-new-cluster` that must outlast a restart.
//!
//! The peers that this member left behind weren't removed, and their cell may still be running. They must never get a
//! removal notice, which would stop them permanently. And a member that has yielded to the other side must not serve
//! its own data again just because that side is down.
//!
//! Each record is an empty file, named with a prefix and the peer's ID as 16 hex digits.

use super::side_files::note;
use super::{Disk, RaftLog, RaftLogError};

const LEFT_BEHIND: &str = "left-behind-";
const YIELDED_TO: &str = "yielded-to-";

impl RaftLog {
    /// Records that this member continues without `members`. Durable on return.
    ///
    /// # Errors
    /// Fails with `Io` if a disk operation fails, after which all writes fail with `Failed`.
    pub fn note_left_behind(&mut self, members: &[u64]) -> Result<(), RaftLogError> {
        self.guarded(|log| members.iter().try_for_each(|id| note(&*log.disk, &file_name(LEFT_BEHIND, *id))))
    }

    /// Returns the IDs of the members that `--force-new-cluster` left behind.
    ///
    /// # Errors
    /// Fails with `Io` if the directory can't be read.
    pub fn left_behind(disk: &dyn Disk) -> Result<Vec<u64>, RaftLogError> {
        ids(disk, LEFT_BEHIND)
    }

    /// Records that this member has yielded to the side of `member`, or with `None` that it takes part again. Durable
    /// on return.
    ///
    /// # Errors
    /// Fails with `Io` if a disk operation fails, after which all writes fail with `Failed`.
    pub fn note_yielded_to(&mut self, member: Option<u64>) -> Result<(), RaftLogError> {
        self.guarded(|log| {
            if let Some(id) = member {
                return note(&*log.disk, &file_name(YIELDED_TO, id));
            }
            for id in ids(&*log.disk, YIELDED_TO)? {
                let name = file_name(YIELDED_TO, id);
                log.disk.remove(&name).map_err(RaftLogError::io(&name, "remove"))?;
                log.disk.sync_dir().map_err(RaftLogError::io("", "sync directory"))?;
            }
            Ok(())
        })
    }

    /// Returns the ID of the member to whose side this one has yielded.
    ///
    /// # Errors
    /// Fails with `Io` if the directory can't be read.
    pub fn yielded_to(disk: &dyn Disk) -> Result<Option<u64>, RaftLogError> {
        Ok(ids(disk, YIELDED_TO)?.pop())
    }
}

fn file_name(prefix: &str, id: u64) -> String {
    format!("{prefix}{id:016x}")
}

fn ids(disk: &dyn Disk, prefix: &str) -> Result<Vec<u64>, RaftLogError> {
    let names = disk.list().map_err(RaftLogError::io("", "list"))?;
    let id = |name: &String| u64::from_str_radix(name.strip_prefix(prefix)?, 16).ok();
    Ok(names.iter().filter_map(id).collect())
}
