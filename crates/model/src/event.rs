//! A single change to a key, encoded only once.
//!
//! The bytes are those of etcd's `mvccpb.Event` message without `prev_kv`. For a put, the message contains only the
//! field `kv` (number 2), so the same bytes are also a valid `RangeResponse.kvs` field (also number 2). A watch event
//! with prev_kv consists of these bytes, then tag 3, a length and the previous event's [`Event::key_value`].
//!
//! # The stored row, format 1
//!
//! ```text
//! offset  bytes  content
//!      0      1  format: 1
//!      1      1  kind: 0 put, 1 delete
//!      2      4  sub-revision, little endian
//!      6      8  revision of the key's previous version, little endian; 0: none
//!     14      4  sub-revision of that version, little endian; 0 when there is none
//!     18      n  the event bytes
//!   18+n      4  CRC-32C (Castagnoli) of everything before it, little endian
//! ```
//!
//! # Format 2
//!
//! In a cluster of several cells, revisions jump. The first log row after a jump has format 2, which adds 8 bytes at
//! offset 18: the revision of the previous record, little endian. This lets a reader tell a jump from a lost record.
//! All other rows have format 1, which implies that the previous record's revision is one lower.
//!
//! The other fields (key, revision, create revision, version, lease, value) can be found in the event bytes, which have
//! a canonical encoding, so they are not stored twice. A reader rejects a row whose bytes are not exactly what
//! [`Event::put`] or [`Event::delete`] writes.

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use tailwater_api::compare::Compared;
use tailwater_api::wire;

use crate::{LeaseId, Revision};

mod layout;

use layout::Layout;

/// Format of an ordinary row.
const ROW_FORMAT: u8 = 1;
/// Format of the first log row after a revision jump.
const JUMP_FORMAT: u8 = 2;
/// Number of bytes that [`JUMP_FORMAT`] adds to the row header.
const JUMP_BYTES: usize = 8;
/// Size of the row header, which precedes the event bytes.
const ROW_HEAD_BYTES: usize = 18;
/// Size of the checksum, which follows the event bytes.
const ROW_CHECKSUM_BYTES: usize = 4;

/// Field numbers of `mvccpb.Event`.
const EVENT_TYPE: u32 = 1;
const EVENT_KV: u32 = 2;
/// Field numbers of `mvccpb.KeyValue`.
const KV_KEY: u32 = 1;
const KV_CREATE_REVISION: u32 = 2;
const KV_MOD_REVISION: u32 = 3;
const KV_VERSION: u32 = 4;
const KV_VALUE: u32 = 5;
const KV_LEASE: u32 = 6;

/// The kind of change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// The key has a new value.
    Put,
    /// The key was deleted.
    Delete,
}

/// An event's metadata: everything except the key and the value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Envelope {
    /// Put or delete.
    pub kind: EventKind,
    /// The revision of the event (its mod_revision).
    pub revision: Revision,
    /// The event's index within its revision. Starts at 0 and is below 2^31.
    pub sub: u32,
    /// Revision at which the key was created; 0 for a delete.
    pub create_revision: Revision,
    /// The key's version: 1 at creation, incremented by each put. 0 for a delete.
    pub version: i64,
    /// The lease that the key is attached to; 0 if there is none or the event is a delete.
    pub lease: LeaseId,
    /// The (revision, sub) of the key's newest version *below this revision*, if the key was live then. Used to read
    /// prev_kv. Never points to an earlier event of the same revision. `None` for a put that creates the key.
    pub prev: Option<(Revision, u32)>,
}

/// A single change to a key. Clones share the bytes.
///
/// The struct is kept small because readers hold one per live key: 56 bytes, or an 80-byte allocation with the
/// reference counts. Most fields are therefore decoded from the bytes on demand.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    bytes: Bytes,
    revision: Revision,
    /// 0 if there is no previous version.
    prev_revision: Revision,
    /// If the value is omitted, this holds its length instead.
    prev_sub: u32,
    /// The sub-revision. The highest bit is set if the value is omitted; see [`Event::without_value`].
    sub: u32,
}

/// The bit of `sub` that marks an omitted value. No real sub-revision is large enough to set it.
const WITHOUT_VALUE: u32 = 1 << 31;

const _: () = assert!(size_of::<Event>() <= 56, "an event is held for each live key");

/// A stored row that can't be read.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum RowError {
    /// The checksum does not match the bytes.
    #[error("checksum mismatch: stored {stored:08x}, computed {computed:08x}")]
    Checksum {
        /// The checksum in the row.
        stored: u32,
        /// The checksum of the bytes.
        computed: u32,
    },
    /// The row has a format version that this build doesn't support.
    #[error("unknown row format {0}")]
    Format(u8),
    /// The row's length or structure is invalid.
    #[error("malformed row: {0}")]
    Malformed(&'static str),
}

impl Event {
    /// Encodes a put. The envelope's `kind` must be [`EventKind::Put`].
    ///
    /// # Panics
    /// Panics if the envelope describes a delete, if its `sub` is out of range, or if key and value together exceed 4
    /// GiB.
    #[must_use]
    pub fn put(envelope: Envelope, key: &[u8], value: &[u8]) -> Self {
        assert_eq!(envelope.kind, EventKind::Put, "a put needs an envelope of kind Put");
        assert!(u32::try_from(key.len() + value.len()).is_ok(), "requests are bounded far below 4 GiB");
        let key_value_len = bytes_field_len_or_none(KV_KEY, key.len())
            + wire::int_field_len(KV_CREATE_REVISION, envelope.create_revision.0)
            + wire::int_field_len(KV_MOD_REVISION, envelope.revision.0)
            + wire::int_field_len(KV_VERSION, envelope.version)
            + bytes_field_len_or_none(KV_VALUE, value.len())
            + wire::int_field_len(KV_LEASE, envelope.lease.0);
        let mut out = BytesMut::with_capacity(wire::bytes_field_len(EVENT_KV, key_value_len));
        wire::put_bytes_header(&mut out, EVENT_KV, key_value_len);
        put_key(&mut out, key);
        wire::put_int_field(&mut out, KV_CREATE_REVISION, envelope.create_revision.0);
        wire::put_int_field(&mut out, KV_MOD_REVISION, envelope.revision.0);
        wire::put_int_field(&mut out, KV_VERSION, envelope.version);
        wire::put_bytes_field(&mut out, KV_VALUE, value);
        wire::put_int_field(&mut out, KV_LEASE, envelope.lease.0);
        Self::from_parts(out.freeze(), envelope.revision, envelope.sub, envelope.prev)
    }

    /// Encodes a delete; the message holds the key and its mod_revision.
    ///
    /// # Panics
    /// Panics if the key exceeds 4 GiB or `sub` is out of range.
    #[must_use]
    pub fn delete(revision: Revision, sub: u32, key: &[u8], prev: Option<(Revision, u32)>) -> Self {
        let key_value_len =
            bytes_field_len_or_none(KV_KEY, key.len()) + wire::int_field_len(KV_MOD_REVISION, revision.0);
        let type_len = wire::uint_field_len(EVENT_TYPE, 1);
        let mut out = BytesMut::with_capacity(type_len + wire::bytes_field_len(EVENT_KV, key_value_len));
        wire::put_uint_field(&mut out, EVENT_TYPE, 1);
        wire::put_bytes_header(&mut out, EVENT_KV, key_value_len);
        put_key(&mut out, key);
        wire::put_int_field(&mut out, KV_MOD_REVISION, revision.0);
        Self::from_parts(out.freeze(), revision, sub, prev)
    }

    /// Rebuilds an event from another process's [`Event::bytes`] and the fields that are sent with them.
    ///
    /// # Errors
    /// [`RowError::Malformed`] if the bytes are not in the canonical encoding.
    pub fn from_encoded(bytes: Bytes, sub: u32, prev: Option<(Revision, u32)>) -> Result<Self, RowError> {
        if sub & WITHOUT_VALUE != 0 {
            return Err(RowError::Malformed("sub-revision out of range"));
        }
        let mod_revision = Layout::parse(&bytes).map_err(RowError::Malformed)?.mod_revision;
        Ok(Self::from_parts(bytes, Revision(mod_revision), sub, prev))
    }

    /// Returns a copy of this put that has only the length of its value, and no [`Event::prev`]. It is encoded like a put
    /// of an empty value; [`Event::is_whole`] distinguishes the two.
    #[must_use]
    pub fn without_value(&self) -> Self {
        Self::put_without_value(self.envelope(), self.key(), self.value_len()).expect("its place was checked")
    }

    /// Rebuilds the result of [`Event::without_value`] from its envelope, its key and the length of its value.
    ///
    /// # Errors
    /// [`RowError::Malformed`] when the sub-revision is out of range.
    pub fn put_without_value(envelope: Envelope, key: &[u8], value_len: usize) -> Result<Self, RowError> {
        if envelope.sub & WITHOUT_VALUE != 0 {
            return Err(RowError::Malformed("sub-revision out of range"));
        }
        let rest = Self::put(Envelope { prev: None, ..envelope }, key, b"");
        Ok(Self { sub: envelope.sub | WITHOUT_VALUE, prev_sub: u32::try_from(value_len).unwrap_or(u32::MAX), ..rest })
    }

    /// The length of the value, also if that is omitted.
    #[must_use]
    pub fn value_len(&self) -> usize {
        if self.is_whole() { self.value().len() } else { self.prev_sub as usize }
    }

    /// The length that [`Event::bytes`] has with the value. If that is omitted, this may be up to 4 bytes short.
    #[must_use]
    #[inline]
    pub fn whole_len(&self) -> usize {
        self.bytes.len() + if self.is_whole() { 0 } else { bytes_field_len_or_none(KV_VALUE, self.value_len()) }
    }

    /// Whether [`Event::bytes`] holds the complete event. False if the value is omitted.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        self.sub & WITHOUT_VALUE == 0
    }

    fn from_parts(bytes: Bytes, revision: Revision, sub: u32, prev: Option<(Revision, u32)>) -> Self {
        assert!(sub & WITHOUT_VALUE == 0, "too many events in one revision");
        let (prev_revision, prev_sub) = prev.unwrap_or_default();
        Self { bytes, revision, prev_revision, prev_sub, sub }
    }

    /// Copies the bytes into a separate allocation, so that the event doesn't keep a large shared buffer alive.
    #[must_use]
    pub fn detached(self) -> Self {
        Self { bytes: Bytes::copy_from_slice(&self.bytes), ..self }
    }

    /// Returns all of the event's metadata. This parses the bytes, so the individual getters are cheaper.
    #[must_use]
    pub fn envelope(&self) -> Envelope {
        self.envelope_and_value_len().0
    }

    /// Returns [`Event::envelope`] and the length of [`Event::value`], parsing the bytes only once.
    #[must_use]
    #[inline]
    pub fn envelope_and_value_len(&self) -> (Envelope, usize) {
        let fields = Layout::of(&self.bytes);
        let envelope = Envelope {
            kind: self.kind(),
            revision: self.revision,
            sub: self.sub(),
            create_revision: Revision(fields.create_revision),
            version: fields.version,
            lease: LeaseId(fields.lease),
            prev: self.prev(),
        };
        (envelope, fields.value.len())
    }

    /// Returns the fields that a txn compares and a range sorts by.
    #[must_use]
    #[inline]
    pub fn compared(&self) -> Compared<'_> {
        let Layout { version, create_revision, lease, value, .. } = Layout::of(&self.bytes);
        Compared { version, create_revision, mod_revision: self.revision.0, lease, value: &self.bytes[value] }
    }

    /// Put or delete.
    #[must_use]
    #[inline]
    pub fn kind(&self) -> EventKind {
        layout::kind(&self.bytes)
    }

    /// The revision of the event.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// The event's index within its revision.
    #[must_use]
    pub fn sub(&self) -> u32 {
        self.sub & !WITHOUT_VALUE
    }

    /// See [`Envelope::prev`].
    #[must_use]
    pub fn prev(&self) -> Option<(Revision, u32)> {
        (self.prev_revision != Revision(0)).then_some((self.prev_revision, self.prev_sub))
    }

    /// See [`Envelope::lease`].
    #[must_use]
    pub fn lease(&self) -> LeaseId {
        LeaseId(Layout::of(&self.bytes).lease)
    }

    /// The encoded `mvccpb.Event` (without prev_kv). For a put: also a `RangeResponse.kvs` field, tag and length
    /// included.
    #[must_use]
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// The encoded `mvccpb.KeyValue` inside [`Event::bytes`], without tag and length.
    #[must_use]
    pub fn key_value(&self) -> Bytes {
        self.bytes.slice(layout::key_value_start(&self.bytes)..)
    }

    /// Returns the encoded `mvccpb.KeyValue` without its value, as two slices to concatenate.
    #[must_use]
    #[inline]
    pub fn key_value_without_value(&self) -> [&[u8]; 2] {
        let (before, behind) = layout::around_value(&self.bytes);
        [&self.bytes[before], &self.bytes[behind]]
    }

    /// The key.
    #[must_use]
    #[inline]
    pub fn key(&self) -> &[u8] {
        &self.bytes[layout::key(&self.bytes)]
    }

    /// The value; empty for a delete.
    #[must_use]
    pub fn value(&self) -> &[u8] {
        &self.bytes[Layout::of(&self.bytes).value]
    }

    /// Like [`Event::value`], but takes over the event's memory.
    #[must_use]
    pub fn into_value(mut self) -> Bytes {
        let value = Layout::of(&self.bytes).value;
        self.bytes.truncate(value.end);
        self.bytes.advance(value.start);
        self.bytes
    }

    /// Returns the stored form: a versioned, checksummed envelope followed by the event bytes.
    ///
    /// # Panics
    /// Panics if the event's value was omitted.
    #[must_use]
    pub fn to_row(&self) -> Vec<u8> {
        let mut row = Vec::new();
        self.write_row(&mut row);
        row
    }

    /// Like [`Event::to_row`], but overwrites `row`, so that one buffer can be reused for many events.
    ///
    /// # Panics
    /// Panics if the event's value was omitted.
    pub fn write_row(&self, row: &mut Vec<u8>) {
        self.write_row_naming(None, row);
    }

    /// Like [`Event::write_row`], but for a log whose newest record has revision `before`. If the revisions jump, the
    /// row stores `before`.
    ///
    /// # Panics
    /// Panics if the event's value was omitted.
    pub fn write_row_after(&self, before: Revision, row: &mut Vec<u8>) {
        self.write_row_naming(Some(before).filter(|before| self.sub == 0 && before.next() < self.revision), row);
    }

    /// Given the first row of a record and its `revision`, returns the revision of the previous record. Doesn't
    /// validate the row.
    #[must_use]
    pub fn record_before(row: &[u8], revision: Revision) -> Revision {
        match row.first() {
            Some(&JUMP_FORMAT) if row.len() >= ROW_HEAD_BYTES + JUMP_BYTES => {
                Revision(i64::from_le_bytes(array_at(row, ROW_HEAD_BYTES)))
            }
            _ => Revision(revision.0.saturating_sub(1)),
        }
    }

    #[inline]
    fn write_row_naming(&self, before: Option<Revision>, row: &mut Vec<u8>) {
        assert!(self.is_whole(), "an event must be stored with its value");
        row.clear();
        row.reserve_exact(ROW_HEAD_BYTES + before.map_or(0, |_| JUMP_BYTES) + self.bytes.len() + ROW_CHECKSUM_BYTES);
        row.put_u8(before.map_or(ROW_FORMAT, |_| JUMP_FORMAT));
        row.put_u8(match self.kind() {
            EventKind::Put => 0,
            EventKind::Delete => 1,
        });
        row.put_u32_le(self.sub);
        row.put_i64_le(self.prev_revision.0);
        row.put_u32_le(self.prev_sub);
        if let Some(before) = before {
            row.put_i64_le(before.0);
        }
        row.put_slice(&self.bytes);
        let checksum = crc32c::crc32c(row);
        row.put_u32_le(checksum);
    }

    /// Reads the stored form. The event shares the row's memory.
    ///
    /// # Errors
    /// See [`RowError`]. A damaged row never yields partial data.
    pub fn from_row(row: Bytes) -> Result<Self, RowError> {
        Self::from_row_with(&row, |body| row.slice(body))
    }

    /// Like [`Event::from_row`], but copies the bytes. For rows in short-lived buffers.
    ///
    /// # Errors
    /// See [`RowError`].
    pub fn copied_from_row(row: &[u8]) -> Result<Self, RowError> {
        Self::from_row_with(row, |body| Bytes::copy_from_slice(&row[body]))
    }

    fn from_row_with(row: &[u8], take: impl FnOnce(Range<usize>) -> Bytes) -> Result<Self, RowError> {
        let body_len = row
            .len()
            .checked_sub(ROW_CHECKSUM_BYTES)
            .filter(|len| *len >= ROW_HEAD_BYTES)
            .ok_or(RowError::Malformed("shorter than its header and checksum"))?;
        let stored = u32::from_le_bytes(array_at(row, body_len));
        let computed = crc32c::crc32c(&row[..body_len]);
        if stored != computed {
            return Err(RowError::Checksum { stored, computed });
        }
        let head_len = match row[0] {
            ROW_FORMAT => ROW_HEAD_BYTES,
            JUMP_FORMAT => body_len.min(ROW_HEAD_BYTES + JUMP_BYTES),
            other => return Err(RowError::Format(other)),
        };
        let sub = u32::from_le_bytes(array_at(row, 2));
        let prev_revision = Revision(i64::from_le_bytes(array_at(row, 6)));
        let prev_sub = u32::from_le_bytes(array_at(row, 14));
        let prev = (prev_revision != Revision(0)).then_some((prev_revision, prev_sub));
        let event = Self::from_encoded(take(head_len..body_len), sub, prev)?;
        let jumps = || (0..event.revision.0.saturating_sub(1)).contains(&Self::record_before(row, event.revision).0);
        if row[0] == JUMP_FORMAT && (sub != 0 || !jumps()) {
            return Err(RowError::Malformed("invalid previous revision in a row that follows a revision jump"));
        }
        match (row[1], event.kind()) {
            (0, EventKind::Put) | (1, EventKind::Delete) => Ok(event),
            _ => Err(RowError::Malformed("the row's kind doesn't match the event's type")),
        }
    }
}

/// Returns the `N` bytes of `row` at offset `at`. The caller must check the length.
fn array_at<const N: usize>(row: &[u8], at: usize) -> [u8; N] {
    row[at..at + N].try_into().expect("the slice has N bytes")
}

/// Encoded size of a length-delimited field. 0 if it is empty, because proto3 then omits it.
fn bytes_field_len_or_none(field: u32, len: usize) -> usize {
    if len == 0 { 0 } else { wire::bytes_field_len(field, len) }
}

fn put_key(out: &mut BytesMut, key: &[u8]) {
    wire::put_bytes_field(out, KV_KEY, key);
}

#[cfg(test)]
mod tests;
