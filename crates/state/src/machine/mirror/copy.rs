//! A mirror's copy of its source etcd. The chunks are replicated through the raft log and stored as state rows, so they
//! survive restarts and reach members that are catching up. The old data stays readable until the last step replaces
//! all of it.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message as _;
use tailwater_api::mirror::{EndCopy, Phase, Piece};
use tailwater_eventlog::{EventLog, Founder, LogState};
use tailwater_model::{AuthFacts, HistoryId, LeaseId, Revision, StorageError};

use crate::machine::{LeaseRecord, Machine, encode, rows_of};

/// A member accepts another member's state only if the number of times that each has copied the source differs by at
/// most this much.
const COPIES_APART_MAX: u64 = 1 << 20;

/// Row changes that haven't been written yet. `None` deletes a row.
type Unwritten = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

impl Machine {
    pub(super) fn begin_copy(&mut self) {
        for number in 0..std::mem::take(&mut self.mirror.state.pieces) {
            self.store(encode::piece_key(number), None);
        }
        self.mirror.state.epoch += 1;
        self.enter(Phase::Copying);
    }

    pub(super) fn store_piece(&mut self, piece: &Piece) {
        let row = encode::sealed(piece.encode_to_vec());
        self.output_bytes += row.len();
        self.store(encode::piece_key(piece.number), Some(row));
        self.mirror.state.pieces += 1;
        self.store_mirror();
    }

    /// Whether this machine's history ID could become `history` by copying the source again. Each copy adds 1 to the
    /// ID.
    pub fn leads_to(&self, history: HistoryId) -> bool {
        self.mirror.state.phase() != Phase::None && history.0.wrapping_sub(self.state.history.0) <= COPIES_APART_MAX
    }

    /// If the last entry completed a copy, replaces the store and this machine with that copy, and returns `true`. Must
    /// be called after every entry. The pending output becomes part of the new store.
    pub fn adopt_copy(&mut self, events: &EventLog) -> Result<bool, StorageError> {
        let Some(end) = self.mirror.whole_copy.take() else { return Ok(false) };
        self.mirror.state.source_cluster_id = end.source_cluster_id;
        self.mirror.state.pieces = 0;
        self.enter(Phase::Following);
        let unwritten: Unwritten = self.take_output().write.state.into_iter().collect();
        let numbers = LogState {
            history: HistoryId(self.state.history.0.wrapping_add(1).max(1)),
            revision: Revision(end.revision),
            compacted: Revision(end.compacted),
            merge_point: Revision(end.merge_point),
            ..self.state
        };
        let mut rows = kept_rows(events, &unwritten)?;
        rows.extend(copied_rows(&end));
        let fill =
            |founder: &mut Founder| (0..end.pieces).try_for_each(|at| add(founder, &piece(events, &unwritten, at)?));
        let index = events.rebuild(numbers, &rows, fill)?;
        *self = Self::open(events, index)?;
        Ok(true)
    }
}

/// Returns the rows that describe the cell rather than its data.
fn kept_rows(events: &EventLog, unwritten: &Unwritten) -> Result<Vec<rows_of::Row>, StorageError> {
    let mut kept = Unwritten::new();
    for prefix in encode::PREFIXES.into_iter().filter(|prefix| !encode::DATA_PREFIXES.contains(prefix)) {
        kept.extend(events.state_scan(prefix)?.into_iter().map(|(key, value)| (key.into(), Some(value.into()))));
        let newer = unwritten.iter().filter(|(key, _)| key.starts_with(prefix));
        kept.extend(newer.map(|(key, value)| (key.clone(), value.clone())));
    }
    Ok(kept.into_iter().filter_map(|(key, value)| Some((key, value?))).collect())
}

/// Returns the rows for the source's leases, users and roles.
fn copied_rows(end: &EndCopy) -> Vec<rows_of::Row> {
    let auth = AuthFacts {
        enabled: end.auth_enabled,
        // etcd's auth revision starts at 1.
        revision: end.auth_revision.max(1),
        users: end.users.iter().map(|user| user.encode_to_vec().into()).collect(),
        roles: end.roles.iter().map(|role| role.encode_to_vec().into()).collect(),
        ..AuthFacts::default()
    };
    let mut rows = rows_of::auth(&auth).expect("users and roles were just encoded");
    for lease in &end.leases {
        rows.push(rows_of::lease(LeaseId(lease.id), &LeaseRecord { ttl: lease.ttl, ..Default::default() }));
    }
    rows
}

fn piece(events: &EventLog, unwritten: &Unwritten, number: u64) -> Result<Piece, StorageError> {
    let key = encode::piece_key(number);
    let row = match unwritten.get(&key) {
        Some(row) => row.clone().map(Bytes::from),
        None => events.state_get(&key)?,
    };
    let piece = row.filter(|row| row.starts_with(&[encode::FORMAT])).and_then(|row| Piece::decode(row.slice(1..)).ok());
    piece.ok_or_else(|| StorageError::Inconsistent(format!("chunk {number} of the copy of etcd can't be read")))
}

fn add(founder: &mut Founder, piece: &Piece) -> Result<(), StorageError> {
    piece.rows.iter().try_for_each(|row| founder.add_etcds(row.sub, &row.event.clone().unwrap_or_default()))
}
