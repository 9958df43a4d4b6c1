//! Reads the segments at startup. Valid records are replayed, a torn tail is discarded, and anything else is an error.
//! This module never writes to disk.

use raft::eraftpb::HardState;

use super::disk::{Disk, DiskFile};
use super::format::{
    Kind, LogPoint, MARK_BYTES, Record, SEGMENT_HEADER_BYTES, SegmentHeader, check_record, decode_record,
    find_mark_above, put_numbers, segment_name, segment_sequence,
};
use super::side_files::{Promised, Synced, read_recovering};
use super::view::{Place, Segment, Shared};
use super::{RaftLogConfig, RaftLogError};

/// The result of [`RaftLog::open`](super::RaftLog::open).
#[derive(Clone, Debug, PartialEq)]
pub struct Recovered {
    /// The last hard state, or the default value for a new log.
    pub hard_state: HardState,
    /// The first index in the log; `last_index + 1` if the log is empty.
    pub first_index: u64,
    /// The last index in the log.
    pub last_index: u64,
    /// The bytes that were discarded from the end of the log, if any.
    pub cut: Option<Cut>,
    /// Whether the log may lack acknowledged data. Set when a recovery discards anything other than a partly written
    /// sync mark. Stays set across restarts until the cell confirms that nothing was lost.
    pub is_recovering: bool,
}

/// Invalid bytes at the end of the log that, as far as recovery can tell, were never synced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cut {
    /// The segment's file name.
    pub file: String,
    /// The byte offset at which the segment was truncated.
    pub offset: u64,
    /// The number of bytes discarded.
    pub bytes: u64,
    /// The check that failed at `offset`.
    pub reason: String,
}

/// A part of the log that was synced but is now missing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lost {
    /// The last synced entry; `None` if unknown. If the log still reaches this index, only a vote or a term was lost.
    pub last_index: Option<u64>,
    /// An index that was known to be committed.
    pub commit: u64,
    /// How the loss was detected.
    pub reason: String,
}

/// The replayed log.
pub(super) struct Replayed {
    pub(super) shared: Shared,
    /// `None` in an empty directory.
    pub(super) newest: Option<Newest>,
    pub(super) lost: Option<Lost>,
    /// The name of the newest segment, if even its header is missing.
    pub(super) headless: Option<String>,
    /// Whether this member may have lost data that it had acknowledged.
    pub(super) is_recovering: bool,
}

/// The newest segment, which the writer will append to.
pub(super) struct Newest {
    pub(super) sequence: u64,
    /// The valid bytes read from the segment.
    pub(super) bytes: Vec<u8>,
    /// Whether the previous run synced these bytes and wrote nothing after them.
    pub(super) is_synced: bool,
    pub(super) cut: Option<Cut>,
    /// Whether the discarded bytes include anything other than a partly written sync mark.
    pub(super) cuts_promises: bool,
    /// Describes the damage, if the valid records end before the synced data does.
    pub(super) damage: Option<String>,
}

/// Reads all segments.
pub(super) fn replay(disk: &dyn Disk, config: &RaftLogConfig) -> Result<Replayed, RaftLogError> {
    let mut shared = Shared::new(config);
    let (headers, headless) = open_segments(disk, &mut shared)?;
    let mut newest = None;
    for (nth, header) in headers.iter().enumerate() {
        let segment = shared.segments[&header.sequence].clone();
        if nth == 0 {
            shared.reset(header.last);
            shared.trim = header.trim;
            shared.hard_state = header.hard_state.clone();
        } else if (&shared.hard_state, shared.trim, shared.last) != (&header.hard_state, header.trim, header.last) {
            let reason = "segment header does not continue the segment before";
            return Err(RaftLogError::corrupt(&segment.name, 0, reason));
        }
        let mut bytes = read_whole(&segment.name, &*segment.file, segment.bytes)?;
        match headers.get(nth + 1) {
            Some(next) => replay_sealed(&mut shared, header, &segment, &mut bytes, next.previous_bytes)?,
            None => newest = Some(replay_newest(&mut shared, header, &segment, bytes, config)?),
        }
    }
    let synced = Synced::read(disk)?;
    if let (Some(newest), Some(synced), Some(header)) = (&mut newest, synced, headers.last()) {
        let segment = &shared.segments[&newest.sequence];
        newest.is_synced = (synced.sequence, synced.salt) == (newest.sequence, header.salt)
            && synced.bytes == segment.bytes
            && segment.bytes == newest.bytes.len() as u64;
    }
    let promised_before = read_recovering(disk)?;
    let blank = headless.as_ref().map(|name| format!("{name} has lost its header"));
    let damage = blank.or_else(|| newest.as_ref()?.damage.clone());
    let lost = find_loss(&shared, newest.as_ref(), synced, promised_before, damage);
    check_complete(&mut shared, &headers, lost.is_some())?;
    let trim = shared.trim;
    shared.trim_to(trim);
    let cuts_promises = newest.as_ref().is_some_and(|newest| newest.cuts_promises);
    Ok(Replayed {
        is_recovering: promised_before.is_some() || lost.is_some() || cuts_promises,
        shared,
        newest,
        lost,
        headless,
    })
}

/// Detects data loss by comparing the replayed log with what was recorded as synced.
fn find_loss(
    shared: &Shared,
    newest: Option<&Newest>,
    synced: Option<Synced>,
    promised_before: Option<Promised>,
    damage: Option<String>,
) -> Option<Lost> {
    let (sequence, end) = newest.map_or((0, 0), |newest| (newest.sequence, newest.bytes.len() as u64));
    let segment = shared.segments.get(&sequence);
    let is_shorter = |synced: &Synced| {
        let is_same = segment.is_some_and(|segment| (sequence, segment.salt) == (synced.sequence, synced.salt));
        is_same && end < synced.bytes
    };
    if let Some(synced) = synced.filter(|synced| sequence < synced.sequence || is_shorter(synced)) {
        let reason = damage.unwrap_or_else(|| match segment.filter(|_| sequence == synced.sequence) {
            Some(Segment { name, .. }) => {
                format!("{name} ends at byte {end}, but the file `synced` says that {} bytes were synced", synced.bytes)
            }
            None => format!("the file `synced` refers to segment {:016x}, which is missing", synced.sequence),
        });
        return Some(Lost { last_index: Some(synced.last.index), commit: synced.commit, reason });
    }
    if let Some(reason) = damage {
        return Some(Lost { last_index: None, commit: 0, reason });
    }
    let Promised { last_index, commit } = promised_before?;
    let reason = "recorded in the file `cut`".to_owned();
    let last_index = (last_index != u64::MAX).then_some(last_index);
    last_index.is_none_or(|last| last > shared.last.index).then_some(Lost { last_index, commit, reason })
}

/// Opens the files and reads their headers, in order. Also returns the name of the newest one if it has lost its header.
fn open_segments(disk: &dyn Disk, shared: &mut Shared) -> Result<(Vec<SegmentHeader>, Option<String>), RaftLogError> {
    let mut headers: Vec<SegmentHeader> = Vec::new();
    let mut names = disk.list().map_err(RaftLogError::io("", "list"))?;
    names.retain(|name| segment_sequence(name).is_some());
    let newest = names.last().cloned();
    for name in names {
        let Some(sequence) = segment_sequence(&name) else { continue };
        let file = disk.open(&name).map_err(RaftLogError::io(&name, "open"))?;
        let bytes = file.size().map_err(RaftLogError::io(&name, "length"))?;
        let mut head = vec![0; usize::try_from(bytes).unwrap_or(usize::MAX).min(SEGMENT_HEADER_BYTES)];
        file.read_at(0, &mut head).map_err(RaftLogError::io(&name, "read"))?;
        // The header is truncated or ends in zeros. Its last four bytes should be the checksum.
        let is_cut = head.len() < SEGMENT_HEADER_BYTES || head.ends_with(&[0; 4]);
        if is_cut && newest.as_ref() == Some(&name) {
            return Ok((headers, newest));
        }
        let header = SegmentHeader::decode(&head).map_err(|reason| RaftLogError::corrupt(&name, 0, reason))?;
        if header.name() != name {
            return Err(RaftLogError::corrupt(
                &name,
                0,
                format!("the file name doesn't match the header, which belongs to segment {}", header.name()),
            ));
        }
        if let Some(before) = headers.last().filter(|before| before.sequence + 1 != sequence) {
            let reason = format!("segment {} is not followed by segment {}", before.name(), before.sequence + 1);
            return Err(RaftLogError::Missing { file: name, reason });
        }
        let first_index = header.last.index + 1;
        shared.segments.insert(sequence, Segment { name, file, salt: header.salt, bytes, first_index });
        headers.push(header);
    }
    Ok((headers, None))
}

/// Reads the segment `name`, whose size is `bytes`.
pub(super) fn read_whole(name: &str, file: &dyn DiskFile, bytes: u64) -> Result<Vec<u8>, RaftLogError> {
    let len = usize::try_from(bytes)
        .map_err(|_| RaftLogError::corrupt(name, 0, "segment is too large to load into memory"))?;
    let mut bytes = vec![0; len];
    file.read_at(0, &mut bytes).map_err(RaftLogError::io(name, "read"))?;
    Ok(bytes)
}

/// Replays a segment other than the newest. It was fully synced before its successor was created, so every record must
/// be valid.
fn replay_sealed(
    shared: &mut Shared,
    header: &SegmentHeader,
    segment: &Segment,
    bytes: &mut Vec<u8>,
    len: u64,
) -> Result<(), RaftLogError> {
    if segment.bytes < len {
        let reason = format!("the file is truncated: the next segment records that {len} bytes were synced");
        return Err(RaftLogError::corrupt(&segment.name, segment.bytes, reason));
    }
    // Only the seal can follow, and it is redundant because the next segment exists.
    bytes.truncate(usize::try_from(len).expect("no longer than the bytes that were read"));
    let mut at = SEGMENT_HEADER_BYTES;
    while at < bytes.len() {
        at = replay_record(shared, header, segment, bytes, at)?
            .map_err(|reason| RaftLogError::corrupt(&segment.name, at as u64, reason))?;
    }
    Ok(())
}

/// Replays the newest segment up to the first invalid record. Fails if a sync mark covers that record, unless damage is
/// accepted.
fn replay_newest(
    shared: &mut Shared,
    header: &SegmentHeader,
    segment: &Segment,
    mut bytes: Vec<u8>,
    config: &RaftLogConfig,
) -> Result<Newest, RaftLogError> {
    let mut at = SEGMENT_HEADER_BYTES;
    let mut cut = None;
    let mut cuts_promises = false;
    let mut damage = None;
    while at < bytes.len() {
        let reason = match replay_record(shared, header, segment, &bytes, at) {
            Ok(Ok(end)) => {
                at = end;
                continue;
            }
            Err(missing @ RaftLogError::Missing { .. }) => {
                damage = Some(missing.to_string());
                break;
            }
            Err(error) => return Err(error),
            Ok(Err(reason)) => reason,
        };
        let offset = at as u64;
        if bytes[at..].iter().all(|byte| *byte == 0) {
            // Preallocated space.
            break;
        }
        if let Some(mark) = find_mark_above(&bytes, at, at, header.salt) {
            let reason = format!("{reason}, in data that was synced according to the sync mark at offset {mark}");
            let error = RaftLogError::corrupt(&segment.name, offset, reason);
            if !config.accepts_damage {
                return Err(error);
            }
            damage = Some(error.to_string());
            break;
        }
        // Nothing depends on a sync mark, and its bytes are predictable, so a partly written one doesn't count as data
        // loss. Any other remainder, however short, may belong to a synced batch.
        cuts_promises = !mark_at(offset, header.salt).starts_with(without_room(&bytes[at..]));
        cut = Some(Cut { file: segment.name.clone(), offset, bytes: segment.bytes - offset, reason });
        break;
    }
    bytes.truncate(at);
    Ok(Newest { sequence: header.sequence, bytes, is_synced: false, cut, cuts_promises, damage })
}

/// Strips trailing zeros, which may be preallocated space.
fn without_room(bytes: &[u8]) -> &[u8] {
    let len = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    &bytes[..len]
}

/// Returns the sync mark that would be written at `offset` after a sync up to that offset.
fn mark_at(offset: u64, salt: u64) -> Vec<u8> {
    let mut mark = Vec::with_capacity(MARK_BYTES);
    put_numbers(&mut mark, salt, offset, Kind::Mark, &[offset]);
    mark
}

/// Replays the record at `at`. The inner error means that the record failed verification. The outer error means that it
/// passed, but its contents are inconsistent.
fn replay_record(
    shared: &mut Shared,
    header: &SegmentHeader,
    segment: &Segment,
    bytes: &[u8],
    at: usize,
) -> Result<Result<usize, String>, RaftLogError> {
    let raw = match check_record(bytes, at, 0, header.salt) {
        Ok(raw) => raw,
        Err(reason) => return Ok(Err(reason)),
    };
    let corrupt = |reason: String| RaftLogError::corrupt(&segment.name, at as u64, reason);
    match decode_record(raw.kind, raw.payload).map_err(corrupt)? {
        Record::Batch { hard_state, entries } => {
            if let (Some(first), Some(last)) = (entries.first(), entries.last()) {
                let is_next = shared.trim.index < first.index && first.index <= shared.last.index + 1;
                // No entry could follow index `u64::MAX`.
                if !is_next || last.index == u64::MAX {
                    let trim = shared.trim.index;
                    let last = shared.last.index;
                    return Err(corrupt(format!(
                        "a batch starts at entry {}, which doesn't continue the log's range ({trim}, {last}]",
                        first.index
                    )));
                }
                let place = Place {
                    first_index: first.index,
                    sequence: header.sequence,
                    start: at as u64,
                    end: raw.end as u64,
                };
                shared.add_place(place, last.index);
                shared.extend_terms(&entries);
                shared.written = last.index;
            }
            if let Some(state) = hard_state {
                shared.hard_state = state;
            }
        }
        Record::Mark { synced } if synced > at as u64 => {
            return Err(corrupt(format!("sync mark covers {synced} bytes, which is past its own offset")));
        }
        Record::Mark { .. } => {}
        Record::Trim(point) => replay_trim(shared, point).map_err(corrupt)?,
        Record::Reset(point) if point.index == u64::MAX => {
            return Err(corrupt("the index in a reset record is out of range".to_owned()));
        }
        Record::Reset(point) => shared.reset(point),
        Record::Seal { next_sequence, next_first_index } => {
            let reason = format!("segment {} refers to it as the next segment", segment.name);
            return Err(RaftLogError::Missing { file: segment_name(next_sequence, next_first_index), reason });
        }
    }
    Ok(Ok(raw.end))
}

fn replay_trim(shared: &mut Shared, point: LogPoint) -> Result<(), String> {
    if point.index < shared.trim.index || point.index > shared.last.index {
        let trim = shared.trim.index;
        let last = shared.last.index;
        return Err(format!("trim point {} is outside the log's range ({trim}, {last}]", point.index));
    }
    // Only move the trim point. Entry locations and terms are dropped once, after the whole replay.
    shared.trim = point;
    Ok(())
}

/// Checks that every entry above the trim point was found.
fn check_complete(shared: &mut Shared, headers: &[SegmentHeader], has_lost: bool) -> Result<(), RaftLogError> {
    let Some(oldest) = headers.first().filter(|_| shared.last.index > shared.trim.index) else { return Ok(()) };
    let first_index = shared.trim.index + 1;
    let found = shared.places.first().map(|place| place.first_index);
    if found.is_some_and(|found| found <= first_index) {
        return Ok(());
    }
    if has_lost && found.is_none_or(|found| found == oldest.last.index + 1) {
        // The latest trim point was lost too. It must have been at or after the start of this segment, or earlier
        // segments would still exist.
        shared.trim = oldest.last;
        return Ok(());
    }
    let reason = format!("the earlier segments, with the entries from {first_index} on, are missing");
    Err(RaftLogError::Missing { file: oldest.name(), reason })
}
