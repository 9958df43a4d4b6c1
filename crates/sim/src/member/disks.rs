//! Simulates the effects of crashes, operators and faulty devices on a member's disks.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft::eraftpb::HardState;
use tailwater_api::tenants::Quota;
use tailwater_consensus::first_start::{Beginning, Told};
use tailwater_eventlog::{EventLog, EventLogConfig, Founder, RestoredPut};
use tailwater_model::{EventKind, KeyRange, Member as Listed, Revision, StorageError};
use tailwater_raft_log::{Disk as _, FoundLog, LogPoint, RaftLog, RaftLogConfig, RaftLogError, SimDisk, SyncMode};
use tailwater_state::RestoredState;

use super::Member;
use crate::oracle::truth::Truth;

/// A point-in-time copy of a member's disks.
pub(crate) struct SavedDisk {
    log: SimDisk,
    /// A copy of the state directory.
    state: PathBuf,
    told: Told,
    begun: Option<Beginning>,
}

impl Member {
    /// Planted bug: saves the disk's current contents, so that the next crash reverts the disk to them.
    pub(crate) fn remember_disk(&mut self, now: u64) {
        if self.old_disk.as_ref().is_none_or(|(since, _)| now - since > 200_000) {
            self.old_disk = Some((now, self.disk.kill()));
        }
    }

    /// Whether the member suspects that its log is missing entries it has acknowledged.
    pub(crate) fn is_recovering(&self) -> bool {
        self.disk.list().is_ok_and(|names| names.iter().any(|name| name == "cut"))
    }

    /// Returns the index of the last entry on disk.
    pub(crate) fn log_end(&self) -> Option<u64> {
        let found = FoundLog::read(Arc::new(self.disk.kill()), RaftLogConfig::default()).ok()?;
        Some(found.view().last_index())
    }

    /// Whether the log on disk records any entry as committed.
    pub(crate) fn knows_committed(&self) -> bool {
        let opened = RaftLog::open(Arc::new(self.disk.kill()), RaftLogConfig::default());
        opened.is_ok_and(|(_, recovered)| recovered.hard_state.commit > 0)
    }

    /// Simulates a power failure that also destroys the last `bytes` of the synced log. If `noticed` is set, a partial
    /// record remains, so the member can detect the loss. Otherwise the log ends at a record boundary. Does nothing if
    /// the flushed state depends on the lost entries.
    pub(crate) fn lose_synced(&mut self, bytes: usize, noticed: bool) -> bool {
        let Ok(names) = self.disk.list() else { return false };
        let Some(newest) = names.iter().rfind(|name| name.ends_with(".log")) else { return false };
        let Some(mut content) = self.disk.read(newest) else { return false };
        // Skip the preallocated space at the end, which holds no data.
        let end = content.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        content.truncate(end.saturating_sub(bytes));
        let shortened = self.disk.kill();
        shortened.put(newest, &content);
        // Opening the log truncates it, so use a copy.
        let scratch = shortened.kill();
        let Ok((_, recovered)) = RaftLog::open(Arc::new(scratch), RaftLogConfig::default()) else { return false };
        // The partial record must be more than a torn sync mark (the record of how much of the log is synced), because
        // that alone would not make the member suspect data loss.
        let Some(cut) = recovered.cut.filter(|_| recovered.is_recovering) else { return false };
        let state =
            EventLogConfig { path: self.dir.join("state"), memtable_bytes: 1 << 20, block_cache_bytes: 1 << 20 };
        let Ok((state, _)) = EventLog::open(&state) else { return false };
        if recovered.last_index < state.state().applied.0 || state.installed().is_some() {
            return false;
        }
        if !noticed {
            content.truncate(usize::try_from(cut.offset).unwrap_or(usize::MAX));
            shortened.put(newest, &content);
            // Remove this file, because it would reveal the loss.
            drop(shortened.remove("synced"));
        }
        self.disk = shortened;
        true
    }

    /// Copies a stopped member's disks to a new directory in `root`.
    pub(crate) fn save(&self, root: &Path) -> std::io::Result<SavedDisk> {
        let mut names = (0_u32..).map(|number| root.join(format!("saved-{}-{number}", self.id)));
        let state = names.find(|name| !name.exists()).expect("numbers don't run out");
        copy(&self.dir, &state)?;
        Ok(SavedDisk { log: self.disk.kill(), state, told: self.told.clone(), begun: self.begun.clone() })
    }

    /// Rolls a stopped member's disks back to a saved copy.
    pub(crate) fn put_back(&mut self, saved: SavedDisk) -> std::io::Result<()> {
        // A member that never ran has no directory.
        drop(std::fs::remove_dir_all(&self.dir));
        self.disk = saved.log;
        self.told = saved.told;
        self.begun = saved.begun;
        std::fs::rename(saved.state, &self.dir)
    }

    /// Swaps the disks, and therefore the identities, of two stopped members.
    pub(crate) fn exchange_disks(&mut self, other: &mut Self) {
        std::mem::swap(&mut self.id, &mut other.id);
        std::mem::swap(&mut self.disk, &mut other.disk);
        std::mem::swap(&mut self.dir, &mut other.dir);
        std::mem::swap(&mut self.told, &mut other.told);
        std::mem::swap(&mut self.begun, &mut other.begun);
        std::mem::swap(&mut self.saved, &mut other.saved);
    }

    /// Wipes a stopped member's disk.
    pub(crate) fn empty(&mut self) {
        self.disk = SimDisk::new(SyncMode::Honest);
        // A member that never ran has no directory.
        drop(std::fs::remove_dir_all(&self.dir));
        self.told = Told::default();
        self.begun = None;
        self.saved = None;
        self.lacks = None;
        self.old_disk = None;
    }

    /// Restores a stopped member as if from a backup taken at `revision`.
    pub(crate) fn restore(
        &mut self,
        truth: &Truth,
        revision: Revision,
        cell: &[Listed],
        quotas: &[Quota],
    ) -> Result<(), StorageError> {
        self.empty();
        let unpublished = |member: &Listed| Listed { client_urls: Vec::new(), ..member.clone() };
        self.begun = Some(self.founding(cell.iter().map(unpublished).collect()).beginning());
        std::fs::create_dir_all(&self.dir).map_err(|error| StorageError::Engine(error.to_string()))?;
        let mut founder = Founder::new(&self.dir.join("state"), Revision(0))?;
        for event in truth.events(&KeyRange::all(), Revision(2), revision) {
            if event.kind() == EventKind::Delete {
                founder.delete(event.revision(), event.sub(), event.key())?;
                continue;
            }
            let envelope = event.envelope();
            let put = RestoredPut {
                key: event.key(),
                value: event.value(),
                create_revision: envelope.create_revision,
                version: envelope.version,
                lease: envelope.lease,
            };
            founder.put(event.revision(), event.sub(), &put)?;
        }
        let state = RestoredState { digest: b"backup".to_vec(), ..RestoredState::default() };
        let rows = state.to_rows().map_err(|error| StorageError::Engine(error.to_string()))?;
        founder.finish(revision, Revision(0), &[rows, tailwater_state::machine::quota_rows(quotas)].concat()).map(drop)
    }

    /// Planted bug: erases the commit index from a stopped member's log.
    pub(crate) fn forget_commit(&mut self) {
        let forget = || -> Result<SimDisk, RaftLogError> {
            let (log, recovered) = RaftLog::open(Arc::new(self.disk.kill()), RaftLogConfig::default())?;
            let view = log.view();
            let first = recovered.first_index;
            let disk = SimDisk::new(SyncMode::Honest);
            let (mut written, _) = RaftLog::open(Arc::new(disk.clone()), RaftLogConfig::default())?;
            written.reset_to_snapshot(LogPoint { index: first - 1, term: view.term(first - 1)? })?;
            let entries = view.entries(first, recovered.last_index + 1, None)?;
            written.view().stage(&entries);
            written.append(&entries, Some(&HardState { commit: first - 1, ..recovered.hard_state }))?;
            written.sync()?;
            Ok(disk)
        };
        if let Ok(disk) = forget() {
            self.disk = disk.kill();
        }
    }
}

/// Copies a directory recursively. The source is missing if the member never ran.
pub(crate) fn copy(from: &Path, to: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(to)?;
    if !from.exists() {
        return Ok(());
    }
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy(&entry.path(), &target)?;
        } else {
            std::fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}
