//! Members that this member left behind with `--force-new-cluster`. They weren't removed, and their cell may still be
//! running. So they must not be told that they were removed, which would stop them permanently.
//!
//! Each is recorded as an empty file named `left-behind-` followed by its ID in 16 hex digits.

use super::notes::note;
use super::{Disk, RaftLog, RaftLogError};

const PREFIX: &str = "left-behind-";

impl RaftLog {
    /// Records that this member continues without `members`. Durable on return.
    ///
    /// # Errors
    /// `Io`, after which the log takes no more writes; `Failed`.
    pub fn note_left_behind(&mut self, members: &[u64]) -> Result<(), RaftLogError> {
        self.guarded(|log| members.iter().try_for_each(|id| note(&*log.disk, &format!("{PREFIX}{id:016x}"))))
    }

    /// The members that were left behind.
    ///
    /// # Errors
    /// `Io`.
    pub fn left_behind(disk: &dyn Disk) -> Result<Vec<u64>, RaftLogError> {
        let names = disk.list().map_err(RaftLogError::io("", "list"))?;
        let id = |name: &String| u64::from_str_radix(name.strip_prefix(PREFIX)?, 16).ok();
        Ok(names.iter().filter_map(id).collect())
    }
}
