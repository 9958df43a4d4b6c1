//! Reads and creates an archive's objects by name and number.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use parking_lot::Mutex;
use prost::Message;
use tailwater_api::archive::{Base, Incarnation, Kept, Part, Segment};

use crate::intervals::Intervals;
use crate::retry::Retry;
use crate::seal::digest_of;
use crate::{ArchiveError, Damage, Keys, Objects, Progress, StoreError};

/// Maximum number of objects that are read concurrently.
pub(crate) const READS_MAX: usize = 8;
pub(crate) const INCARNATIONS: &str = "lives";
/// The folder in which restored clusters record their revisions.
pub(crate) const REVISIONS: &str = "revisions";
/// The object used to test conditional puts.
pub(crate) const PROBE: &str = "probe";
/// Sentinel that replaces the number of the oldest retained base once an incarnation has fully expired.
pub(crate) const NONE_KEPT: u64 = u64::MAX;

/// An archive in an object store. Clones share the object store.
#[derive(Clone)]
pub struct Archive {
    pub(crate) objects: Arc<dyn Objects>,
    /// The archive of the home cell, if this one is a folder in it.
    pub(crate) home: Option<Arc<dyn Objects>>,
    pub(crate) keys: Keys,
    pub(crate) intervals: Intervals,
    pub(crate) retry: Retry,
    pub(crate) progress: Arc<Mutex<Option<Progress>>>,
}

/// A message and the object it was read from.
#[derive(Clone, Debug, Default)]
pub(crate) struct Stored<M> {
    pub(crate) message: M,
    pub(crate) digest: Bytes,
    pub(crate) bytes: u64,
}

impl<M> Stored<M> {
    pub(crate) fn new(message: M, object: &[u8]) -> Self {
        Self { message, digest: digest_of(object), bytes: object.len() as u64 }
    }
}

impl Stored<Segment> {
    pub(crate) fn without_changes(self) -> Self {
        // Copy the digest, because a slice would keep the whole object, with all its changes, in memory.
        let previous = Bytes::copy_from_slice(&self.message.previous);
        Self { message: Segment { previous, events: Vec::new(), entries: Vec::new(), ..self.message }, ..self }
    }
}

pub(crate) fn folder(incarnation: u64, kind: &str) -> String {
    format!("life-{incarnation}/{kind}")
}

/// Numbers have 20 digits, so that names sort in numeric order.
pub(crate) fn numbered(folder: &str, number: u64) -> String {
    format!("{folder}/{number:020}")
}

pub(crate) fn segment_name(incarnation: u64, number: u64) -> String {
    numbered(&folder(incarnation, "segments"), number)
}

pub(crate) fn base_name(incarnation: u64, number: u64) -> String {
    numbered(&folder(incarnation, "bases"), number)
}

pub(crate) fn parts_folder(base: &Base) -> String {
    format!("{}-{:016x}", numbered(&folder(base.incarnation, "parts"), base.segment), base.attempt)
}

pub(crate) fn part_name(base: &Base, index: usize) -> String {
    format!("{}/{index}", parts_folder(base))
}

pub(crate) fn damaged(name: &str, damage: Damage) -> ArchiveError {
    ArchiveError::Object { name: name.to_owned(), damage }
}

/// Returns `None` for an object whose contents are lost or in cold storage. Other errors are propagated.
pub(crate) fn if_whole<T>(read: Result<T, ArchiveError>) -> Result<Option<T>, ArchiveError> {
    match read {
        Err(error) if error.is_loss() => Ok(None),
        read => read.map(Some),
    }
}

/// Like [`if_whole`], but also logs the name of a lost object.
pub(crate) fn unless_lost<T>(read: Result<T, ArchiveError>) -> Result<Option<T>, ArchiveError> {
    if let Some(reason) = read.as_ref().err().filter(|error| error.is_loss()) {
        tracing::warn!(%reason, "skipping an unreadable archive object");
    }
    if_whole(read)
}

impl Archive {
    /// How often an idle cluster writes to its archive, to show that it is alive.
    pub const HEARTBEAT: Duration = Duration::from_secs(10);

    /// Opens an archive without sending a request.
    #[must_use]
    pub fn new(objects: Arc<dyn Objects>, keys: Keys) -> Self {
        Self {
            objects,
            home: None,
            keys,
            intervals: Intervals::new(Self::HEARTBEAT),
            retry: Retry::default(),
            progress: Arc::default(),
        }
    }

    /// Overrides [`Archive::HEARTBEAT`], for tests. All users of an archive need the same value, because a restore
    /// assumes that the cluster is lost after three missed heartbeats.
    #[must_use]
    pub fn with_heartbeat(self, heartbeat: Duration) -> Self {
        Self { intervals: Intervals::new(heartbeat), ..self }
    }

    /// Whether new objects are encrypted.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        self.keys.encrypts()
    }

    /// Returns the ID of the cluster that wrote an incarnation, unless that incarnation's record is lost.
    ///
    /// # Errors
    /// Fails on an object store error, or if the record needs a different encryption key or release.
    pub async fn cluster_id(&self, incarnation: u64) -> Result<Option<u64>, ArchiveError> {
        Ok(unless_lost(self.incarnation(incarnation).await)?.map(|incarnation| incarnation.cluster_id))
    }

    pub(crate) async fn read<M: Message + Default>(&self, name: &str) -> Result<Stored<M>, ArchiveError> {
        let object = match self.persist(|| self.objects.get(name)).await {
            Err(error) if error.is_cold() => Err(StoreError(format!("{name} is in cold storage: {}", error.0))),
            object => object,
        };
        let object = object?.ok_or_else(|| damaged(name, Damage::Missing))?;
        let message = self.keys.open(name, &object).map_err(|damage| damaged(name, damage))?;
        let message = M::decode(message).map_err(|_| damaged(name, Damage::Changed("its message can't be decoded")))?;
        Ok(Stored::new(message, &object))
    }

    /// Reads an object, and checks that its contents match its name.
    async fn read_if<M: Message + Default>(
        &self,
        name: String,
        fits: impl FnOnce(&Stored<M>) -> bool,
    ) -> Result<Stored<M>, ArchiveError> {
        Some(self.read(&name).await?).filter(fits).ok_or_else(|| damaged(&name, Damage::Foreign))
    }

    pub(crate) async fn incarnation(&self, number: u64) -> Result<Incarnation, ArchiveError> {
        Ok(self
            .read_if::<Incarnation>(numbered(INCARNATIONS, number), |incarnation| incarnation.message.number == number)
            .await?
            .message)
    }

    pub(crate) async fn segment(&self, incarnation: u64, number: u64) -> Result<Stored<Segment>, ArchiveError> {
        let fits = |it: &Stored<Segment>| (it.message.incarnation, it.message.number) == (incarnation, number);
        self.read_if(segment_name(incarnation, number), fits).await
    }

    pub(crate) async fn base(&self, incarnation: u64, number: u64) -> Result<Base, ArchiveError> {
        let fits = |it: &Stored<Base>| {
            (it.message.incarnation, it.message.number) == (incarnation, number) && it.message.segment > 1
        };
        Ok(self.read_if(base_name(incarnation, number), fits).await?.message)
    }

    pub(crate) async fn part(&self, base: &Base, index: usize) -> Result<Part, ArchiveError> {
        self.set_progress("reading the parts of a base", index as u64, base.parts.len() as u64);
        let fits = |part: &Stored<Part>| part.digest == base.parts[index].digest;
        Ok(self.read_if(part_name(base, index), fits).await?.message)
    }

    /// Returns the number of the oldest base that retention has not deleted.
    pub(crate) async fn first_kept(&self, incarnation: u64) -> Result<u64, ArchiveError> {
        match self.read::<Kept>(&folder(incarnation, "kept")).await {
            Ok(kept) => Ok(kept.message.base.max(1)),
            // Losing this record only means that expired bases are treated as damaged.
            Err(ArchiveError::Object { .. }) => Ok(1),
            Err(error) if error.is_cold() => Ok(if self.looks_expired(incarnation).await? { NONE_KEPT } else { 1 }),
            Err(error) => Err(error),
        }
    }

    /// Returns an incarnation's retained bases, newest first.
    pub(crate) async fn bases(
        &self,
        incarnation: u64,
    ) -> Result<impl Stream<Item = Result<Base, ArchiveError>>, ArchiveError> {
        let numbers = self.first_kept(incarnation).await?..=self.last(&folder(incarnation, "bases"), 0).await?;
        Ok(stream::iter(numbers.rev()).map(move |number| self.base(incarnation, number)).buffered(READS_MAX))
    }

    /// Returns an incarnation's newest readable base and its highest base number.
    pub(crate) async fn newest_base(&self, incarnation: u64) -> Result<(Option<Base>, u64), ArchiveError> {
        let last = self.last(&folder(incarnation, "bases"), 0).await?;
        for number in (1..=last).rev() {
            let read = self.base(incarnation, number).await;
            // If this base is in cold storage, so are the older ones.
            if read.as_ref().is_err_and(ArchiveError::is_cold) {
                break;
            }
            if let Some(base) = unless_lost(read)? {
                return Ok((Some(base), last));
            }
        }
        Ok((None, last))
    }

    /// Returns the number of an incarnation's last segment; 0 if it has none.
    pub(crate) async fn last_segment(&self, incarnation: u64) -> Result<u64, ArchiveError> {
        // Retention never deletes the segment just before a retained base.
        let known = self.newest_base(incarnation).await?.0.map_or(0, |base| base.segment - 1);
        Ok(self.last(&folder(incarnation, "segments"), known).await?)
    }

    /// Returns the last segment of an incarnation, unless it is lost.
    pub(crate) async fn head(&self, incarnation: u64) -> Result<Option<Segment>, ArchiveError> {
        Ok(if_whole(self.segment(incarnation, self.last_segment(incarnation).await?).await)?.map(|head| head.message))
    }

    /// Returns the number for the next base of an incarnation.
    pub(crate) async fn next_base(&self, incarnation: u64) -> Result<u64, ArchiveError> {
        match self.first_kept(incarnation).await? {
            NONE_KEPT => Err(ArchiveError::Refused(format!("incarnation {incarnation} of the archive has expired"))),
            first => Ok(first.max(self.last(&folder(incarnation, "bases"), 0).await?.saturating_add(1))),
        }
    }

    /// Creates or replaces a sealed object.
    pub(crate) async fn put(&self, name: &str, message: &impl Message) -> Result<(), StoreError> {
        let object = self.keys.seal(name, &message.encode_to_vec());
        self.persist(|| self.objects.put(name, object.clone())).await
    }

    /// Creates a marker, an object whose contents don't matter. Returns `false` if it already exists.
    pub(crate) async fn create_marker(&self, name: &str) -> Result<bool, StoreError> {
        self.persist(|| self.objects.create(name, Bytes::from_static(b"tailwater\n"))).await
    }

    /// Creates a sealed object. Returns `false` if another writer has taken the name. If the response is lost, it is
    /// safe to retry with the same bytes to find out whether the first attempt succeeded.
    pub(crate) async fn create(&self, name: &str, object: &Bytes) -> Result<bool, StoreError> {
        let attempt = async || {
            if self.objects.create(name, object.clone()).await? {
                return Ok(true);
            }
            let found = match self.objects.get(name).await {
                // An object in cold storage is far too old to have come from this attempt.
                Err(error) if error.is_cold() => return Ok(false),
                found => found?,
            };
            Ok(found.ok_or_else(|| StoreError(format!("{name} is being written by another request")))? == *object)
        };
        let is_own = self.persist(attempt).await?;
        metrics::counter!(crate::metrics::WRITTEN_BYTES).increment(if is_own { object.len() as u64 } else { 0 });
        Ok(is_own)
    }

    /// Creates an incarnation record. Returns `false` if another cluster created it first.
    pub(crate) async fn begin_incarnation(&self, incarnation: &Incarnation) -> Result<bool, StoreError> {
        let name = numbered(INCARNATIONS, incarnation.number);
        self.create(&name, &self.keys.seal(&name, &incarnation.encode_to_vec())).await
    }

    /// Records that a restored cluster has started, and has no incarnation yet.
    pub(crate) async fn mark_restore(&self, last: u64) -> Result<(), ArchiveError> {
        let next = self.last_segment(last).await?.saturating_add(1);
        Ok(self.create_marker(&numbered(&folder(last, "restored"), next)).await.map(drop)?)
    }

    /// Whether a restored cluster has started after an incarnation's end. If the incarnation has grown since, that
    /// cluster was only a copy.
    pub(crate) async fn is_restored_after(&self, incarnation: u64) -> Result<bool, ArchiveError> {
        let next = self.last_listed(&folder(incarnation, "restored"), 0).await?;
        Ok(next > 0 && self.last_segment(incarnation).await? < next)
    }

    /// Returns the numbers of the last incarnation and its last segment.
    pub(crate) async fn end(&self) -> Result<(u64, u64), ArchiveError> {
        let incarnation = self.last_incarnation().await?;
        Ok((incarnation, self.last_segment(incarnation).await?))
    }
}
