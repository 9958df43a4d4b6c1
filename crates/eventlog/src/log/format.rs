//! The on-disk format, version 1.
//!
//! The `FORMAT` file in the directory holds one line, `tailwater event log format 1 checksum xxxxxxxx`, where the x's
//! are the hexadecimal CRC-32C of the text before ` checksum`. It is written and synced before the database is created.
//!
//! The `FLUSHED` file holds one line, `tailwater event log flushed a f checksum xxxxxxxx`, where `a` is the applied
//! position and `f` is the merge point that the last flush made durable. It is replaced and synced after each flush.
//!
//! A file next to the directory, with the same name plus `.generation`, holds one line:
//! `tailwater event log generation n checksum xxxxxxxx`. The state is in the directory with the suffix `.n` (no suffix
//! if n = 0 or the file is missing). The variant `generation n installed a t` also records that a copy at position a
//! and term t was installed there, and that the raft log has not been reset to it yet.
//!
//! * `log`: key = the revision (8 bytes), then the sub-revision (4 bytes), both big-endian. Value = an event's row (see
//!   `event.rs`). Sub-revisions are consecutive. A record's first row identifies the previous record, either implicitly
//!   or explicitly.
//! * `base`: key = the user's key. Value = the row of a put at or below the merge point.
//! * `heads`: one row per base row. Key = the user's key. Value = the base row's metadata: a version byte (1), then
//!   these little-endian 64-bit integers: revision, sub-revision, create revision, version, lease and value length. A
//!   checksum follows, as in `state`.
//! * `state`: key = a prefix byte (1) followed by the state machine's key, or one of five keys with the prefix byte 0:
//!   * `\0numbers`: a version byte (1), then these little-endian 64-bit integers: history ID, revision, compacted
//!     revision, applied position and the applied entry's term.
//!   * `\0fold`: a version byte (1), then the merge point as a little-endian 64-bit integer.
//!   * `\0deletes`: the delete summary, as a `StoredDeletes` message from `tail.proto`. It may be missing or outdated,
//!     because earlier releases ignore it.
//!   * `\0own_alarm`: no value. The row exists while this member is allowed to disarm its NOSPACE alarm. Earlier
//!     releases ignore it.
//!   * `\0other_alarms`: the other members that have raised their own NOSPACE alarms, as little-endian 64-bit integers.
//!     Earlier releases ignore it.
//!   * `\0allowance`: a version byte (1), then two little-endian 64-bit integers: the position in `FLUSHED`, and the size
//!     to which the store may grow despite its quota. Earlier releases ignore it, so its position then falls behind.
//!   * `\0staging`: the progress made in copying another member's state. It holds a version byte (1), then these
//!     little-endian 64-bit integers: the source's history ID, merge point and compacted revision; whether `base` is
//!     complete (0 or 1); the last log row's revision and sub-revision (0 if there is none); and the revision up to
//!     which records are complete. The last key in `base` follows. This row is ignored once the copy is complete.
//!
//!   One key belongs to the event log, but has the state machine's prefix so that copies of the state include it:
//!   * `\x01last_record`: a version byte (1), then the newest record's revision as a little-endian 64-bit integer. The
//!     row exists once revisions have jumped. Until then, the newest record is always at the newest revision.
//!
//! Each value in `state` ends with a CRC-32C of the key and value (4 bytes, little-endian), so a value stored under the
//! wrong key is also detected.

use bytes::Bytes;
use tailwater_model::{Envelope, Event, EventKind, HistoryId, LeaseId, Position, Revision, RowError, Term};

use super::generations::Marker;
use super::staging::Progress;
use super::{CopyPoint, Installed, LogState, StorageError};

/// The directory's format version.
pub(super) const FORMAT: u32 = 1;
pub(super) const NUMBERS_KEY: &[u8] = b"\0numbers";
pub(super) const MERGE_POINT_KEY: &[u8] = b"\0fold";
pub(super) const DELETES_KEY: &[u8] = b"\0deletes";
pub(super) const OWN_ALARM_KEY: &[u8] = b"\0own_alarm";
pub(super) const OTHER_ALARMS_KEY: &[u8] = b"\0other_alarms";
pub(super) const ALLOWANCE_KEY: &[u8] = b"\0allowance";
pub(super) const STAGING_KEY: &[u8] = b"\0staging";
pub(super) const LAST_RECORD_KEY: &[u8] = b"\x01last_record";
/// The prefix of the state machine's own keys.
pub(super) const STATE_PREFIX: &[u8] = &[1];

const VALUE_VERSION: u8 = 1;
/// Length of the checksum after each value.
pub(super) const CHECKSUM_BYTES: usize = 4;
/// Length of a value in `heads`: the version byte, six numbers and the checksum.
const HEAD_BYTES: usize = 1 + 6 * 8 + CHECKSUM_BYTES;

pub(super) fn log_key(revision: Revision, sub: u32) -> [u8; 12] {
    let mut key = [0; 12];
    // Revisions are never negative, so their big-endian bytes sort correctly.
    key[..8].copy_from_slice(&revision.0.to_be_bytes());
    key[8..].copy_from_slice(&sub.to_be_bytes());
    key
}

pub(super) fn parse_log_key(key: &[u8]) -> Result<(Revision, u32), StorageError> {
    let (Some(revision), Some(sub), 12) = (key.first_chunk::<8>(), key.last_chunk::<4>(), key.len()) else {
        return Err(StorageError::Inconsistent(format!("log key {} is malformed", key.escape_ascii())));
    };
    Ok((Revision(i64::from_be_bytes(*revision)), u32::from_be_bytes(*sub)))
}

/// Whether the log row `row` at `next` can directly follow the row at `last`. A sub-revision of `u32::MAX` in `last`
/// means that the reader has every record up to that revision. The revision itself need not have a record, because
/// revisions may have jumped over it.
pub(super) fn follows(last: (Revision, u32), next: (Revision, u32), row: &[u8]) -> bool {
    if next.0 == last.0 {
        return last.1.checked_add(1) == Some(next.1);
    }
    let before = Event::record_before(row, next.0);
    next.0 > last.0 && next.1 == 0 && (before == last.0 || before < last.0 && last.1 == u32::MAX)
}

pub(super) fn place_of_log(revision: Revision, sub: u32) -> String {
    format!("log row of revision {revision} sub {sub}")
}

pub(super) fn read_log_row(revision: Revision, sub: u32, row: Bytes) -> Result<Event, StorageError> {
    check_log_row(revision, sub, Event::from_row(row))
}

/// Like [`read_log_row`], but copies the bytes.
pub(super) fn copy_log_row(revision: Revision, sub: u32, row: &[u8]) -> Result<Event, StorageError> {
    check_log_row(revision, sub, Event::copied_from_row(row))
}

fn check_log_row(revision: Revision, sub: u32, found: Result<Event, RowError>) -> Result<Event, StorageError> {
    let found = found.and_then(|event| {
        let own = (event.revision(), event.sub()) == (revision, sub);
        if own { Ok(event) } else { Err(RowError::Malformed("the row contains a different event than expected")) }
    });
    found.map_err(|source| StorageError::Row { place: place_of_log(revision, sub), source })
}

pub(super) fn read_base_row(key: &[u8], row: Bytes) -> Result<Event, StorageError> {
    check_base_row(key, Event::from_row(row))
}

/// Like [`read_base_row`], but copies the bytes.
pub(super) fn copy_base_row(key: &[u8], row: &[u8]) -> Result<Event, StorageError> {
    check_base_row(key, Event::copied_from_row(row))
}

fn check_base_row(key: &[u8], found: Result<Event, RowError>) -> Result<Event, StorageError> {
    let found = found.and_then(|event| match event.kind() {
        EventKind::Put if event.key() == key => Ok(event),
        EventKind::Put => Err(RowError::Malformed("the row contains a different key than expected")),
        EventKind::Delete => Err(RowError::Malformed("expected a put, but found a delete")),
    });
    found.map_err(|source| StorageError::Row { place: format!("base row of key {}", key.escape_ascii()), source })
}

/// Encodes the `heads` row for a put whose value is `value_bytes` long.
pub(super) fn encode_head(event: &Event, value_bytes: usize) -> Vec<u8> {
    let Envelope { revision, sub, create_revision, version, lease, .. } = event.envelope();
    let mut head = Vec::with_capacity(HEAD_BYTES);
    head.push(VALUE_VERSION);
    for number in [revision.0, i64::from(sub), create_revision.0, version, lease.0] {
        head.extend_from_slice(&number.to_le_bytes());
    }
    head.extend_from_slice(&(value_bytes as u64).to_le_bytes());
    sealed(event.key(), head)
}

/// Decodes a `heads` row. Returns the put without its value, and the value's length.
pub(super) fn decode_head(key: &[u8], head: &[u8]) -> Result<(Event, usize), StorageError> {
    let (envelope, value_bytes) = decode_head_envelope(key, head)?;
    Ok((Event::put_without_value(envelope, key, value_bytes).expect("the sub-revision was checked"), value_bytes))
}

/// Like [`decode_head`], but doesn't build the event.
pub(super) fn decode_head_envelope(key: &[u8], head: &[u8]) -> Result<(Envelope, usize), StorageError> {
    let read = || {
        let numbers: [[u8; 8]; 6] = numbers(body(key, head)?)?;
        let [revision, sub, create_revision, version, lease, value_bytes] = numbers.map(i64::from_le_bytes);
        let envelope = Envelope {
            kind: EventKind::Put,
            revision: Revision(revision),
            sub: i32::try_from(sub)
                .and_then(u32::try_from)
                .map_err(|_| RowError::Malformed("sub-revision out of range"))?,
            create_revision: Revision(create_revision),
            version,
            lease: LeaseId(lease),
            // The previous version of a base row is never needed.
            prev: None,
        };
        let value_bytes = usize::try_from(value_bytes).map_err(|_| RowError::Malformed("value length out of range"))?;
        Ok((envelope, value_bytes))
    };
    read().map_err(|source| StorageError::Row { place: format!("key metadata of {}", key.escape_ascii()), source })
}

pub(super) fn state_key(key: &[u8]) -> Vec<u8> {
    [STATE_PREFIX, key].concat()
}

/// Appends a checksum of the key and value.
pub(super) fn sealed(key: &[u8], mut value: Vec<u8>) -> Vec<u8> {
    let checksum = crc32c::crc32c_append(crc32c::crc32c(key), &value);
    value.extend_from_slice(&checksum.to_le_bytes());
    value
}

/// Verifies and strips the checksum.
pub(super) fn unsealed(key: &[u8], value: Bytes) -> Result<Bytes, StorageError> {
    let body = body(key, &value).map_err(|source| state_error(key, source))?;
    Ok(value.slice_ref(body))
}

fn body<'a>(key: &[u8], value: &'a [u8]) -> Result<&'a [u8], RowError> {
    let (body, stored) =
        value.split_last_chunk::<CHECKSUM_BYTES>().ok_or(RowError::Malformed("shorter than its checksum"))?;
    let stored = u32::from_le_bytes(*stored);
    let computed = crc32c::crc32c_append(crc32c::crc32c(key), body);
    if stored == computed { Ok(body) } else { Err(RowError::Checksum { stored, computed }) }
}

fn state_error(key: &[u8], source: RowError) -> StorageError {
    StorageError::Row { place: format!("state key {}", key.escape_ascii()), source }
}

pub(super) fn encode_numbers(state: &LogState) -> Vec<u8> {
    let words = [
        state.history.0.to_le_bytes(),
        state.revision.0.to_le_bytes(),
        state.compacted.0.to_le_bytes(),
        state.applied.0.to_le_bytes(),
        state.applied_term.0.to_le_bytes(),
    ];
    let mut value = Vec::with_capacity(1 + size_of_val(&words) + CHECKSUM_BYTES);
    value.push(VALUE_VERSION);
    value.extend_from_slice(words.as_flattened());
    value
}

/// Encodes the merge point or the revision of the last record.
pub(super) fn encode_revision(revision: Revision) -> Vec<u8> {
    let mut value = vec![VALUE_VERSION];
    value.extend_from_slice(&revision.0.to_le_bytes());
    value
}

/// Decodes the counters, except for the merge point, which is stored separately.
pub(super) fn decode_numbers(value: &[u8]) -> Result<LogState, StorageError> {
    let [history, revision, compacted, applied, term] = words(NUMBERS_KEY, value)?;
    Ok(LogState {
        history: HistoryId(u64::from_le_bytes(history)),
        revision: Revision(i64::from_le_bytes(revision)),
        compacted: Revision(i64::from_le_bytes(compacted)),
        merge_point: Revision(0),
        applied: Position(u64::from_le_bytes(applied)),
        applied_term: Term(u64::from_le_bytes(term)),
    })
}

pub(super) fn decode_merge_point(value: &[u8]) -> Result<Revision, StorageError> {
    let [merge_point] = words(MERGE_POINT_KEY, value)?;
    Ok(Revision(i64::from_le_bytes(merge_point)))
}

pub(super) fn decode_last_record(value: &[u8]) -> Result<Revision, StorageError> {
    let [revision] = words(LAST_RECORD_KEY, value)?;
    Ok(Revision(i64::from_le_bytes(revision)))
}

pub(super) fn encode_allowance(flushed: Position, bytes: u64) -> Vec<u8> {
    [&[VALUE_VERSION][..], &flushed.0.to_le_bytes(), &bytes.to_le_bytes()].concat()
}

pub(super) fn decode_allowance(value: &[u8]) -> Result<(Position, u64), StorageError> {
    let [flushed, bytes] = words(ALLOWANCE_KEY, value)?.map(u64::from_le_bytes);
    Ok((Position(flushed), bytes))
}

pub(super) fn encode_progress(progress: &Progress) -> Vec<u8> {
    let mut value = vec![VALUE_VERSION];
    let (revision, sub) = progress.log_last.unwrap_or_default();
    value.extend_from_slice(&progress.point.history.0.to_le_bytes());
    value.extend_from_slice(&progress.point.merge_point.0.to_le_bytes());
    value.extend_from_slice(&progress.point.compacted.0.to_le_bytes());
    value.extend_from_slice(&u64::from(progress.base_done).to_le_bytes());
    value.extend_from_slice(&revision.0.to_le_bytes());
    value.extend_from_slice(&u64::from(sub).to_le_bytes());
    value.extend_from_slice(&progress.complete.0.to_le_bytes());
    value.extend_from_slice(progress.base_last.as_deref().unwrap_or_default());
    value
}

pub(super) fn decode_progress(value: &Bytes) -> Result<Progress, StorageError> {
    const NUMBERS_BYTES: usize = 1 + 7 * 8;
    let numbers = value.slice(..value.len().min(NUMBERS_BYTES));
    let key = value.slice(value.len().min(NUMBERS_BYTES)..);
    let [history, merge_point, compacted, base_done, revision, sub, complete] = words(STAGING_KEY, &numbers)?;
    let revision = Revision(i64::from_le_bytes(revision));
    let sub = u32::try_from(u64::from_le_bytes(sub)).unwrap_or(u32::MAX);
    Ok(Progress {
        point: CopyPoint {
            history: HistoryId(u64::from_le_bytes(history)),
            merge_point: Revision(i64::from_le_bytes(merge_point)),
            compacted: Revision(i64::from_le_bytes(compacted)),
        },
        base_last: (!key.is_empty()).then_some(key),
        base_done: u64::from_le_bytes(base_done) != 0,
        log_last: (revision != Revision(0)).then_some((revision, sub)),
        complete: Revision(i64::from_le_bytes(complete)),
    })
}

fn words<const N: usize>(key: &[u8], value: &[u8]) -> Result<[[u8; 8]; N], StorageError> {
    numbers(value).map_err(|source| state_error(key, source))
}

/// Reads the numbers that follow the version byte.
fn numbers<const N: usize>(value: &[u8]) -> Result<[[u8; 8]; N], RowError> {
    match value.split_first() {
        Some((&VALUE_VERSION, rest)) => {
            let (numbers, []) = rest.as_chunks::<8>() else { return Err(RowError::Malformed("length")) };
            numbers.try_into().map_err(|_| RowError::Malformed("length"))
        }
        Some((&version, _)) => Err(RowError::Format(version)),
        None => Err(RowError::Malformed("empty")),
    }
}

const FORMAT_TEXT: &str = "tailwater event log format ";
const FLUSHED_TEXT: &str = "tailwater event log flushed ";
const GENERATION_TEXT: &str = "tailwater event log generation ";
const INSTALLED_TEXT: &str = " installed ";

/// Returns the contents of the `FORMAT` file.
pub(super) fn format_line(format: u32) -> String {
    sealed_line(&format!("{FORMAT_TEXT}{format}"))
}

/// Parses the version in the `FORMAT` file. Returns `None` if the line is damaged.
pub(super) fn parse_format_line(line: &str) -> Option<u32> {
    unsealed_line(line)?.strip_prefix(FORMAT_TEXT)?.parse().ok()
}

/// Returns the contents of the `FLUSHED` file.
pub(super) fn flushed_line(flushed: &LogState) -> String {
    sealed_line(&format!("{FLUSHED_TEXT}{} {}", flushed.applied, flushed.merge_point))
}

/// Parses the applied position and merge point in the `FLUSHED` file. Returns `None` if the line is damaged.
pub(super) fn parse_flushed_line(line: &str) -> Option<(Position, Revision)> {
    let (applied, merge_point) = unsealed_line(line)?.strip_prefix(FLUSHED_TEXT)?.split_once(' ')?;
    Some((Position(applied.parse().ok()?), Revision(merge_point.parse().ok()?)))
}

/// Returns the contents of the file that names the current generation.
pub(super) fn generation_line(marker: &Marker) -> String {
    let installed = marker.installed.map(|at| format!("{INSTALLED_TEXT}{} {}", at.applied, at.term));
    sealed_line(&format!("{GENERATION_TEXT}{}{}", marker.number, installed.unwrap_or_default()))
}

/// Parses the file that names the generation. Returns `None` if the line is damaged.
pub(super) fn parse_generation_line(line: &str) -> Option<Marker> {
    let text = unsealed_line(line)?.strip_prefix(GENERATION_TEXT)?;
    let Some((number, installed)) = text.split_once(INSTALLED_TEXT) else {
        return Some(Marker { number: text.parse().ok()?, installed: None });
    };
    let (applied, term) = installed.split_once(' ')?;
    let installed = Installed { applied: Position(applied.parse().ok()?), term: Term(term.parse().ok()?) };
    Some(Marker { number: number.parse().ok()?, installed: Some(installed) })
}

pub(super) fn sealed_line(text: &str) -> String {
    format!("{text} checksum {:08x}\n", crc32c::crc32c(text.as_bytes()))
}

fn unsealed_line(line: &str) -> Option<&str> {
    let (text, _) = line.split_once(" checksum ")?;
    (line == sealed_line(text)).then_some(text)
}
