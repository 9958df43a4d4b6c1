//! A value that is loaded from files and reloaded when they change.

use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::files::{Stamp, TlsError};

/// Loads the value from the files.
type Load<T> = Box<dyn Fn() -> Result<T, TlsError> + Send + Sync>;

/// A value that stays in sync with the files it was loaded from.
pub(crate) struct Reloading<T> {
    files: Vec<PathBuf>,
    load: Load<T>,
    /// Locked during a reload, so that concurrent callers read the files only once.
    state: Mutex<State<T>>,
}

struct State<T> {
    /// The version stamp of each file at the last load attempt.
    stamps: Vec<Option<Stamp>>,
    value: Arc<T>,
}

impl<T> Reloading<T> {
    /// Loads the initial value from the files.
    ///
    /// # Errors
    /// Fails if the files can't be used.
    pub(crate) fn new(
        files: Vec<PathBuf>,
        load: impl Fn() -> Result<T, TlsError> + Send + Sync + 'static,
    ) -> Result<Self, TlsError> {
        // Take the stamps first, so that a change during the load is detected next time.
        let stamps = stamps(&files);
        let value = Arc::new(load()?);
        Ok(Self { files, load: Box::new(load), state: Mutex::new(State { stamps, value }) })
    }

    /// Returns the value for the current files, or the last good value if they are unusable.
    ///
    /// Checks every file on each call, which takes a few microseconds in total, so that no handshake uses outdated
    /// files.
    pub(crate) fn current(&self) -> Arc<T> {
        let mut state = self.state.lock();
        let stamps = stamps(&self.files);
        if stamps != state.stamps {
            state.stamps = stamps;
            match (self.load)() {
                Ok(value) => {
                    state.value = Arc::new(value);
                    tracing::info!(files = self.names(), "reloaded changed TLS files");
                }
                Err(error) => {
                    let reason = error.to_string();
                    tracing::warn!(
                        files = self.names(),
                        reason,
                        "failed to reload the changed TLS files; keeping the previous ones"
                    );
                }
            }
        }
        state.value.clone()
    }

    fn names(&self) -> String {
        let names: Vec<_> = self.files.iter().map(|file| file.display().to_string()).collect();
        names.join(",")
    }
}

pub(crate) fn stamps(files: &[PathBuf]) -> Vec<Option<Stamp>> {
    files.iter().map(|file| Stamp::of(file)).collect()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_changed_file_is_reloaded_unless_it_is_invalid() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("value");
        fs::write(&file, "1").expect("written");
        let from = file.clone();
        let reloading = Reloading::new(vec![file.clone()], move || {
            let text = fs::read_to_string(&from).map_err(|_| TlsError::NoRoots)?;
            text.parse::<u32>().map_err(|_| TlsError::KeyMismatch)
        });
        let reloading = reloading.expect("a number");
        let first = reloading.current();
        assert_eq!((*first, Arc::as_ptr(&first)), (1, Arc::as_ptr(&reloading.current())));
        fs::write(&file, "22").expect("written");
        assert_eq!(*reloading.current(), 22);
        fs::write(&file, "not a number").expect("written");
        assert_eq!(*reloading.current(), 22);
        fs::remove_file(&file).expect("removed");
        assert_eq!(*reloading.current(), 22);
        fs::write(&file, "3").expect("written");
        assert_eq!(*reloading.current(), 3);
    }
}
