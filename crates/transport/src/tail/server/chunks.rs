//! Reads the chunks of transfers. Those that run together share them, so that a member reads its disk once for all.
//!
//! A chunk serves any transfer that began no later than the chunk was read. To stay together, a transfer that
//! is a little ahead pauses, but for at most ten seconds in all.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tailwater_model::{Cursor, KeyRange, Source, SourceError};

use crate::tail::serving::bytes_of;

/// The size of one message. Its copies stay in the CPU's cache, and hold up the thread that also carries raft only briefly.
const CHUNK_BYTES: usize = 256 << 10;
/// The limits for the chunks that are kept.
const KEPT_BYTES_MAX: usize = 64 << 20;
const KEPT_MAX: usize = 256;
/// A transfer pauses before each chunk while it is this many chunks ahead of another.
const LEAD: Range<u64> = 64..1024;
const PAUSE: Duration = Duration::from_millis(10);
const PAUSES_MAX: u32 = 1000;

#[derive(Clone)]
pub(super) struct Chunk {
    pub(super) rows: Vec<Bytes>,
    pub(super) bytes: usize,
    /// The source's revision after the read.
    pub(super) reached: i64,
    pub(super) last: Option<Bytes>,
    /// `None` at the end of the range.
    pub(super) resume_after: Option<Bytes>,
}

/// The newest chunks. Each running transfer holds a reference.
#[derive(Default)]
pub(super) struct Recent {
    slots: Mutex<VecDeque<Arc<Slot>>>,
    /// The start and the source of the newest transfer. What that reads is new enough for the others too.
    newest: Mutex<Option<(Cursor, Arc<dyn Source>)>>,
    /// How many chunks each transfer has taken.
    taken: Mutex<Vec<Weak<AtomicU64>>>,
}

/// The chunks of one transfer.
pub(super) struct Reader {
    recent: Arc<Recent>,
    source: Arc<dyn Source>,
    at: Cursor,
    taken: Arc<AtomicU64>,
    pauses: u32,
}

impl Reader {
    /// `source` must have reached `at`.
    pub(super) fn new(running: &mut Weak<Recent>, source: Arc<dyn Source>, at: Cursor) -> Self {
        let (recent, taken) = (running.upgrade().unwrap_or_default(), Arc::default());
        *running = Arc::downgrade(&recent);
        *recent.newest.lock() = Some((at, source.clone()));
        recent.taken.lock().push(Arc::downgrade(&taken));
        Self { recent, source, at, taken, pauses: 0 }
    }

    pub(super) fn next(&mut self, range: &KeyRange, after: Option<&Bytes>) -> Result<Chunk, SourceError> {
        let (own, mut is_ahead) = (self.taken.fetch_add(1, Ordering::Relaxed), false);
        self.recent.taken.lock().retain(|other| {
            let lead = other.upgrade().map(|other| own.saturating_sub(other.load(Ordering::Relaxed)));
            is_ahead |= lead.is_some_and(|lead| LEAD.contains(&lead));
            lead.is_some()
        });
        if is_ahead && self.pauses < PAUSES_MAX {
            self.pauses += 1;
            std::thread::sleep(PAUSE);
        }
        let shared = (Arc::strong_count(&self.recent) > 1).then(|| self.recent.get(self.at, range, after));
        shared.flatten().map_or_else(|| read(&*self.source, range, after), Ok)
    }
}

struct Slot {
    range: KeyRange,
    after: Option<Bytes>,
    /// The source's cursor before the read, and the chunk.
    read: OnceLock<Option<(Cursor, Chunk)>>,
}

fn read(source: &dyn Source, range: &KeyRange, after: Option<&Bytes>) -> Result<Chunk, SourceError> {
    let chunk = source.transfer(range, after, CHUNK_BYTES)?;
    let rows: Vec<Bytes> = chunk.events.iter().map(|event| event.to_row().into()).collect();
    let last = chunk.events.last().map(|event| Bytes::copy_from_slice(event.key()));
    Ok(Chunk { bytes: bytes_of(&rows), rows, reached: source.transfer_end().0, last, resume_after: chunk.resume_after })
}

impl Recent {
    /// Returns the next chunk of a transfer that began `at`, unless the transfer must read it by itself.
    fn get(&self, at: Cursor, range: &KeyRange, after: Option<&Bytes>) -> Option<Chunk> {
        let slot = self.slot(range, after);
        let (read_at, chunk) = slot
            .read
            .get_or_init(|| {
                let (began, source) = self.newest.lock().clone()?;
                Some((began, read(&*source, range, after).ok()?))
            })
            .as_ref()?;
        let is_new_enough = read_at.position >= at.position && read_at.revision >= at.revision;
        // Each transfer reads its last chunk by itself, which fails if its source has discarded the state meanwhile.
        (is_new_enough && chunk.resume_after.is_some() && !read_at.contradicts(at)).then(|| chunk.clone())
    }

    fn slot(&self, range: &KeyRange, after: Option<&Bytes>) -> Arc<Slot> {
        let mut slots = self.slots.lock();
        if let Some(slot) = slots.iter().find(|slot| slot.after.as_ref() == after && slot.range == *range) {
            return slot.clone();
        }
        slots.push_front(Arc::new(Slot { range: range.clone(), after: after.cloned(), read: OnceLock::new() }));
        slots.truncate(KEPT_MAX);
        let mut bytes = 0;
        slots.retain(|slot| {
            bytes += slot.read.get().and_then(Option::as_ref).map_or(0, |(_, chunk)| chunk.bytes);
            bytes <= KEPT_BYTES_MAX
        });
        slots[0].clone()
    }
}
