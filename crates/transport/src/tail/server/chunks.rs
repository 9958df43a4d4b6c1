//! Reads chunks for transfers. Concurrent transfers share chunks, so a member only reads the data from disk once for
//! all of them.
//!
//! A chunk can be reused by any transfer that began no later than the point at which the chunk was read. To keep
//! transfers close together, a transfer that is slightly ahead pauses, for at most ten seconds in total.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tailwater_model::{Cursor, KeyRange, Source, SourceError, TransferPoint};

use crate::tail::serving::bytes_of;

/// The size of one message. It is small enough that a message stays in the CPU cache while it is copied, and only
/// briefly delays the thread that also handles raft messages.
pub(super) const MESSAGE_BYTES: usize = 256 << 10;
/// The number of messages in a chunk that is read from disk. Several are read at once, because each disk read starts
/// with a seek in every level of the storage engine.
const STORED_MESSAGES: u32 = 8;
/// Limits for the cached chunks.
const KEPT_BYTES_MAX: usize = 64 << 20;
const KEPT_MAX: usize = 256;
/// A transfer pauses before each chunk while its lead over another transfer, in messages, is within this range.
const LEAD: Range<u64> = 64..1024;
const PAUSE: Duration = Duration::from_millis(10);
const PAUSES_MAX: u32 = 1000;

/// Where a chunk begins.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Place {
    /// In key order, after this key.
    Key(Option<Bytes>),
    /// In storage order.
    Stored(TransferPoint),
}

#[derive(Clone)]
pub(super) struct Chunk {
    pub(super) rows: Vec<Bytes>,
    pub(super) bytes: usize,
    /// The source's revision after the read.
    pub(super) reached: i64,
    /// `None` at the end of the range.
    pub(super) next: Option<Place>,
}

/// The most recently read chunks. Each running transfer holds a reference.
#[derive(Default)]
pub(super) struct Recent {
    slots: Mutex<VecDeque<Arc<Slot>>>,
    /// The starting cursor and source of the newest transfer. Anything read from that source is recent enough for the
    /// other transfers too.
    newest: Mutex<Option<(Cursor, Arc<dyn Source>)>>,
    /// How many messages each transfer has consumed.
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
        let recent = running.upgrade().unwrap_or_default();
        let taken = Arc::default();
        *running = Arc::downgrade(&recent);
        *recent.newest.lock() = Some((at, source.clone()));
        recent.taken.lock().push(Arc::downgrade(&taken));
        Self { recent, source, at, taken, pauses: 0 }
    }

    pub(super) fn next(&mut self, range: &KeyRange, place: &Place) -> Result<Chunk, SourceError> {
        let messages = if matches!(place, Place::Stored(_)) { STORED_MESSAGES } else { 1 };
        let own = self.taken.fetch_add(messages.into(), Ordering::Relaxed);
        let mut is_ahead = false;
        self.recent.taken.lock().retain(|other| {
            let lead = other.upgrade().map(|other| own.saturating_sub(other.load(Ordering::Relaxed)));
            is_ahead |= lead.is_some_and(|lead| LEAD.contains(&lead));
            lead.is_some()
        });
        if is_ahead && self.pauses < PAUSES_MAX {
            self.pauses += 1;
            std::thread::sleep(PAUSE);
        }
        let shared = (Arc::strong_count(&self.recent) > 1).then(|| self.recent.get(self.at, range, place));
        shared.flatten().map_or_else(|| read(&*self.source, self.at, range, place), Ok)
    }
}

struct Slot {
    range: KeyRange,
    place: Place,
    /// The source's cursor before the read, and the chunk.
    read: OnceLock<Option<(Cursor, Chunk)>>,
}

fn read(source: &dyn Source, begun: Cursor, range: &KeyRange, place: &Place) -> Result<Chunk, SourceError> {
    let (rows, reached, next) = match place {
        Place::Key(after) => {
            let chunk = source.transfer(range, after.as_ref(), MESSAGE_BYTES)?;
            let rows = chunk.events.iter().map(|event| event.to_row().into()).collect();
            (rows, source.transfer_end(), chunk.resume_after.map(|key| Place::Key(Some(key))))
        }
        Place::Stored(point) => {
            let chunk = source.transfer_stored(range, begun, point, MESSAGE_BYTES * STORED_MESSAGES as usize);
            let chunk = chunk.unwrap_or_else(|| {
                Err(SourceError::Unavailable("this source has no on-disk history to read".into()))
            })?;
            (chunk.rows, chunk.reached, chunk.next.map(Place::Stored))
        }
    };
    Ok(Chunk { bytes: bytes_of(&rows), rows, reached: reached.0, next })
}

impl Recent {
    /// Returns the next chunk for a transfer that began at cursor `at`, or `None` if the transfer must read the chunk
    /// itself.
    fn get(&self, at: Cursor, range: &KeyRange, place: &Place) -> Option<Chunk> {
        let slot = self.slot(range, place);
        let (read_at, chunk) = slot
            .read
            .get_or_init(|| {
                let (began, source) = self.newest.lock().clone()?;
                Some((began, read(&*source, began, range, place).ok()?))
            })
            .as_ref()?;
        let is_new_enough = read_at.position >= at.position && read_at.revision >= at.revision;
        // Never share the last chunk. Each transfer must read it from its own source, so that the transfer fails if
        // that source has discarded its state in the meantime.
        (is_new_enough && chunk.next.is_some() && !read_at.contradicts(at)).then(|| chunk.clone())
    }

    fn slot(&self, range: &KeyRange, place: &Place) -> Arc<Slot> {
        let mut slots = self.slots.lock();
        if let Some(slot) = slots.iter().find(|slot| slot.place == *place && slot.range == *range) {
            return slot.clone();
        }
        slots.push_front(Arc::new(Slot { range: range.clone(), place: place.clone(), read: OnceLock::new() }));
        slots.truncate(KEPT_MAX);
        let mut bytes = 0;
        slots.retain(|slot| {
            bytes += slot.read.get().and_then(Option::as_ref).map_or(0, |(_, chunk)| chunk.bytes);
            bytes <= KEPT_BYTES_MAX
        });
        slots[0].clone()
    }
}
