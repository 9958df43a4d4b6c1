//! The versions of one key: a chain from the newest version to the oldest one still in memory.
//!
//! Only the tail thread changes the chain. A reader at revision R takes the first version at or below R. The chain has
//! no gaps, so any version found is correct. Finding none proves that the key didn't exist only if the window's floor is
//! still at or below R *after* the walk.
//!
//! A superseded version may be packed against the next one, and is then unpacked for each read. The head never is.
//! Unpacking fails only if a later version has been evicted, which the reader notices by the same check of the floor.
//!
//! Each link has its own lock, which is held only to copy, follow or swap a pointer. Nested locks go from newer to older
//! versions. `ArcSwap` would need no lock, but it visits every thread in the process on each write and drop, which would be
//! the tail thread's largest cost.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tailwater_model::{Event, EventKind, HistoryPoint, Revision};

use crate::store::packed::Packed;
use crate::store::prefetch::{prefetch_event, prefetch_shared};

/// Every version of this many is packed without the next one, so that unpacking takes at most this many steps.
const PACKED_RUN_MAX: u8 = 8;

/// One version of a key, linked to the previous version.
#[derive(Debug)]
pub(crate) struct Version {
    revision: Revision,
    sub: u32,
    is_put: bool,
    /// The version's index in its chain, modulo 256. Each run of 256 versions forms a block.
    index: u8,
    /// The last version of the previous block, so that a read of a much older revision can skip whole blocks.
    skip: Weak<Version>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    content: Content,
    older: Option<Arc<Version>>,
}

#[derive(Clone, Debug)]
enum Content {
    Plain(Arc<Event>),
    Packed(Packed),
}

impl Version {
    fn new(event: Arc<Event>, kind: EventKind, older: Option<Arc<Self>>) -> Arc<Self> {
        let (index, skip) = match &older {
            None => (0, Weak::new()),
            Some(older) if older.index == u8::MAX => (0, Arc::downgrade(older)),
            Some(older) => (older.index + 1, older.skip.clone()),
        };
        Arc::new(Self {
            revision: event.revision(),
            sub: event.sub(),
            is_put: kind == EventKind::Put,
            index,
            skip,
            state: Mutex::new(State { content: Content::Plain(event), older }),
        })
    }

    /// Returns the event, and unpacks it if need be. Returns `None` only if this version is below the window's floor.
    pub(crate) fn event(&self) -> Option<Arc<Event>> {
        self.event_with(|base| base.upgrade()?.event())
    }

    /// Like [`Version::event`], for a caller that has `event` of a `later` version. That one isn't unpacked again.
    pub(crate) fn event_beside(&self, later: &Self, event: &Arc<Event>) -> Option<Arc<Event>> {
        let is_later = |base: &Weak<Self>| std::ptr::eq(base.as_ptr(), later);
        self.event_with(|base| if is_later(base) { Some(event.clone()) } else { base.upgrade()?.event() })
    }

    /// Like [`Version::event`], where `next` returns the event of the next version.
    fn event_with(&self, next: impl FnOnce(&Weak<Self>) -> Option<Arc<Event>>) -> Option<Arc<Event>> {
        let content = self.state.lock().content.clone();
        let packed = match content {
            Content::Plain(event) => return Some(event),
            Content::Packed(packed) => packed,
        };
        let base = match packed.base() {
            Some(base) => Some(next(base)?),
            None => None,
        };
        Some(Arc::new(packed.unpack(self.point(), base.as_deref())))
    }

    /// Calls `read` with the event, unless it is packed. `read` runs under the link's lock.
    pub(crate) fn if_plain<T>(&self, read: impl FnOnce(&Arc<Event>) -> T) -> Option<T> {
        match &self.state.lock().content {
            Content::Plain(event) => Some(read(event)),
            Content::Packed(_) => None,
        }
    }

    /// Returns the size of the copy that [`Version::event`] would make, or `None` if the event isn't packed.
    pub(crate) fn unpacked_len(&self) -> Option<usize> {
        match &self.state.lock().content {
            Content::Plain(_) => None,
            Content::Packed(packed) => Some(packed.unpacked_len()),
        }
    }

    pub(crate) fn revision(&self) -> Revision {
        self.revision
    }

    pub(crate) fn point(&self) -> HistoryPoint {
        HistoryPoint { revision: self.revision, sub: self.sub }
    }

    pub(crate) fn is_put(&self) -> bool {
        self.is_put
    }

    /// Returns the put that was visible just before this version's revision, never an earlier event of the same
    /// revision. Its value may be omitted. As in etcd, returns `None` for a put that creates the key, even if the same
    /// revision deleted the key first. `own` is this version's event.
    pub(crate) fn previous(&self, own: &Event) -> Option<Arc<Self>> {
        if self.is_put && own.envelope().create_revision == self.revision {
            return None;
        }
        self.older()?.put_at(Revision(self.revision.0 - 1))
    }

    /// Returns the event of [`Version::previous`].
    pub(crate) fn before(&self, own: &Arc<Event>) -> Option<Arc<Event>> {
        self.previous(own)?.event_beside(self, own)
    }

    /// Returns the put that is visible at revision `at`, from this version back.
    fn put_at(self: Arc<Self>, at: Revision) -> Option<Arc<Self>> {
        let mut version = self.skip_towards(at);
        while version.revision > at {
            version = version.older()?;
        }
        version.is_put.then_some(version)
    }

    /// Packs the previous version if that saves memory, and returns its size. A tombstone counts as nothing.
    pub(crate) fn pack_older(self: &Arc<Self>, scratch: &mut Vec<u8>) -> usize {
        let Some(older) = self.older().filter(|older| older.is_put) else { return 0 };
        let Some(event) = older.if_plain(Arc::clone) else { return 0 };
        let is_base = self.is_put && !self.index.is_multiple_of(PACKED_RUN_MAX);
        let own = if is_base { self.if_plain(Arc::clone) } else { None };
        let base = own.as_deref().map(|own| (Arc::downgrade(self), own));
        let packed = if event.is_whole() { Packed::new(&event, base, scratch) } else { None };
        let Some(packed) = packed else { return event.bytes().len() };
        let bytes = packed.bytes();
        // `event` is freed after the lock is released.
        older.state.lock().content = Content::Packed(packed);
        bytes
    }

    /// Unlinks and returns the older versions.
    pub(crate) fn cut(&self) -> Option<Arc<Self>> {
        self.state.lock().older.take()
    }

    /// Prefetches the memory that freeing this version will access. Returns a number derived from it, so that the reads
    /// aren't optimized away.
    pub(crate) fn touch(&mut self) -> usize {
        match &self.state.get_mut().content {
            Content::Plain(event) => {
                let bytes = event.bytes();
                Arc::strong_count(event) ^ usize::from(bytes[0] ^ bytes[bytes.len() - 1])
            }
            Content::Packed(packed) => packed.bytes(),
        }
    }

    /// Like [`KeyNode::prefetch`]. Depth 0 is this version itself.
    fn prefetch(self: &Arc<Self>, at: Revision, depth: usize) -> bool {
        let Some(depth) = depth.checked_sub(1) else {
            prefetch_shared(self);
            return true;
        };
        match &*self.state.lock() {
            State { older: Some(older), .. } if self.revision > at => older.prefetch(at, depth),
            State { content: Content::Plain(event), .. } => prefetch_event(event, depth),
            State { content: Content::Packed(_), .. } => false,
        }
    }

    fn older(&self) -> Option<Arc<Self>> {
        self.state.lock().older.clone()
    }

    /// Follows skip links for as long as they lead to versions above `at`.
    fn skip_towards(mut self: Arc<Self>, at: Revision) -> Arc<Self> {
        while self.revision() > at
            && let Some(older) = self.skip.upgrade().filter(|older| older.revision() > at)
        {
            self = older;
        }
        self
    }
}

impl Drop for Version {
    /// Unlinks a long chain in a loop: dropping it link by link would recurse once per version.
    fn drop(&mut self) {
        let mut next = self.state.get_mut().older.take();
        while let Some(mut version) = next.and_then(Arc::into_inner) {
            next = version.state.get_mut().older.take();
        }
    }
}

/// A key in the tree. Most keys have one version and no history in memory, and store that version without a chain.
///
/// A key that has never been read may be stored without its value ([`crate::FanoutConfig::unread_value_bytes_min`]). A
/// reader that needs the value then gets it from the source.
#[derive(Debug)]
pub(crate) struct KeyNode(Mutex<Newest>);

/// The newest version of a key.
///
/// `is_asked` is set once a reader has needed a value that had been dropped. From then on, the key's values stay in
/// memory unless it is short. The flag is stored in each variant because it fits into the padding there.
#[derive(Clone, Debug)]
enum Newest {
    /// The only version, a put that is older than the window.
    Single { event: Arc<Event>, is_asked: bool },
    /// The head of a chain.
    Chain { head: Arc<Version>, is_asked: bool },
}

impl Newest {
    fn is_asked(&mut self) -> &mut bool {
        let (Self::Single { is_asked, .. } | Self::Chain { is_asked, .. }) = self;
        is_asked
    }
}

impl KeyNode {
    /// Creates a node with one version and no chain.
    pub(crate) fn single(event: Arc<Event>) -> Self {
        Self(Mutex::new(Newest::Single { event, is_asked: false }))
    }

    /// Creates a node with a single-version chain. Returns the node and that version.
    pub(crate) fn new(event: Arc<Event>) -> (Self, Arc<Version>) {
        let kind = event.kind();
        let version = Version::new(event, kind, None);
        (Self(Mutex::new(Newest::Chain { head: version.clone(), is_asked: false })), version)
    }

    fn load(&self) -> Newest {
        self.0.lock().clone()
    }

    /// Replaces the newest version, and frees the old one after releasing the lock.
    fn store(&self, mut new: Newest) {
        let mut newest = self.0.lock();
        *new.is_asked() = *newest.is_asked();
        std::mem::swap(&mut *newest, &mut new);
    }

    /// Adds a new version at the head of the chain, and returns it.
    pub(crate) fn push(&self, event: Arc<Event>) -> Arc<Version> {
        let older = match self.load() {
            Newest::Chain { head, .. } => head,
            Newest::Single { event, .. } => Version::new(event, EventKind::Put, None),
        };
        let kind = event.kind();
        let version = Version::new(event, kind, Some(older));
        self.store(Newest::Chain { head: version.clone(), is_asked: false });
        version
    }

    /// Replaces all versions with a single one that has no history.
    pub(crate) fn replace(&self, event: Arc<Event>) {
        self.store(Newest::Single { event, is_asked: false });
    }

    /// Drops the chain if `version` is its head. Call this once no older version is needed. Also drops the value if it
    /// is large enough, and either has never been requested or memory is short.
    pub(crate) fn collapse(&self, version: &Arc<Version>, unread: UnreadValues) {
        if self.is_newest(version) {
            let stays = !unread.is_memory_short && *self.0.lock().is_asked();
            let event = self.newest();
            self.replace(if stays { event } else { unread.held(event) });
        }
    }

    /// Drops a value of at least `bytes_min` bytes that is older than the window, and returns its size. Safe to call from
    /// any thread.
    pub(crate) fn drop_value(&self, bytes_min: usize) -> usize {
        let dropped = match &mut *self.0.lock() {
            Newest::Single { event, .. } if event.is_whole() && event.value().len() >= bytes_min => {
                std::mem::replace(event, Arc::new(event.without_value()))
            }
            _ => return 0,
        };
        dropped.value().len()
    }

    /// Keeps this key's values in memory from now on, unless it is short.
    pub(crate) fn ask(&self) {
        *self.0.lock().is_asked() = true;
    }

    /// Restores a dropped value that was read from the source. If another reader has already restored it, `whole` is
    /// replaced by that reader's copy, so that concurrent lists share their values. Safe to call from any thread.
    ///
    /// A superseded value stays for as long as its successor is in the window, and only that one counts there. So it is
    /// restored only if the newest version has at least half its size.
    pub(crate) fn restore(&self, whole: &mut Arc<Event>) {
        let mut newest = self.0.lock();
        *newest.is_asked() = true;
        let head = match &mut *newest {
            Newest::Single { event, .. } => {
                let _unused = share(event, whole);
                return drop(newest);
            }
            Newest::Chain { head, .. } => head.clone(),
        };
        drop(newest);
        if head.if_plain(|event| 2 * event.bytes().len() >= whole.bytes().len()) == Some(true)
            && let Some(version) = head.put_at(whole.revision())
        {
            let _unused = match &mut version.state.lock().content {
                Content::Plain(event) => share(event, whole),
                Content::Packed(_) => None,
            };
        }
    }

    /// Whether `version` is the head of the chain.
    pub(crate) fn is_newest(&self, version: &Arc<Version>) -> bool {
        matches!(&*self.0.lock(), Newest::Chain { head, .. } if Arc::ptr_eq(head, version))
    }

    /// The newest event.
    pub(crate) fn newest(&self) -> Arc<Event> {
        match &*self.0.lock() {
            Newest::Chain { head, .. } => head.if_plain(Arc::clone).expect("the head is never packed"),
            Newest::Single { event, .. } => event.clone(),
        }
    }

    /// Appends the key's versions from `from` through revision `to` to `versions`, newest first. A key without a chain
    /// has no versions in the window. Decrements `left` for each version visited, and returns `None` if that budget
    /// runs out.
    pub(crate) fn collect(
        &self,
        from: HistoryPoint,
        to: Revision,
        left: &mut usize,
        versions: &mut Vec<Arc<Version>>,
    ) -> Option<()> {
        let Newest::Chain { head, .. } = self.load() else { return Some(()) };
        let mut version = Some(head);
        while let Some(current) = version.filter(|current| current.point() >= from) {
            *left = left.checked_sub(1)?;
            version = current.older();
            if current.revision() <= to {
                versions.push(current);
            }
        }
        Some(())
    }

    /// Prefetches what [`KeyNode::live_at`] reaches after `depth` pointers. Returns whether a greater depth has more.
    pub(super) fn prefetch(&self, at: Revision, depth: usize) -> bool {
        match &*self.0.lock() {
            Newest::Single { event, .. } => prefetch_event(event, depth),
            Newest::Chain { head, .. } => head.prefetch(at, depth),
        }
    }

    /// Returns the revision of [`KeyNode::live_at`], without unpacking.
    pub(crate) fn live_revision_at(&self, at: Revision) -> Option<Revision> {
        self.read_at(at, |event| event.revision(), |version| Some(version.revision))
    }

    /// Returns the put event that is visible at revision `at`.
    pub(crate) fn live_at(&self, at: Revision) -> Option<Arc<Event>> {
        self.read_at(at, Arc::clone, Version::event)
    }

    /// Finds the put that is visible at `at`, and reads it from its event or from its link in the chain.
    fn read_at<T>(
        &self,
        at: Revision,
        single: impl FnOnce(&Arc<Event>) -> T,
        linked: impl FnOnce(&Version) -> Option<T>,
    ) -> Option<T> {
        let head = match &*self.0.lock() {
            Newest::Single { event, .. } => return (event.revision() <= at).then(|| single(event)),
            Newest::Chain { head, .. } if head.revision <= at => return head.is_put.then(|| linked(head))?,
            Newest::Chain { head, .. } => head.clone(),
        };
        linked(&*head.put_at(at)?)
    }
}

/// If `held` and `whole` are the same version, makes them one event that has its value. Returns the other one, so that it
/// can be freed after a lock is released.
fn share(held: &mut Arc<Event>, whole: &mut Arc<Event>) -> Option<Arc<Event>> {
    if (held.revision(), held.sub()) != (whole.revision(), whole.sub()) {
        return None;
    }
    Some(if held.is_whole() { std::mem::replace(whole, held.clone()) } else { std::mem::replace(held, whole.clone()) })
}

/// Decides which unread values are dropped from memory. Normally only a key's initial value is dropped: the values of
/// keys that change are likely to be needed by watches, and are scattered across the log.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct UnreadValues {
    /// Values of at least this many bytes are dropped. `None` keeps all values.
    pub(crate) bytes_min: Option<usize>,
    /// Whether memory is so low that the values of changed keys are dropped too.
    pub(crate) is_memory_short: bool,
}

impl UnreadValues {
    /// Converts an event outside the window to its stored form.
    pub(crate) fn held(self, event: Arc<Event>) -> Arc<Event> {
        let may_drop = || self.is_memory_short || event.envelope().version == 1;
        match self.bytes_min {
            Some(min) if event.is_whole() && may_drop() && event.value().len() >= min => {
                Arc::new(event.without_value())
            }
            _ => event,
        }
    }
}

#[cfg(test)]
mod tests {
    use tailwater_model::{Envelope, LeaseId};

    use super::*;

    fn put(revision: i64, sub: u32, create_revision: i64) -> Arc<Event> {
        let envelope = Envelope {
            kind: EventKind::Put,
            revision: Revision(revision),
            sub,
            create_revision: Revision(create_revision),
            version: 1,
            lease: LeaseId(0),
            prev: None,
        };
        Arc::new(Event::put(envelope, b"k", b"v"))
    }

    fn before(version: &Version) -> Option<Arc<Event>> {
        version.before(&version.event()?)
    }

    #[test]
    fn creating_put_has_no_previous_version() {
        let node = KeyNode::single(put(2, 0, 2));
        let deleted = node.push(Arc::new(Event::delete(Revision(3), 0, b"k", Some((Revision(2), 0)))));
        assert_eq!(before(&deleted).map(|event| event.revision()), Some(Revision(2)));
        assert!(before(&node.push(put(3, 1, 3))).is_none());
        assert_eq!(before(&node.push(put(4, 0, 3))).map(|event| event.revision()), Some(Revision(3)));
    }

    #[test]
    fn a_key_is_found_with_and_without_a_chain() {
        let node = KeyNode::single(put(2, 0, 2));
        let found = |node: &KeyNode, at| node.live_at(Revision(at)).map(|event| event.revision().0);
        assert_eq!((found(&node, 1), found(&node, 2), found(&node, 9)), (None, Some(2), Some(2)));
        let version = node.push(put(5, 0, 2));
        assert_eq!((found(&node, 4), found(&node, 5)), (Some(2), Some(5)));
        version.cut();
        node.collapse(&version, UnreadValues::default());
        assert_eq!((found(&node, 4), found(&node, 5), node.newest().revision()), (None, Some(5), Revision(5)));
        assert!(!node.is_newest(&version) && matches!(node.load(), Newest::Single { .. }));
        // A version that is not the newest changes nothing.
        node.push(put(6, 0, 2));
        node.collapse(&version, UnreadValues::default());
        assert_eq!((found(&node, 5), found(&node, 6)), (Some(5), Some(6)));
    }

    #[test]
    fn value_is_dropped_until_it_is_requested() {
        let unread = UnreadValues { bytes_min: Some(1), is_memory_short: false };
        let pushed = |node: &KeyNode, revision| {
            let version = node.push(put(revision, 0, 2));
            version.cut();
            node.collapse(&version, unread);
            node.newest()
        };
        let node = KeyNode::single(put(2, 0, 2));
        let held = pushed(&node, 3);
        assert!(!held.is_whole() && held.value().is_empty());
        let whole = put(3, 0, 2);
        assert_eq!((held.envelope(), held.key()), (whole.envelope(), whole.key()));
        // After an update, the previous version is the one without a value.
        let version = node.push(put(4, 0, 2));
        assert!(!before(&version).is_some_and(|before| before.is_whole()));
        version.cut();
        node.collapse(&version, unread);
        // Restoring a superseded version has no effect, except that it marks the key as requested.
        node.restore(&mut whole.clone());
        assert!(!node.newest().is_whole());
        let mut copies = [put(4, 0, 2), put(4, 0, 2)];
        for copy in &mut copies {
            node.restore(copy);
        }
        assert!(Arc::ptr_eq(&copies[0], &copies[1]), "readers share the restored value");
        assert_eq!(node.newest().value(), b"v");
        assert!(pushed(&node, 5).is_whole());
        // The value of a key that has been updated is kept.
        let envelope = Envelope { version: 2, ..whole.envelope() };
        assert!(unread.held(Arc::new(Event::put(envelope, b"k", b"v"))).is_whole());
        assert!(unread.held(held).revision() == Revision(3));
        assert!(UnreadValues { bytes_min: Some(2), ..unread }.held(whole).is_whole());
    }

    #[test]
    fn a_superseded_value_is_restored_unless_the_window_counts_much_less() {
        for (value_bytes, is_restored) in [(1, true), (100, false)] {
            let whole = Arc::new(Event::put(put(2, 0, 2).envelope(), b"k", &vec![1; value_bytes]));
            let node = KeyNode::single(Arc::new(whole.without_value()));
            node.push(put(3, 0, 2));
            node.restore(&mut whole.clone());
            assert_eq!(node.live_at(Revision(2)) == Some(whole), is_restored);
        }
    }

    #[test]
    fn readers_find_a_version_while_the_chain_comes_and_goes() {
        let node = Arc::new(KeyNode::single(put(2, 0, 2)));
        let reader = std::thread::spawn({
            let node = node.clone();
            move || {
                let mut last = 2;
                while last < 5000 {
                    let found = node.newest().revision().0;
                    assert!(found >= last);
                    assert!(node.live_at(Revision(9999)).is_some());
                    last = found;
                }
            }
        });
        for revision in 3..=5000 {
            let version = node.push(put(revision, 0, 2));
            version.cut();
            node.collapse(&version, UnreadValues::default());
        }
        reader.join().expect("the reader finds what it looks for");
    }

    #[test]
    fn a_read_far_back_skips_most_versions() {
        let node = KeyNode::single(put(2, 0, 2));
        let versions: Vec<_> = (3..2000).map(|revision| node.push(put(revision, 0, 2))).collect();
        for at in 2..2000 {
            assert_eq!(node.live_at(Revision(at)).map(|event| event.revision().0), Some(at));
            let head = versions.last().expect("there are versions").clone();
            assert!(head.skip_towards(Revision(at)).revision().0 - at <= 256, "{at}");
        }
        versions[997].cut();
        drop(versions);
        assert!(node.live_at(Revision(1000)).is_some() && node.live_at(Revision(500)).is_none());
    }
}
