//! Lets a connection ask its watch streams whether closing it would make a client list its keys again.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;

type Check = dyn Fn() -> bool + Send + Sync;

/// The watch streams of one connection. A stream enters itself if its request has this extension. Clones share the
/// streams.
#[derive(Clone, Debug, Default)]
pub struct OpenWatches {
    checks: Arc<Mutex<Vec<Weak<Check>>>>,
    /// A JSON stream gets no progress before it ends.
    is_json: bool,
}

/// Keeps a stream in [`OpenWatches`] until it is dropped.
pub struct Entered {
    _check: Arc<Check>,
}

impl OpenWatches {
    /// Whether all watchers could resume on another connection. This may visit the keys of their ranges.
    #[must_use]
    pub fn can_resume(&self) -> bool {
        let checks: Vec<_> = self.checks.lock().iter().filter_map(Weak::upgrade).collect();
        checks.iter().all(|check| check())
    }

    pub(crate) fn for_json(&self) -> Self {
        Self { is_json: true, ..self.clone() }
    }

    /// Adds a stream. The argument of `can_resume` says whether watchers with `progress_notify` would get a last progress
    /// notification.
    pub fn enter(&self, can_resume: impl Fn(bool) -> bool + Send + Sync + 'static) -> Entered {
        let gets_last_progress = !self.is_json;
        let check: Arc<Check> = Arc::new(move || can_resume(gets_last_progress));
        let mut checks = self.checks.lock();
        if checks.len() == checks.capacity() {
            checks.retain(|check| check.strong_count() > 0);
            // Leave room, so that the next streams don't repeat this.
            let open = checks.len();
            checks.reserve(open);
        }
        checks.push(Arc::downgrade(&check));
        Entered { _check: check }
    }
}
