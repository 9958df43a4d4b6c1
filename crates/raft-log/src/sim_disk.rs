//! An in-memory directory that can simulate power loss, for tests and simulated clusters.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::disk::{Disk, DiskFile};

/// Sector size in bytes. A power cut can tear writes both between and within sectors.
const SECTOR_BYTES: usize = 512;

/// Maximum number of bytes added by one preallocation.
const RESERVED_BYTES_MAX: usize = 997;

/// Bytes in a block. Like the preallocations, blocks are small so that short tests fill many.
const BLOCK_BYTES: u64 = 64;

/// The effect of a sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncMode {
    /// The sync makes the data durable.
    Honest,
    /// The sync does nothing and reports success. Used to verify that a test detects missing syncs.
    Ignored,
}

/// In-memory files that track visible and durable contents separately. Clones share the directory.
#[derive(Clone)]
pub struct SimDisk {
    state: Arc<Mutex<State>>,
}

struct State {
    mode: SyncMode,
    visible: BTreeMap<String, Content>,
    durable: BTreeMap<String, Content>,
    /// Name changes since the last directory sync, in order.
    pending: Vec<NameChange>,
    writes: u64,
    /// Number of writes after which the device fails.
    writes_max: Option<u64>,
    /// Whether the next file sync will fail.
    sync_fails: bool,
    /// Whether the next write will fail.
    write_fails: bool,
    reserved_bytes_max: usize,
    on_read: Option<OnRead>,
}

/// Called before each file read.
type OnRead = Box<dyn FnMut() + Send>;

type Content = Arc<Mutex<Bytes>>;

#[derive(Default)]
struct Bytes {
    visible: Vec<u8>,
    durable: Vec<u8>,
    /// `visible` and `durable` are known to be equal up to this offset.
    same: usize,
    /// The range that a failed sync didn't write. The OS keeps serving the new bytes, treats them as clean, and never
    /// writes that range again.
    unwritten: Range<usize>,
}

impl Bytes {
    fn all_durable(bytes: Vec<u8>) -> Self {
        Self { visible: bytes.clone(), durable: bytes, ..Self::default() }
    }

    /// Returns the device's contents once the OS has written everything that it considers dirty.
    fn writable(&self) -> Vec<u8> {
        let mut bytes = self.visible.clone();
        for at in self.unwritten.start..self.unwritten.end.min(bytes.len()) {
            bytes[at] = self.durable.get(at).copied().unwrap_or(0);
        }
        bytes
    }

    fn sync(&mut self) {
        if self.unwritten.is_empty() {
            self.durable.truncate(self.same);
            self.durable.extend_from_slice(&self.visible[self.same..]);
            self.same = self.visible.len();
        } else {
            self.durable = self.writable();
        }
    }

    fn fail_to_sync(&mut self) {
        let is_new = |at: &usize| self.durable.get(*at).copied().unwrap_or(0) != self.visible[*at];
        let mut new = (self.same..self.visible.len()).filter(is_new);
        if let Some(first) = new.next() {
            self.unwritten = first..new.next_back().unwrap_or(first) + 1;
        }
    }
}

enum NameChange {
    Link(String, Content),
    Unlink(String),
}

impl NameChange {
    fn apply(&self, names: &mut BTreeMap<String, Content>) {
        match self {
            Self::Link(name, content) => names.insert(name.clone(), Arc::clone(content)),
            Self::Unlink(name) => names.remove(name),
        };
    }
}

impl State {
    fn change(&mut self, change: NameChange) {
        change.apply(&mut self.visible);
        self.pending.push(change);
    }

    /// Counts an operation that changes the device. Fails after a power loss.
    fn step(&mut self) -> io::Result<()> {
        if self.writes_max.is_some_and(|max| self.writes >= max) {
            return Err(io::Error::other("the simulated disk has lost power"));
        }
        self.writes += 1;
        Ok(())
    }
}

impl SimDisk {
    /// An empty directory.
    #[must_use]
    pub fn new(mode: SyncMode) -> Self {
        let state = State {
            mode,
            visible: BTreeMap::new(),
            durable: BTreeMap::new(),
            pending: Vec::new(),
            writes: 0,
            writes_max: None,
            sync_fails: false,
            write_fails: false,
            reserved_bytes_max: RESERVED_BYTES_MAX,
            on_read: None,
        };
        Self { state: Arc::new(Mutex::new(state)) }
    }

    /// The number of operations so far that changed the device: writes, syncs, truncations and name changes.
    #[must_use]
    pub fn writes(&self) -> u64 {
        self.state.lock().writes
    }

    /// Makes the device fail after `writes` operations in total. With `None`, it keeps working.
    pub fn fail_after(&self, writes: Option<u64>) {
        self.state.lock().writes_max = writes;
    }

    /// Makes the next file sync or writeback fail, like a device that rejects one write and then recovers. The
    /// unwritten data stays visible until power is lost, but no later sync writes it.
    #[cfg(test)]
    pub(crate) fn fail_sync(&self) {
        self.state.lock().sync_fails = true;
    }

    /// Makes the next write fail, like a device that rejects one write and then recovers.
    #[cfg(test)]
    pub(crate) fn fail_write(&self) {
        self.state.lock().write_fails = true;
    }

    /// Makes preallocations as long as they are asked to be.
    #[cfg(test)]
    pub(crate) fn reserve_in_full(&self) {
        self.state.lock().reserved_bytes_max = usize::MAX;
    }

    /// Sets a callback that runs on the reader's thread before each file read, to simulate concurrent activity. Reads
    /// inside the callback don't trigger it. `None` removes the callback.
    pub fn on_read(&self, call: Option<Box<dyn FnMut() + Send>>) {
        self.state.lock().on_read = call;
    }

    /// Returns the device as it would be after a power cut. All synced data survives, and the seed determines what
    /// happens to the rest. A prefix of the pending name changes survives. In an unsynced file, each sector has either
    /// its old or its new contents, and one sector may be torn or contain garbage. The file's length can be anywhere
    /// between its old and new lengths. Open handles keep using the old directory.
    #[must_use]
    pub fn cut(&self, seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let state = self.state.lock();
        let mut names = state.durable.clone();
        let survive = rng.random_range(0..=state.pending.len());
        for change in &state.pending[..survive] {
            change.apply(&mut names);
        }
        let files = names.iter().map(|(name, content)| {
            let bytes = content.lock();
            let kept = tear(&bytes.durable, &bytes.writable(), &mut rng);
            (name.clone(), Arc::new(Mutex::new(Bytes::all_durable(kept))))
        });
        let visible: BTreeMap<String, Content> = files.collect();
        let after = Self::new(state.mode);
        {
            let mut fresh = after.state.lock();
            fresh.durable = visible.clone();
            fresh.visible = visible;
        }
        after
    }

    /// Returns the disk as it would be after the process is killed. All data stays visible, and unsynced data stays
    /// unsynced.
    #[must_use]
    pub fn kill(&self) -> Self {
        let state = self.state.lock();
        let mut copies: BTreeMap<*const Mutex<Bytes>, Content> = BTreeMap::new();
        let mut copy = |content: &Content| {
            let copied = copies.entry(Arc::as_ptr(content)).or_insert_with(|| {
                let Bytes { visible, durable, unwritten, .. } = &*content.lock();
                let visible = visible.clone();
                let durable = durable.clone();
                let unwritten = unwritten.clone();
                Arc::new(Mutex::new(Bytes { visible, durable, same: 0, unwritten }))
            });
            Arc::clone(copied)
        };
        let after = Self::new(state.mode);
        {
            let mut fresh = after.state.lock();
            fresh.visible = state.visible.iter().map(|(name, content)| (name.clone(), copy(content))).collect();
            fresh.durable = state.durable.iter().map(|(name, content)| (name.clone(), copy(content))).collect();
            let pending = state.pending.iter().map(|change| match change {
                NameChange::Link(name, content) => NameChange::Link(name.clone(), copy(content)),
                NameChange::Unlink(name) => NameChange::Unlink(name.clone()),
            });
            fresh.pending = pending.collect();
        }
        after
    }

    /// Durably flips one bit. Returns `false` if the file is missing or too short.
    #[must_use]
    #[cfg(test)]
    pub(crate) fn flip_bit(&self, name: &str, offset: u64, bit: u8) -> bool {
        let state = self.state.lock();
        let Some(content) = state.visible.get(name) else { return false };
        let Ok(offset) = usize::try_from(offset) else { return false };
        let mut bytes = content.lock();
        let Bytes { visible, durable, .. } = &mut *bytes;
        let flipped = [visible, durable].map(|side| side.get_mut(offset).map(|byte| *byte ^= 1 << (bit % 8)));
        flipped[0].is_some()
    }

    /// The visible bytes of a file.
    #[must_use]
    pub fn read(&self, name: &str) -> Option<Vec<u8>> {
        let state = self.state.lock();
        state.visible.get(name).map(|content| content.lock().visible.clone())
    }

    /// Durably creates or replaces a file.
    pub fn put(&self, name: &str, bytes: &[u8]) {
        let content = Arc::new(Mutex::new(Bytes::all_durable(bytes.to_vec())));
        let mut state = self.state.lock();
        state.durable.insert(name.to_owned(), Arc::clone(&content));
        state.visible.insert(name.to_owned(), content);
    }
}

/// Returns a random mix of the durable and the visible bytes.
fn tear(durable: &[u8], visible: &[u8], rng: &mut StdRng) -> Vec<u8> {
    if durable == visible {
        return durable.to_vec();
    }
    let short = durable.len().min(visible.len());
    let long = durable.len().max(visible.len());
    let len = match rng.random_range(0..4) {
        0 => durable.len(),
        1 => visible.len(),
        _ => rng.random_range(short..=long),
    };
    let mut kept = durable.to_vec();
    kept.resize(len, 0);
    // Sectors reach the device either in order up to some point, or independently.
    let in_order = rng.random_bool(0.5);
    let through = rng.random_range(0..=len);
    for start in (0..len).step_by(SECTOR_BYTES) {
        let end = (start + SECTOR_BYTES).min(len).min(visible.len());
        let new = if in_order { start < through } else { rng.random_bool(0.5) };
        if new && start < end {
            let end = if in_order { end.min(through) } else { end };
            kept[start..end].copy_from_slice(&visible[start..end]);
        }
    }
    let changed = durable.iter().zip(visible).take_while(|(old, new)| old == new).count();
    if changed < len && rng.random_bool(0.25) {
        let start = rng.random_range(changed..len);
        let end = (start + rng.random_range(1..=SECTOR_BYTES)).min(len);
        rng.fill(&mut kept[start..end]);
    }
    kept
}

impl Disk for SimDisk {
    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.state.lock();
        state.step()?;
        if state.visible.contains_key(name) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        let content = Content::default();
        state.change(NameChange::Link(name.to_owned(), Arc::clone(&content)));
        Ok(Arc::new(SimFile { disk: self.clone(), content }))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let state = self.state.lock();
        let content = state.visible.get(name).ok_or(io::ErrorKind::NotFound)?;
        Ok(Arc::new(SimFile { disk: self.clone(), content: Arc::clone(content) }))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.state.lock().visible.keys().cloned().collect())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.state.lock();
        state.step()?;
        let content = Arc::clone(state.visible.get(from).ok_or(io::ErrorKind::NotFound)?);
        state.change(NameChange::Unlink(from.to_owned()));
        state.change(NameChange::Link(to.to_owned(), content));
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut state = self.state.lock();
        state.step()?;
        if !state.visible.contains_key(name) {
            return Err(io::ErrorKind::NotFound.into());
        }
        state.change(NameChange::Unlink(name.to_owned()));
        Ok(())
    }

    fn sync_dir(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        state.step()?;
        if state.mode == SyncMode::Honest {
            state.durable = state.visible.clone();
            state.pending.clear();
        }
        Ok(())
    }
}

struct SimFile {
    disk: SimDisk,
    content: Content,
}

impl SimFile {
    /// Begins a sync or a writeback. If that fails, the file's unsynced data never reaches the device.
    fn reach_device(&self) -> io::Result<()> {
        let mut state = self.disk.state.lock();
        state.step()?;
        if std::mem::take(&mut state.sync_fails) {
            self.content.lock().fail_to_sync();
            return Err(io::Error::other("the simulated disk failed to sync"));
        }
        Ok(())
    }
}

impl DiskFile for SimFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.content.lock().visible.len() as u64)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.disk.state.lock().step()?;
        if std::mem::take(&mut self.disk.state.lock().write_fails) {
            return Err(io::Error::other("the simulated disk failed to write"));
        }
        let offset = usize::try_from(offset).map_err(|_| io::ErrorKind::FileTooLarge)?;
        let mut content = self.content.lock();
        let end = offset + bytes.len();
        content.same = content.same.min(offset).min(content.visible.len());
        if content.visible.len() < end {
            content.visible.resize(end, 0);
        }
        content.visible[offset..end].copy_from_slice(bytes);
        Ok(())
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let on_read = self.disk.state.lock().on_read.take();
        if let Some(mut on_read) = on_read {
            on_read();
            self.disk.state.lock().on_read = Some(on_read);
        }
        let content = self.content.lock();
        let offset = usize::try_from(offset).map_err(|_| io::ErrorKind::FileTooLarge)?;
        let found = content.visible.get(offset..offset + buffer.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
        buffer.copy_from_slice(found);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        self.reach_device()?;
        if self.disk.state.lock().mode == SyncMode::Honest {
            self.content.lock().sync();
        }
        Ok(())
    }

    fn reserve(&self, len: u64) -> io::Result<u64> {
        self.disk.state.lock().step()?;
        let len = usize::try_from(len).map_err(|_| io::ErrorKind::FileTooLarge)?;
        let added_max = self.disk.state.lock().reserved_bytes_max;
        let mut content = self.content.lock();
        let now = content.visible.len();
        // Preallocate only a little, or tests would copy lots of zeros. This is still realistic, because on a real disk
        // the preallocated space can also end in the middle of a record.
        let len = len.min(now.saturating_add(added_max)).max(now);
        content.same = content.same.min(now);
        content.visible.resize(len, 0);
        Ok(len as u64)
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.disk.state.lock().step()?;
        let len = usize::try_from(len).map_err(|_| io::ErrorKind::FileTooLarge)?;
        let mut content = self.content.lock();
        content.same = content.same.min(len).min(content.visible.len());
        content.visible.resize(len, 0);
        Ok(())
    }

    fn overwrite_block_bytes(&self) -> Option<u64> {
        Some(BLOCK_BYTES)
    }

    fn start_writeback(&self, _: Range<u64>) -> io::Result<()> {
        self.reach_device()
    }
}
