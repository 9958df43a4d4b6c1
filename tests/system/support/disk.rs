//! Simulates power cuts with `crash/dropsync.c`.
//!
//! That library is preloaded into the server and maintains a copy of the data directory. File contents reach the copy
//! when the file is synced, and names when the directory is synced. A cut replaces the directory with the copy, plus a
//! random part of the unsynced writes. With `DROPSYNC_IGNORE=1`, syncs preserve nothing.

use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use tempfile::TempDir;

use crate::preload;

/// Keeps a copy of the synced data under `root`. A power cut replaces `root` with that copy.
pub struct SyncedDisk {
    root: PathBuf,
    dir: TempDir,
    ignore_syncs: bool,
    delay: Duration,
}

/// Decides which writes a power cut tears.
pub struct Cut<'a> {
    /// Source of the random decisions.
    pub random: &'a mut StdRng,
}

impl SyncedDisk {
    /// Compiles the library to preload.
    pub fn new(root: PathBuf, ignore_syncs: bool) -> anyhow::Result<Self> {
        let dir = tempfile::Builder::new().prefix("tailwater-synced-").tempdir()?;
        preload::compile("dropsync.c", &dir.path().join("dropsync.so"))?;
        Ok(Self { root, dir, ignore_syncs, delay: Duration::ZERO })
    }

    /// Adds `delay` to each sync.
    #[must_use]
    pub fn with_delay(mut self, delay: Duration) -> Self {
        self.delay = delay;
        self
    }

    fn shadow(&self) -> PathBuf {
        self.dir.path().join("shadow")
    }

    /// Variables for the server's environment.
    pub fn environment(&self) -> Vec<(String, String)> {
        let text = |path: PathBuf| path.to_string_lossy().into_owned();
        vec![
            ("LD_PRELOAD".into(), text(self.dir.path().join("dropsync.so"))),
            ("DROPSYNC_ROOT".into(), text(self.root.clone())),
            ("DROPSYNC_SHADOW".into(), text(self.shadow())),
            ("DROPSYNC_IGNORE".into(), if self.ignore_syncs { "1" } else { "0" }.into()),
            ("DROPSYNC_DELAY_MS".into(), self.delay.as_millis().to_string()),
        ]
    }

    /// Treats all existing data as synced.
    pub fn reset(&self) -> anyhow::Result<()> {
        if self.shadow().exists() {
            std::fs::remove_dir_all(self.shadow())?;
        }
        std::fs::create_dir_all(self.shadow().join("ino"))?;
        self.adopt(&self.root, &self.shadow().join("tree"))
    }

    fn adopt(&self, from: &Path, to: &Path) -> anyhow::Result<()> {
        std::fs::create_dir_all(to)?;
        for entry in std::fs::read_dir(from)? {
            let entry = entry?;
            let target = to.join(entry.file_name());
            if entry.file_type()?.is_dir() {
                self.adopt(&entry.path(), &target)?;
            } else {
                let kept = self.shadow().join("ino").join(entry.metadata()?.ino().to_string());
                std::fs::copy(entry.path(), &kept)?;
                std::fs::hard_link(&kept, &target)?;
            }
        }
        Ok(())
    }

    /// Discards unsynced data, except for the remains of torn writes. Call this after killing the server.
    pub fn cut(&self, cut: &mut Cut<'_>) -> anyhow::Result<()> {
        let tree = self.shadow().join("tree");
        cut.tear(&self.root, &tree, &self.shadow().join("ino"))?;
        std::fs::remove_dir_all(&self.root)?;
        crate::copy_tree(&tree, &self.root)
    }
}

impl Cut<'_> {
    /// Adds part of the unsynced data to some of the synced files. In the raft log, whose records have checksums for
    /// this case, the added bytes may also be corrupt. `inodes` holds the synced contents by inode number.
    fn tear(&mut self, written: &Path, synced: &Path, inodes: &Path) -> anyhow::Result<()> {
        for entry in std::fs::read_dir(synced)? {
            let entry = entry?;
            let original = written.join(entry.file_name());
            if entry.file_type()?.is_dir() {
                self.tear(&original, &entry.path(), inodes)?;
                continue;
            }
            let Ok(mut file) = std::fs::File::open(&original) else { continue };
            // After a rename that wasn't synced, the name leads to another file. No disk mixes the bytes of the two.
            let kept = std::fs::metadata(inodes.join(file.metadata()?.ino().to_string())).ok();
            if kept.map(|kept| kept.ino()) != Some(entry.metadata()?.ino()) {
                continue;
            }
            let is_raft_log = original.parent().is_some_and(|parent| parent.ends_with("raft"));
            let have = if is_raft_log {
                // Both files end in preallocated zeros, so unsynced data starts before the end of the file.
                first_difference(&std::fs::read(entry.path())?, &std::fs::read(&original)?)
            } else {
                Some(entry.metadata()?.len())
            };
            let all = if is_raft_log { written_end(&original)? } else { file.metadata()?.len() };
            let Some(have) = have.filter(|have| all > *have && self.random.random_bool(0.5)) else { continue };
            let count = usize::try_from(self.random.random_range(1..=all - have))?;
            let mut bytes = vec![0; count];
            file.seek(SeekFrom::Start(have))?;
            file.read_exact(&mut bytes)?;
            if is_raft_log && self.random.random_bool(0.3) {
                let at = self.random.random_range(0..count);
                bytes[at..].fill_with(|| self.random.random());
            }
            std::fs::OpenOptions::new().write(true).open(entry.path())?.write_all_at(&bytes, have)?;
        }
        Ok(())
    }
}

/// Returns the first offset at which two files differ, or `None` if they are equal.
fn first_difference(one: &[u8], other: &[u8]) -> Option<u64> {
    let differs = one.iter().zip(other).position(|(one, other)| one != other);
    let at = differs.or_else(|| (one.len() != other.len()).then(|| one.len().min(other.len())))?;
    u64::try_from(at).ok()
}

/// Returns the length of a file without its trailing zeros, which may be preallocated space.
pub fn written_end(path: &Path) -> std::io::Result<u64> {
    Ok(std::fs::read(path)?.iter().rposition(|byte| *byte != 0).map_or(0, |last| last as u64 + 1))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use std::fs;
    use std::io::Write;

    use rand::SeedableRng;

    use super::*;

    /// Returns what 20 power cuts leave of a file that held "old" when `change` was made without a sync.
    fn after_cuts(change: impl Fn(&Path)) -> Vec<String> {
        let root = tempfile::tempdir().unwrap();
        let file = root.path().join("file");
        let disk = SyncedDisk::new(root.path().to_owned(), false).unwrap();
        let mut random = StdRng::seed_from_u64(1);
        let cut_once = |_| {
            fs::write(&file, "old").unwrap();
            disk.reset().unwrap();
            change(&file);
            disk.cut(&mut Cut { random: &mut random }).unwrap();
            fs::read_to_string(&file).unwrap()
        };
        (0..20).map(cut_once).collect()
    }

    #[test]
    fn a_cut_keeps_a_part_of_what_was_appended() {
        let left = after_cuts(|file| fs::File::options().append(true).open(file).unwrap().write_all(b"er").unwrap());
        assert!(left.iter().all(|text| ["old", "olde", "older"].contains(&text.as_str())), "{left:?}");
        assert!(left.iter().any(|text| text == "old") && left.iter().any(|text| text == "olde"), "{left:?}");
    }

    /// The server replaces small files by renaming, and rightly rejects one that mixes two versions.
    #[test]
    fn a_cut_does_not_mix_a_file_with_its_replacement() {
        let left = after_cuts(|file| {
            fs::write(file.with_extension("new"), "new and longer").unwrap();
            fs::rename(file.with_extension("new"), file).unwrap();
        });
        assert_eq!(left, ["old"; 20]);
    }
}
