//! Converts between event log types and the messages in `tail.proto`.

use bytes::Bytes;
use tailwater_api::tail as wire;
use tailwater_eventlog::{CopyPoint, LogState};
use tailwater_model::{
    Alarm, AlarmKind, CellTable, Cursor, Event, Fact, HistoryId, KeyRange, Member, MemberId, Position, Revision,
    RowError, Term, TransferPoint,
};

/// The version of the messages in `tail.proto`.
pub(super) const PROTOCOL_VERSION: u32 = 1;
/// gRPC metadata on a transfer. It indicates that the reader will follow another source afterwards, so this source
/// doesn't need to retain its log.
pub(super) const COPY_ONLY: &str = "tailwater-copy-only";
/// gRPC metadata on a transfer: the reader's description, so that `tailwater status` can find the reader.
pub(super) const READER: &str = "tailwater-reader-bin";
/// gRPC metadata on a Follow call: the maximum interval between heartbeats, in milliseconds.
pub(super) const HEARTBEAT_MS: &str = "tailwater-heartbeat-ms";
/// Maximum response size, set to gRPC's framing limit. Neither a row nor the set of users and roles is ever split
/// across messages, but both have far lower size limits of their own. Sources are trusted: a reader accepts whatever
/// they send.
pub(super) const ANSWER_BYTES_MAX: usize = u32::MAX as usize;
/// Maximum request size. A request may contain the reader's last key, which can be as large as a client request.
pub(super) const QUESTION_BYTES_MAX: usize = 256 << 20;

/// Why a message from a source is invalid.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum CodecError {
    /// A required field is missing.
    #[error("{0} is missing")]
    Missing(&'static str),
    /// A field has a value that this version doesn't recognize.
    #[error("{0}: unknown value {1}")]
    Unknown(&'static str, u64),
    /// A row is corrupt.
    #[error("row {at} of the message is invalid: {source}")]
    Row {
        /// The row's index in the message.
        at: usize,
        /// What is wrong with the row.
        source: RowError,
    },
    /// A frame was corrupted in transit.
    #[error("frame checksum mismatch: sent {sent:08x}, computed {computed:08x}")]
    Checksum {
        /// The checksum that was sent.
        sent: u32,
        /// The checksum of the received message.
        computed: u32,
    },
    /// A message is out of order.
    #[error("inconsistent or out-of-order data: {0}")]
    Order(String),
}

pub(super) fn cursor_out(cursor: Cursor) -> wire::Cursor {
    let Cursor { history, revision, position, term } = cursor;
    wire::Cursor { history_id: history.0, revision: revision.0, position: position.0, term: term.0 }
}

pub(super) fn cursor_in(cursor: &wire::Cursor) -> Cursor {
    Cursor {
        history: HistoryId(cursor.history_id),
        revision: Revision(cursor.revision),
        position: Position(cursor.position),
        term: Term(cursor.term),
    }
}

pub(super) fn range_out(range: &KeyRange) -> wire::KeyRange {
    let (start, end) = match range {
        KeyRange::Key(key) => (key.clone(), Bytes::new()),
        // On the wire, a range end that is empty or a single zero byte has a special meaning, so a span with such an
        // end can't be sent as is. It contains at most the empty key, so send either that key or an empty range.
        KeyRange::Span(start, end) if end.as_ref() == [0] && start.is_empty() => (Bytes::new(), Bytes::new()),
        KeyRange::Span(_, end) if end.is_empty() || end.as_ref() == [0] => {
            (Bytes::from_static(&[1]), Bytes::from_static(&[1]))
        }
        KeyRange::Span(start, end) => (start.clone(), end.clone()),
        KeyRange::From(start) => (start.clone(), Bytes::from_static(&[0])),
    };
    wire::KeyRange { start, end }
}

pub(super) fn range_in(range: wire::KeyRange) -> KeyRange {
    KeyRange::from_etcd(range.start, range.end)
}

/// Decodes a row into its own buffer, so that a long-lived event doesn't pin a message with a thousand other rows.
pub(super) fn event_in(at: usize, row: Bytes) -> Result<Event, CodecError> {
    Event::from_row(row).map(Event::detached).map_err(|source| CodecError::Row { at, source })
}

/// Computes a frame's checksum. Each row already ends with its own checksum, so only those row checksums are included,
/// not the whole rows.
pub(super) fn frame_checksum(frame: &wire::Frame) -> u32 {
    let count = |len: usize| u32::try_from(len).unwrap_or(u32::MAX).to_le_bytes();
    let mut checksum = crc32c::crc32c(&frame.position.to_le_bytes());
    checksum = crc32c::crc32c_append(checksum, &frame.revision.to_le_bytes());
    checksum = crc32c::crc32c_append(checksum, &[u8::from(frame.continued)]);
    checksum = crc32c::crc32c_append(checksum, &count(frame.rows.len()));
    checksum = crc32c::crc32c_append(checksum, &count(frame.facts.len()));
    frame
        .rows
        .iter()
        .fold(checksum, |checksum, row| crc32c::crc32c_append(checksum, &row[row.len().saturating_sub(4)..]))
}

/// Adds one message's rows to the transfer's totals.
pub(super) fn add_rows(totals: &mut wire::TransferTotals, rows: &[Bytes]) {
    let ends: Vec<u8> = rows.iter().flat_map(|row| &row[row.len().saturating_sub(4)..]).copied().collect();
    totals.checksum = crc32c::crc32c_append(totals.checksum, &ends);
    totals.rows += rows.len() as u64;
}

pub(super) fn transfer_point_out(point: TransferPoint) -> wire::TransferPoint {
    let (keys_to, key) = point.keys.unzip();
    wire::TransferPoint { sent_to: point.sent_to.0, keys_to: keys_to.unwrap_or_default().0, key }
}

pub(super) fn transfer_point_in(point: wire::TransferPoint) -> TransferPoint {
    TransferPoint { sent_to: Revision(point.sent_to), keys: point.key.map(|key| (Revision(point.keys_to), key)) }
}

/// Returns the frame with its checksum set.
pub(super) fn sealed(mut frame: wire::Frame) -> wire::Frame {
    frame.checksum = frame_checksum(&frame);
    frame
}

pub(super) fn fact_out(fact: &Fact) -> wire::Fact {
    use wire::fact::Fact as Wire;
    let mut reuse = None;
    let fact = match fact {
        Fact::Compacted(revision) => Wire::CompactedRevision(revision.0),
        Fact::Reused { compacted, floor, until } => {
            reuse = Some(wire::Reuse { floor: floor.0, until: *until });
            Wire::CompactedRevision(compacted.0)
        }
        Fact::Auth(auth) => Wire::Auth(auth.clone().into()),
        Fact::Alarms(alarms) => Wire::Alarms(wire::Alarms { alarms: alarms.iter().map(alarm_out).collect() }),
        Fact::Members(members) => Wire::Members(wire::Members { members: members.iter().map(member_out).collect() }),
        Fact::Leader(leader, term) => {
            Wire::Leader(wire::Leader { member_id: leader.map_or(0, |leader| leader.0), term: term.0 })
        }
        Fact::ClusterVersion(version) => Wire::ClusterVersion(version.clone()),
        Fact::Downgrade(target) => Wire::DowngradeTarget(target.clone()),
        Fact::Cells(table) => Wire::Cells(table.message().clone()),
        Fact::Jumps(jumps) => Wire::Jumps(jumps.0.clone()),
    };
    wire::Fact { fact: Some(fact), reuse }
}

pub(super) fn fact_in(fact: wire::Fact) -> Result<Fact, CodecError> {
    use wire::fact::Fact as Wire;
    Ok(match fact.fact.ok_or(CodecError::Missing("fact"))? {
        Wire::CompactedRevision(revision) => match fact.reuse {
            Some(wire::Reuse { floor, until }) => {
                Fact::Reused { compacted: Revision(revision), floor: Revision(floor), until }
            }
            None => Fact::Compacted(Revision(revision)),
        },
        Wire::Auth(auth) => Fact::Auth(auth.into()),
        Wire::Alarms(alarms) => Fact::Alarms(alarms.alarms.iter().map(alarm_in).collect::<Result<_, _>>()?),
        Wire::Members(members) => Fact::Members(members.members.into_iter().map(member_in).collect()),
        Wire::Leader(leader) => {
            Fact::Leader((leader.member_id != 0).then_some(MemberId(leader.member_id)), Term(leader.term))
        }
        Wire::ClusterVersion(version) => Fact::ClusterVersion(version),
        Wire::DowngradeTarget(target) => Fact::Downgrade(target),
        Wire::Jumps(jumps) => Fact::Jumps(tailwater_model::Jumps(jumps).into()),
        Wire::Cells(table) => {
            Fact::Cells(CellTable::new(table).map_err(|_| CodecError::Missing("a valid table of cells"))?.into())
        }
    })
}

fn alarm_out(alarm: &Alarm) -> wire::Alarm {
    let kind = match alarm.kind {
        AlarmKind::NoSpace => 1,
        AlarmKind::Corrupt => 2,
    };
    wire::Alarm { member_id: alarm.member.0, kind }
}

fn alarm_in(alarm: &wire::Alarm) -> Result<Alarm, CodecError> {
    let kind = match alarm.kind {
        1 => AlarmKind::NoSpace,
        2 => AlarmKind::Corrupt,
        other => return Err(CodecError::Unknown("alarm", other.into())),
    };
    Ok(Alarm { member: MemberId(alarm.member_id), kind })
}

pub(super) fn member_out(member: &Member) -> wire::Member {
    wire::Member {
        id: member.id.0,
        name: member.name.clone(),
        peer_urls: member.peer_urls.clone(),
        client_urls: member.client_urls.clone(),
        is_learner: member.is_learner,
    }
}

pub(super) fn member_in(member: wire::Member) -> Member {
    let wire::Member { id, name, peer_urls, client_urls, is_learner } = member;
    Member { id: MemberId(id), name, peer_urls, client_urls, is_learner }
}

pub(super) fn point_out(point: CopyPoint) -> wire::CopyPoint {
    wire::CopyPoint {
        history_id: point.history.0,
        merge_point: point.merge_point.0,
        compacted_revision: point.compacted.0,
    }
}

pub(super) fn point_in(point: &wire::CopyPoint) -> CopyPoint {
    CopyPoint {
        history: HistoryId(point.history_id),
        merge_point: Revision(point.merge_point),
        compacted: Revision(point.compacted_revision),
    }
}

pub(super) fn numbers_out(state: &LogState) -> wire::CopyNumbers {
    wire::CopyNumbers {
        revision: state.revision.0,
        compacted_revision: state.compacted.0,
        merge_point: state.merge_point.0,
        position: state.applied.0,
        term: state.applied_term.0,
    }
}

pub(super) fn numbers_in(history: HistoryId, numbers: &wire::CopyNumbers) -> LogState {
    LogState {
        history,
        revision: Revision(numbers.revision),
        compacted: Revision(numbers.compacted_revision),
        merge_point: Revision(numbers.merge_point),
        applied: Position(numbers.position),
        applied_term: Term(numbers.term),
    }
}
