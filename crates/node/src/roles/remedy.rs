//! Tells the operator what to do about a disk fault that has stopped the write plane. Only the error message is
//! affected.

use anyhow::anyhow;
use tailwater_consensus::StartError;
use tailwater_model::StorageError;

/// The error message that the operating system and RocksDB use for a full disk.
const FULL: &str = "No space left on device";
/// Error messages that indicate corruption in RocksDB, the raft log, rows or the event log's own files.
const DAMAGED: [&str; 4] = ["Corruption", "corrupt at", "checksum", "is damaged"];

/// A disk fault that has a known remedy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Full,
    Damaged,
}

impl Fault {
    fn of_start(error: &StartError) -> Option<Self> {
        match error {
            StartError::Storage(StorageError::Row { .. }) => Some(Self::Damaged),
            StartError::Storage(StorageError::Engine(text) | StorageError::Inconsistent(text))
            | StartError::RaftLog(text)
            | StartError::Config(text) => Self::of_text(text),
            StartError::Storage(StorageError::Format { .. }) | StartError::Removed => None,
        }
    }

    /// Classifies errors that the storage crates expose only as strings.
    fn of_text(text: &str) -> Option<Self> {
        if text.contains(FULL) {
            Some(Self::Full)
        } else {
            DAMAGED.iter().any(|words| text.contains(words)).then_some(Self::Damaged)
        }
    }

    fn remedy(self) -> &'static str {
        match self {
            Self::Full => "; free some space or change --data-dir",
            Self::Damaged => {
                "; keep these files. If the other members have a leader, start this one on an empty disk. Otherwise see \
                 \"Damaged files\" in docs/operating/runbook.md"
            }
        }
    }
}

/// Explains why the write plane can't start, and suggests a fix if one is known.
pub(super) fn for_start(error: &StartError) -> anyhow::Error {
    anyhow!("cannot start raft and storage: {error}{}", Fault::of_start(error).map_or("", Fault::remedy))
}

/// Explains why the write plane has stopped, and suggests a fix if one is known.
pub(super) fn for_stop(reason: &str) -> anyhow::Error {
    anyhow!("raft and storage stopped: {reason}{}", Fault::of_text(reason).map_or("", Fault::remedy))
}

#[cfg(test)]
mod tests {
    use tailwater_model::RowError;

    use super::*;

    #[test]
    fn the_type_of_an_error_decides_where_it_can() {
        let row = StorageError::Row { place: "log/7".into(), source: RowError::Malformed("too short") };
        assert_eq!(Fault::of_start(&row.into()), Some(Fault::Damaged));
        let format = StorageError::Format { path: "/checksum".into(), found: 9, supported: 1 };
        assert_eq!(Fault::of_start(&format.into()), None);
    }

    #[test]
    fn a_full_disk_is_recognized_by_the_systems_text() {
        let full = std::io::Error::from_raw_os_error(28);
        assert_eq!(Fault::of_start(&StartError::RaftLog(format!("append: {full}"))), Some(Fault::Full));
    }
}
