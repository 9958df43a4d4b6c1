//! Locates the fields of an event in its encoded bytes.

use std::ops::Range;

use tailwater_api::wire;

use super::{
    EVENT_KV, EVENT_TYPE, EventKind, KV_CREATE_REVISION, KV_KEY, KV_LEASE, KV_MOD_REVISION, KV_VALUE, KV_VERSION,
};

/// The `expect` message for parsing bytes that are known to be valid.
const CHECKED: &str = "the bytes were encoded here or checked when read";
/// The tag of the event's type field. The tag and the value take one byte each.
#[expect(clippy::cast_possible_truncation, reason = "a small field's tag is one byte")]
const TYPE_TAG: u8 = (EVENT_TYPE << 3 | wire::VARINT) as u8;

/// An event's decoded numeric fields and the byte range of its value.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Layout {
    pub(super) mod_revision: i64,
    pub(super) create_revision: i64,
    pub(super) version: i64,
    pub(super) lease: i64,
    pub(super) value: Range<usize>,
}

impl Layout {
    /// Parses the bytes. Accepts only the canonical encoding that [`super::Event`] produces: fields in order, zero
    /// values omitted, minimal varints and no trailing bytes.
    pub(super) fn parse(bytes: &[u8]) -> Result<Self, &'static str> {
        let mut rest = Reader { bytes, at: 0 };
        let kind = match rest.uint_field(EVENT_TYPE)? {
            0 => EventKind::Put,
            1 => EventKind::Delete,
            _ => return Err("unknown event type"),
        };
        let kv_len = rest.bytes_header(EVENT_KV)?.ok_or("no key-value")?;
        if kv_len != bytes.len() - rest.at {
            return Err("the length of the key-value pair doesn't match the length of the event");
        }
        rest.bytes_field(KV_KEY)?;
        let create_revision = rest.uint_field(KV_CREATE_REVISION)?;
        let mod_revision = signed(rest.uint_field(KV_MOD_REVISION)?);
        let version = rest.uint_field(KV_VERSION)?;
        let value = rest.bytes_field(KV_VALUE)?;
        let lease = rest.uint_field(KV_LEASE)?;
        if rest.at != bytes.len() {
            return Err("a field is unknown or out of order");
        }
        if kind == EventKind::Delete && (create_revision != 0 || version != 0 || value.1 != 0 || lease != 0) {
            return Err("a delete event has fields other than the key and revision");
        }
        Ok(Self {
            mod_revision,
            create_revision: signed(create_revision),
            version: signed(version),
            lease: signed(lease),
            value: value.0..value.0 + value.1,
        })
    }

    /// Parses bytes that this code has encoded or already validated.
    pub(super) fn of(bytes: &[u8]) -> Self {
        Self::parse(bytes).expect(CHECKED)
    }
}

/// Returns the kind of a validated event. A put has type 0, so its type field is omitted.
#[inline]
pub(super) fn kind(bytes: &[u8]) -> EventKind {
    if bytes[0] == TYPE_TAG { EventKind::Delete } else { EventKind::Put }
}

/// Returns the offset of the key-value pair in a validated event, just past its tag and length.
#[inline]
pub(super) fn key_value_start(bytes: &[u8]) -> usize {
    varint_end(bytes, if bytes[0] == TYPE_TAG { 3 } else { 1 })
}

/// Returns the byte range of the key in a validated event. This is the most frequent lookup, so parsing stops at the
/// key.
#[inline]
pub(super) fn key(bytes: &[u8]) -> Range<usize> {
    payload(bytes, key_value_start(bytes), KV_KEY)
}

/// Returns the byte ranges before and after the value field (tag, length and value) in a validated key-value.
#[inline]
pub(super) fn around_value(bytes: &[u8]) -> (Range<usize>, Range<usize>) {
    let start = key_value_start(bytes);
    let mut end = payload(bytes, start, KV_KEY).end;
    for field in [KV_CREATE_REVISION, KV_MOD_REVISION, KV_VERSION] {
        if is_tag(bytes, end, field, wire::VARINT) {
            end = varint_end(bytes, end + 1);
        }
    }
    (start..end, payload(bytes, end, KV_VALUE).end..bytes.len())
}

/// Whether the byte at `at` is the given tag. All tags in an event are one byte long.
#[inline]
fn is_tag(bytes: &[u8], at: usize, field: u32, wire_type: u32) -> bool {
    bytes.get(at).is_some_and(|byte| u32::from(*byte) == field << 3 | wire_type)
}

/// Returns the end of the varint at `at` in a validated event.
#[inline]
fn varint_end(bytes: &[u8], mut at: usize) -> usize {
    while bytes[at] >= 0x80 {
        at += 1;
    }
    at + 1
}

/// Returns the payload of the bytes field at `at` in a validated event. The range is empty if the field is omitted.
#[inline]
fn payload(bytes: &[u8], mut at: usize, field: u32) -> Range<usize> {
    if !is_tag(bytes, at, field, wire::BYTES) {
        return at..at;
    }
    let mut len = 0;
    let mut shift = 0;
    loop {
        at += 1;
        len |= usize::from(bytes[at] & 0x7f) << shift;
        if bytes[at] < 0x80 {
            return at + 1..at + 1 + len;
        }
        shift += 7;
    }
}

#[expect(clippy::cast_possible_wrap, reason = "int64 is encoded as its two's complement")]
fn signed(value: u64) -> i64 {
    value as i64
}

struct Reader<'a> {
    bytes: &'a [u8],
    at: usize,
}

#[expect(clippy::inline_always, reason = "each call would pass its result through memory, and cost more than its work")]
impl Reader<'_> {
    #[inline(always)]
    fn varint(&mut self) -> Result<u64, &'static str> {
        let mut value = 0u64;
        for shift in (0..64).step_by(7) {
            let byte = *self.bytes.get(self.at).ok_or("a varint is truncated")?;
            self.at += 1;
            if shift == 63 && byte > 1 {
                return Err("a varint exceeds 64 bits");
            }
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                let shortest = byte != 0 || shift == 0;
                return if shortest { Ok(value) } else { Err("a varint is not minimally encoded") };
            }
        }
        Err("a varint exceeds 64 bits")
    }

    /// Consumes the tag if it comes next, and returns whether it did.
    #[inline(always)]
    fn tag(&mut self, field: u32, wire_type: u32) -> bool {
        let here = is_tag(self.bytes, self.at, field, wire_type);
        self.at += usize::from(here);
        here
    }

    /// Reads a varint field. Returns 0 if the field is omitted.
    #[inline(always)]
    fn uint_field(&mut self, field: u32) -> Result<u64, &'static str> {
        if !self.tag(field, wire::VARINT) {
            return Ok(0);
        }
        match self.varint()? {
            0 => Err("a field is encoded with the value zero, but should have been omitted"),
            value => Ok(value),
        }
    }

    /// Reads the length of a length-delimited field. Returns `None` if the field is omitted.
    #[inline(always)]
    fn bytes_header(&mut self, field: u32) -> Result<Option<usize>, &'static str> {
        if !self.tag(field, wire::BYTES) {
            return Ok(None);
        }
        let len = usize::try_from(self.varint()?).map_err(|_| "a length is too large")?;
        if len > self.bytes.len() - self.at { Err("a field is truncated") } else { Ok(Some(len)) }
    }

    /// Reads a bytes field and returns its offset and length. An empty field must be omitted.
    #[inline(always)]
    fn bytes_field(&mut self, field: u32) -> Result<(usize, usize), &'static str> {
        match self.bytes_header(field)? {
            None => Ok((self.at, 0)),
            Some(0) => Err("an empty field is encoded, but should have been omitted"),
            Some(len) => {
                let start = self.at;
                self.at += len;
                Ok((start, len))
            }
        }
    }
}
