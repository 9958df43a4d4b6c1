//! Replaces several files together.

use std::fs::{self, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Context as _;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use tempfile::{NamedTempFile, TempPath};

pub(super) const PRIVATE: u32 = 0o600;
pub(super) const PUBLIC: u32 = 0o644;

/// Files that are written under temporary names. Dropping this removes them.
#[derive(Default)]
pub(super) struct Staged(Vec<(TempPath, PathBuf)>);

impl Staged {
    /// `owner` is a user's ID. The directory must exist.
    pub(super) fn add(&mut self, path: PathBuf, text: &str, mode: u32, owner: Option<u32>) -> anyhow::Result<()> {
        let write = || -> io::Result<TempPath> {
            let mut file = NamedTempFile::new_in(folder_of(&path))?;
            file.write_all(text.as_bytes())?;
            fchown(&file, owner, None)?;
            file.as_file().set_permissions(Permissions::from_mode(mode))?;
            file.as_file().sync_all()?;
            // Close it, since a cluster may have more nodes than a process may have open files.
            Ok(file.into_temp_path())
        };
        let file = write().with_context(|| format!("can't write {}", path.display()))?;
        self.0.push((file, path));
        Ok(())
    }

    /// Renames the files into place, in the order of [`Staged::add`]. They are durable on return.
    pub(super) fn commit(self) -> anyhow::Result<()> {
        let mut folders = Vec::new();
        for (file, path) in self.0 {
            file.persist(&path).with_context(|| format!("can't replace {}", path.display()))?;
            folders.push(folder_of(&path).to_owned());
        }
        folders.dedup();
        Ok(folders.iter().try_for_each(|folder| File::open(folder)?.sync_all())?)
    }
}

fn folder_of(path: &Path) -> &Path {
    path.parent().unwrap_or(Path::new("."))
}

/// Creates the directory with this mode if it is missing, whatever the umask.
pub(super) fn create_folder(path: &Path, mode: u32) -> anyhow::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    let created = fs::create_dir_all(path).and_then(|()| fs::set_permissions(path, Permissions::from_mode(mode)));
    created.with_context(|| format!("can't create the directory {}", path.display()))
}

/// Keeps a second command out of the directory until the result is dropped.
pub(super) fn lock(path: &Path) -> anyhow::Result<File> {
    let folder = File::open(path).with_context(|| format!("can't open {}", path.display()))?;
    // Some file systems have no locks.
    folder.lock().ok();
    Ok(folder)
}

/// Runs a short piece of work to its end, even after Ctrl-C or the loss of the terminal.
pub(super) fn without_interruption<T>(work: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let is_done = Arc::new(AtomicBool::new(false));
    for signal in [SIGHUP, SIGINT, SIGTERM] {
        signal_hook::flag::register_conditional_default(signal, is_done.clone())?;
    }
    let outcome = work();
    is_done.store(true, Ordering::SeqCst);
    outcome
}
