//! A test source that can be switched between several real sources.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tailwater_model::{
    Cursor, Fact, Frame, History, HistoryChunk, HistoryError, HistoryPoint, KeyRange, LiveChunk, Revision, Source,
    SourceError, StateChunk, StateQuery, TailError,
};

/// Forwards to one of several sources, to simulate a reader's failover.
pub struct Choice {
    sources: Mutex<Vec<Arc<dyn Source>>>,
    pub current: AtomicUsize,
    /// Whether the source has changed since the current transfer began.
    moved: AtomicBool,
}

impl Choice {
    pub fn new(sources: Vec<Arc<dyn Source>>) -> Arc<Self> {
        Arc::new(Self { sources: Mutex::new(sources), current: AtomicUsize::new(0), moved: AtomicBool::new(false) })
    }

    pub fn source(&self) -> Arc<dyn Source> {
        self.sources.lock().unwrap()[self.current.load(Ordering::SeqCst)].clone()
    }

    pub fn go(&self, to: usize) {
        self.current.store(to, Ordering::SeqCst);
        self.moved.store(true, Ordering::SeqCst);
    }

    pub fn replace(&self, at: usize, source: Arc<dyn Source>) {
        self.sources.lock().unwrap()[at] = source;
        self.moved.store(true, Ordering::SeqCst);
    }
}

impl History for Choice {
    fn read(
        &self,
        ranges: &[KeyRange],
        from: HistoryPoint,
        to: Revision,
        with_prev: bool,
        bytes_max: usize,
    ) -> Result<HistoryChunk, HistoryError> {
        self.until_available(|source| source.read(ranges, from, to, with_prev, bytes_max))
    }

    fn state_at(&self, query: &StateQuery) -> Result<StateChunk, HistoryError> {
        self.until_available(|source| source.state_at(query))
    }

    fn changed_state_at(&self, query: &StateQuery, until: Revision) -> Result<StateChunk, HistoryError> {
        self.until_available(|source| source.changed_state_at(query, until))
    }
}

impl Choice {
    /// Like a remote source, retries while the node is behind or down.
    fn until_available<T>(&self, ask: impl Fn(&dyn Source) -> Result<T, HistoryError>) -> Result<T, HistoryError> {
        let begin = Instant::now();
        loop {
            match ask(&*self.source()) {
                Err(HistoryError::Unavailable(_)) if begin.elapsed() < Duration::from_secs(3) => {
                    std::thread::sleep(Duration::from_millis(1));
                }
                answer => return answer,
            }
        }
    }
}

impl Source for Choice {
    fn transfer_begin(&self) -> Result<(Cursor, Vec<Fact>), SourceError> {
        self.moved.store(false, Ordering::SeqCst);
        self.source().transfer_begin()
    }

    fn transfer_end(&self) -> Revision {
        self.source().transfer_end()
    }

    fn transfer(&self, range: &KeyRange, after: Option<&Bytes>, bytes_max: usize) -> Result<LiveChunk, SourceError> {
        let rows = self.source().transfer(range, after, bytes_max.min(300));
        if self.moved.load(Ordering::SeqCst) { Err(SourceError::Restart("moved".into())) } else { rows }
    }

    fn follow(&self, cursor: Cursor, bytes_max: usize, timeout: Duration) -> Result<Vec<Arc<Frame>>, TailError> {
        match self.source().follow(cursor, bytes_max, timeout.min(Duration::from_millis(5))) {
            Err(TailError::Closed) if !self.sources.lock().unwrap().is_empty() => {
                std::thread::sleep(Duration::from_millis(1));
                Ok(Vec::new())
            }
            frames => frames,
        }
    }
}
