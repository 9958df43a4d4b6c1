//! The `LOCK` file. A process must lock this file to use the data directory. The file also records the disk ID and the
//! list of founders that the member reported to its peers before the cell was founded.
//!
//! Each line is JSON, `{"told":{"disk":"<hex>","founders":[{"name":"…","id":"<hex>","disk":"<hex>"}]},"check":"<hex>"}`, with
//! `check` as in `IDENTITY`. The last line wins. Older versions lock the same file and truncate it.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{ErrorKind, Read as _, Write as _};
use std::path::Path;

use serde::{Deserialize, Serialize};
use tailwater_consensus::first_start::{Founder, Told};
use tailwater_model::MemberId;

use crate::check;

/// The name of the file in the data directory.
pub const LOCK_FILE: &str = "LOCK";
/// The prefix of every line.
const LINE_START: &[u8] = b"{\"told\":";

#[derive(Serialize, Deserialize)]
struct Line {
    told: StoredTold,
    check: String,
}

#[derive(Serialize, Deserialize)]
struct StoredTold {
    disk: String,
    founders: Vec<StoredFounder>,
}

#[derive(Serialize, Deserialize)]
struct StoredFounder {
    name: String,
    id: String,
    disk: String,
}

/// The lock file. The lock is held until this value is dropped.
#[derive(Debug)]
pub(crate) struct LockFile {
    file: File,
    told: Result<Told, String>,
}

impl LockFile {
    /// Opens and locks the file. Returns `None` if another process holds the lock.
    ///
    /// # Errors
    /// Fails if the file can't be opened or read.
    pub(crate) fn open(directory: &Path) -> std::io::Result<Option<Self>> {
        let path = directory.join(LOCK_FILE);
        let mut file = OpenOptions::new().read(true).append(true).create(true).open(path)?;
        if !is_free(file.try_lock())? {
            return Ok(None);
        }
        let mut text = Vec::new();
        file.read_to_end(&mut text)?;
        // A killed process may leave an incomplete line. It is safe to drop, because no peer has seen its contents.
        let whole = text.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        let unfinished = &text[whole..];
        if !unfinished.iter().zip(LINE_START).all(|(found, own)| found == own) {
            return Ok(Some(Self { file, told: Err("the file has content that tailwater did not write".into()) }));
        }
        if !unfinished.is_empty() {
            file.set_len(whole as u64)?;
        }
        let last = text[..whole].split(|byte| *byte == b'\n').rfind(|line| !line.is_empty());
        let told = last.map_or(Ok(Told::default()), read);
        Ok(Some(Self { file, told }))
    }

    /// # Errors
    /// Fails if the file is corrupt.
    pub(crate) fn told(&self) -> Result<&Told, &str> {
        self.told.as_ref().map_err(String::as_str)
    }

    /// Appends the disk ID and founders that this member will report to its peers. The record is durable on return.
    ///
    /// # Errors
    /// Fails if the file can't be written. The caller must then not report `told` to any peer.
    pub(crate) fn write(&mut self, told: Told) -> std::io::Result<()> {
        let founder = |founder: &Founder| StoredFounder {
            name: founder.name.clone(),
            id: format!("{:x}", founder.id.0),
            disk: format!("{:x}", founder.disk),
        };
        let stored =
            StoredTold { disk: format!("{:x}", told.disk), founders: told.founders.iter().map(founder).collect() };
        let check = check(&stored)?;
        let mut line = serde_json::to_string(&Line { told: stored, check })?;
        line.push('\n');
        self.file.write_all(line.as_bytes())?;
        self.file.sync_all()?;
        self.told = Ok(told);
        Ok(())
    }
}

/// Interprets the result of `try_lock`: true if this process got the lock, false if another process holds it.
///
/// # Errors
/// Fails if the file system doesn't support locks.
fn is_free(locked: Result<(), TryLockError>) -> std::io::Result<bool> {
    match locked {
        Ok(()) => Ok(true),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(reason)) => {
            let text = format!("its {LOCK_FILE} file can't be locked: {reason}");
            Err(std::io::Error::new(ErrorKind::Unsupported, text))
        }
    }
}

fn read(line: &[u8]) -> Result<Told, String> {
    let Line { told, check: stored } = serde_json::from_slice(line).map_err(|error| error.to_string())?;
    if stored != check(&told).map_err(|error| error.to_string())? {
        return Err("checksum mismatch".into());
    }
    let hex = |text: &str| u64::from_str_radix(text, 16).map_err(|error| error.to_string());
    let founder = |founder: StoredFounder| {
        Ok(Founder { name: founder.name, id: MemberId(hex(&founder.id)?), disk: hex(&founder.disk)? })
    };
    let founders = told.founders.into_iter().map(founder).collect::<Result<_, String>>()?;
    Ok(Told { disk: hex(&told.disk)?, founders })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::DataDirError;

    fn told(disk: u64) -> Told {
        Told { disk, founders: vec![Founder { name: "a".into(), id: MemberId(0xa1), disk }] }
    }

    fn open(directory: &Path) -> LockFile {
        LockFile::open(directory).expect("readable").expect("nobody else has it")
    }

    #[test]
    fn promises_survive_a_restart() {
        let directory = tempfile::tempdir().expect("a directory");
        let mut file = open(directory.path());
        assert_eq!(file.told(), Ok(&Told::default()));
        file.write(told(1)).expect("written");
        file.write(told(2)).expect("written");
        assert!(LockFile::open(directory.path()).expect("readable").is_none(), "one process at a time");
        drop(file);
        assert_eq!(open(directory.path()).told(), Ok(&told(2)));
    }

    /// NFS without a lock daemon returns ENOLCK to every process.
    #[test]
    fn a_file_system_without_locks_is_not_taken_for_another_process() {
        const ENOLCK: i32 = 37;
        let refused = TryLockError::Error(std::io::Error::from_raw_os_error(ENOLCK));
        let reason = is_free(Err(refused)).expect_err("no lock");
        let error = DataDirError::Unusable { path: "/data".into(), reason }.to_string();
        assert!(error.contains("can't be locked: No locks available") && error.contains("lock daemon"), "{error}");
        assert!(!is_free(Err(TryLockError::WouldBlock)).expect("an answer"));
    }

    #[test]
    fn an_unfinished_line_is_dropped_and_a_damaged_one_is_noticed() {
        let directory = tempfile::tempdir().expect("a directory");
        let mut file = open(directory.path());
        file.write(told(1)).expect("written");
        let path = directory.path().join(LOCK_FILE);
        let first = fs::read(&path).expect("readable");
        file.write(told(2)).expect("written");
        drop(file);
        let both = fs::read(&path).expect("readable");
        for end in first.len()..both.len() {
            fs::write(&path, &both[..end]).expect("written");
            let mut file = open(directory.path());
            assert_eq!(file.told(), Ok(&told(1)), "cut at {end}");
            file.write(told(3)).expect("written");
            drop(file);
            assert_eq!(open(directory.path()).told(), Ok(&told(3)), "cut at {end}");
        }
        for at in 0..first.len() - 1 {
            let mut bad = first.clone();
            bad[at] ^= 1;
            fs::write(&path, &bad).expect("written");
            assert!(open(directory.path()).told().is_err(), "byte {at}: {}", String::from_utf8_lossy(&bad));
        }
    }
}
