//! Rebuilds the state at a point in the archive, by loading a base and applying the changes up to that point.

mod cells;
mod directory;
mod disaster;
mod moves;
mod revisions;

use std::collections::BTreeMap;
use std::pin::pin;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use tailwater_api::archive::{ArchivePoint, Base, JournalEntry, PartSummary, Row};
use tailwater_api::tenants::Quota;
use tailwater_eventlog::LogState;
use tailwater_model::{CellTable, Event, EventKind, KeyRange, Revision, StorageError};
use tailwater_plane::CLOCK_STEP_MS;
use tailwater_state::machine::{quotas_in, table_in};
use tailwater_state::{StoredLease, StoredState};
use tailwater_text::progress::{LOG_TARGET, Progress};

pub use self::cells::CellArchives;
pub use self::directory::Directory;
pub use self::disaster::Founded;
pub(crate) use self::disaster::{digest_of as incarnation_digest, peer_hash};
pub use self::revisions::bump_above;
use crate::archive::{READS_MAX, part_name};
use crate::chain::{Chain, Link, events, has_reached};
use crate::summary::first_point;
use crate::{Archive, ArchiveError, Point};

/// The point to restore.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Target {
    /// The newest point that the archive can restore.
    Latest,
    /// The last moment at which this revision was current.
    Revision(Revision),
    /// The state after all writes that the leader accepted before this time, in Unix milliseconds. The time is rounded
    /// down to a tenth of a second.
    Time(u64),
    /// The point at which an earlier replay ended.
    ArchivePoint(ArchivePoint),
}

/// Receives the keys that a replay produces.
pub trait Sink {
    /// Sets or deletes a key. Events don't arrive in revision order; the last one for a key wins.
    ///
    /// # Errors
    /// Fails if the key can't be stored.
    fn overlay(&mut self, event: Event) -> Result<(), StorageError>;
}

impl Sink for BTreeMap<Bytes, Event> {
    fn overlay(&mut self, event: Event) -> Result<(), StorageError> {
        let key = Bytes::copy_from_slice(event.key());
        match event.kind() {
            EventKind::Put => self.insert(key, event.detached()),
            EventKind::Delete => self.remove(&key),
        };
        Ok(())
    }
}

/// A finished replay.
pub struct Replayed<S> {
    /// Holds the keys.
    pub sink: S,
    /// The incarnation that was read.
    pub incarnation: u64,
    /// The point that was reached. Its position and term are meaningless.
    pub point: ArchivePoint,
    /// Non-fatal problems to show to the operator.
    pub warnings: Vec<String>,
    /// Whether the latest point was wanted, and a cluster has gone on beyond the point that was reached. `warnings`
    /// says why.
    is_incomplete: bool,
    /// The rows of leases, users and roles.
    rows: BTreeMap<Bytes, Bytes>,
    /// The data that the other cells add to the home cell's rows, if the sink also has their keys.
    merged: Option<Merged>,
}

#[derive(Default)]
struct Merged {
    /// A bitmask of the cells that were read.
    slots: u64,
    leases: Vec<StoredLease>,
    quotas: Vec<Quota>,
}

/// Why a replay ended before its target.
enum Short {
    End,
    Gap,
    Broken(ArchiveError),
}

impl Target {
    /// Whether `base` yields an exact state at or before this point.
    fn is_after(self, base: &Base) -> bool {
        let exact = base.to.unwrap_or_default();
        match self {
            Self::Latest => true,
            Self::Revision(revision) => exact.revision <= revision.0,
            Self::Time(time) => base.made_ms <= time && exact.clock_ms < time - time % CLOCK_STEP_MS,
            Self::ArchivePoint(point) => has_reached(point, exact),
        }
    }

    /// Whether the metadata journal entry with this number comes after the point.
    fn ends_before(self, entry: &JournalEntry, number: u64) -> bool {
        match self {
            Self::Latest => false,
            Self::Revision(revision) => entry.revision > revision.0,
            Self::Time(time) => entry.clock_ms >= time - time % CLOCK_STEP_MS,
            Self::ArchivePoint(point) => number >= point.entries,
        }
    }

    fn revision_max(self) -> i64 {
        match self {
            Self::Latest | Self::Time(_) => i64::MAX,
            Self::Revision(revision) => revision.0,
            Self::ArchivePoint(point) => point.revision,
        }
    }

    /// Whether a chain that stops at `point` has reached the point.
    fn is_at(self, point: ArchivePoint, as_of_ms: u64) -> bool {
        match self {
            Self::Latest => false,
            Self::Revision(revision) => point.revision == revision.0,
            Self::Time(time) => as_of_ms >= time,
            Self::ArchivePoint(wanted) => (point.revision, point.entries) == (wanted.revision, wanted.entries),
        }
    }
}

impl Archive {
    /// Passes the keys in `range`, as of `target`, to a new sink. Reads `incarnation` if it is given, and otherwise the
    /// newest incarnation that began early enough. If a base is damaged, starts over with an older base and a fresh
    /// sink. Leaves out a cell's copy of keys that another cell owns.
    ///
    /// # Errors
    /// See [`ArchiveError`]. A replay never silently ends before its target.
    pub async fn replay<S: Sink>(
        &self,
        point: (Option<u64>, Target),
        range: &KeyRange,
        mut new_sink: impl FnMut() -> Result<S, StorageError>,
    ) -> Result<Replayed<S>, ArchiveError> {
        let replayed = self.replay_stored(point, range, &mut new_sink).await?;
        self.without_copy(replayed, range, new_sink).await
    }

    /// Like [`Archive::replay`], but passes on every key that the cell had stored.
    async fn replay_stored<S: Sink>(
        &self,
        (chosen, target): (Option<u64>, Target),
        range: &KeyRange,
        mut new_sink: impl FnMut() -> Result<S, StorageError>,
    ) -> Result<Replayed<S>, ArchiveError> {
        let incarnations = self.incarnations(chosen).await?;
        let mut oldest = None;
        let last = *incarnations.end();
        for incarnation in incarnations.rev() {
            let mut bases = pin!(self.bases(incarnation).await?);
            let mut later = None;
            let mut passed = None;
            // A base that can't be used still proves that the cluster has reached its revision.
            let mut proven = 0;
            while let Some(base) = bases.next().await {
                let replayed = match base {
                    Ok(base) if !target.is_after(&base) => {
                        later = Some(first_point(&base));
                        continue;
                    }
                    Ok(base) => {
                        proven = proven.max(base.to.unwrap_or_default().revision);
                        self.replay_from(&base, target, range, new_sink()?).await
                    }
                    Err(error) => Err(error),
                };
                match replayed {
                    Ok((mut replayed, short)) => {
                        if target == Target::Latest {
                            let successor =
                                if chosen.is_none() { self.lost_successor(incarnation, last).await? } else { None };
                            replayed.is_incomplete = successor.is_some() || replayed.point.revision < proven;
                            replayed.warnings.extend(successor);
                        }
                        if let Target::Time(time) = target {
                            replayed.warnings.extend(self.warning_about(incarnation, time).await?);
                        }
                        return judge(replayed, short, target, later, passed);
                    }
                    Err(error @ ArchiveError::Object { .. }) => passed = passed.or(Some(error)),
                    Err(error) => return Err(error),
                }
            }
            // Don't fall back from a damaged incarnation to an older one.
            passed.map_or(Ok(()), Err)?;
            oldest = later.or(oldest);
        }
        Err(ArchiveError::TooOld(oldest))
    }

    /// Describes a cluster that has run after `incarnation`, which is the newest one with a base.
    async fn lost_successor(&self, incarnation: u64, last: u64) -> Result<Option<String>, ArchiveError> {
        if incarnation < last {
            return Ok(Some(format!("incarnation {last} has no base, so its writes can't be restored")));
        }
        let reason = "a restored cluster has started since the last segment, and has archived nothing yet";
        Ok(self.is_restored_after(last).await?.then(|| reason.into()))
    }

    /// Replays from one base. Fails with [`ArchiveError::Object`] unless the replay ends at an exact state.
    async fn replay_from<S: Sink>(
        &self,
        base: &Base,
        target: Target,
        range: &KeyRange,
        sink: S,
    ) -> Result<(Replayed<S>, Option<Short>), ArchiveError> {
        let mut state = self.load(base, range, sink).await?;
        let mut chain = Chain::after(self, base).await?;
        let (short, as_of_ms) = loop {
            let as_of_ms = chain.as_of_ms;
            match chain.next().await {
                Ok(Link::Changes(events, journal)) => {
                    if state.advance((events, journal), chain.point, target, range)? {
                        return Ok((state, None));
                    }
                }
                Ok(Link::Gap) => break (Short::Gap, as_of_ms),
                Ok(Link::End) => break (Short::End, as_of_ms),
                Err(error @ ArchiveError::Object { .. }) => break (Short::Broken(error), as_of_ms),
                Err(error) => return Err(error),
            }
        };
        if !has_reached(state.point, base.to.unwrap_or_default()) {
            return Err(if let Short::Broken(error) = short { error } else { chain.missing() });
        }
        if target.is_at(state.point, as_of_ms.max(base.made_ms)) {
            if let Short::Broken(error) = short {
                state.warnings.push(format!("{error}, so the latest changes to leases and users may be missing"));
            }
            return Ok((state, None));
        }
        Ok((state, Some(short)))
    }

    /// Reads the parts of a base that hold either lease, user and role rows, or keys in `range`.
    pub(crate) async fn load<S: Sink>(
        &self,
        base: &Base,
        range: &KeyRange,
        sink: S,
    ) -> Result<Replayed<S>, ArchiveError> {
        let incarnation = base.incarnation;
        let point = base.from.unwrap_or_default();
        let mut state = Replayed {
            sink,
            incarnation,
            point,
            warnings: Vec::new(),
            is_incomplete: false,
            rows: BTreeMap::new(),
            merged: None,
        };
        let is_wanted = |PartSummary { first_key, last_key, .. }: &PartSummary| {
            first_key.is_empty() || last_key >= range.start() && !range.ends_before(first_key)
        };
        let wanted = (0..base.parts.len()).filter(|index| is_wanted(&base.parts[*index]));
        let parts_in_all = wanted.clone().count() as u64;
        let mut parts_read = 0;
        let mut progress = Progress::new(0, 0);
        let mut parts =
            stream::iter(wanted).map(async |index| (index, self.part(base, index).await)).buffered(READS_MAX);
        while let Some((index, part)) = parts.next().await {
            let part = part?;
            parts_read += 1;
            if progress.add(part.events.iter().map(|row| row.len() as u64).sum()) {
                // All parts have about the same size.
                progress.total = progress.done() / parts_read * parts_in_all;
                tracing::info!(target: LOG_TARGET, %progress, "reading a base from the archive");
            }
            for row in part.rows {
                state.set_row(row);
            }
            let events = events(&part_name(base, index), part.events)?;
            events.into_iter().filter(|event| range.contains(event.key())).try_for_each(|it| state.sink.overlay(it))?;
        }
        Ok(state)
    }
}

/// Decides whether a replay succeeded. `later` is the first point that the next base can restore. `passed` is the
/// damage that caused a newer base to be skipped.
fn judge<S>(
    mut replayed: Replayed<S>,
    short: Option<Short>,
    target: Target,
    later: Option<Point>,
    passed: Option<ArchiveError>,
) -> Result<Replayed<S>, ArchiveError> {
    let incarnation = replayed.incarnation;
    let reached = Point::from(replayed.point);
    match (short, passed) {
        (Some(Short::Broken(cause)), _) | (Some(Short::Gap), Some(cause)) => {
            return Err(ArchiveError::Stopped { cause: Box::new(cause), incarnation, reached });
        }
        (Some(Short::Gap), None) if target == Target::Latest => {
            replayed.warnings.push("later writes can't be restored, because no base follows the last gap".into());
            replayed.is_incomplete = true;
        }
        (Some(Short::Gap), None) => return Err(ArchiveError::Gap { before: reached, after: later }),
        (Some(Short::End), _) if target != Target::Latest => return Err(ArchiveError::TooNew(reached)),
        (None | Some(Short::End), passed) => {
            replayed.warnings.extend(passed.map(|error| format!("{error}; an older base was used")));
        }
    }
    Ok(replayed)
}

impl<S: Sink> Replayed<S> {
    /// Applies the changes in a segment that precede `target`. Returns `true` if any change follows `target`.
    fn advance(
        &mut self,
        (events, journal): (Vec<Event>, Vec<JournalEntry>),
        end: ArchivePoint,
        target: Target,
        range: &KeyRange,
    ) -> Result<bool, StorageError> {
        let mut revision_max = target.revision_max();
        let mut is_past = false;
        for entry in journal {
            is_past = target.ends_before(&entry, self.point.entries);
            if is_past {
                revision_max = revision_max.min(entry.revision);
                break;
            }
            self.point.entries = self.point.entries.saturating_add(1);
            // A journal entry at the last revision carries the time of the next write, so don't use its clock.
            if entry.revision < revision_max {
                self.point.clock_ms = entry.clock_ms;
            }
            if let Some(row) = entry.row {
                self.set_row(row);
            }
        }
        // In a multi-cell cluster, a cell's revision can advance without any events.
        self.point.revision = self.point.revision.max(end.revision.min(revision_max));
        for event in events.into_iter().take_while(|event| event.revision().0 <= revision_max) {
            if range.contains(event.key()) {
                self.sink.overlay(event)?;
            }
        }
        Ok(is_past || end.revision > revision_max)
    }
}

impl<S> Replayed<S> {
    /// Checks that a replay of [`Target::Latest`] has reached the last state that the archive knows of.
    ///
    /// # Errors
    /// [`ArchiveError::Incomplete`] if a cluster has gone on beyond the point that was reached.
    pub fn check_complete(&self) -> Result<(), ArchiveError> {
        if self.is_incomplete {
            return Err(ArchiveError::Incomplete { reasons: self.warnings.join("; "), reached: self.point.into() });
        }
        Ok(())
    }

    /// Returns the leases, users and roles.
    ///
    /// # Errors
    /// Fails if a row can't be decoded.
    pub fn state(&self) -> Result<StoredState, StorageError> {
        let rows: Vec<_> = self.rows.iter().map(|(key, value)| (key.clone(), value.clone())).collect();
        let mut state = StoredState::from_rows(LogState::default(), &rows)?;
        // A lease may have ended in the home cell before another cell deleted its keys. Such a lease is restored so
        // that it expires immediately.
        let copies = self.merged.iter().flat_map(|merged| &merged.leases);
        state.leases.extend(copies.map(|copy| StoredLease { ttl: 1, remaining: 0, ..*copy }));
        state.leases.sort_by_key(|lease| lease.id);
        state.leases.dedup_by_key(|lease| lease.id);
        Ok(state)
    }

    /// Returns the table of cells if the sink holds just one cell of a multi-cell cluster. The table's `part`
    /// identifies that cell.
    ///
    /// # Errors
    /// Fails if its row can't be decoded.
    pub fn part(&self) -> Result<Option<CellTable>, StorageError> {
        Ok(self.table()?.filter(|table| self.merged.is_none() && table.has_several()))
    }

    /// Returns the table of cells at the point that was reached. With several cells, it is the home cell's.
    ///
    /// # Errors
    /// Fails if its row can't be decoded.
    pub fn table(&self) -> Result<Option<CellTable>, StorageError> {
        table_of(&self.rows)
    }

    /// Returns the quotas.
    ///
    /// # Errors
    /// Fails if one of their rows can't be decoded.
    pub fn quotas(&self) -> Result<Vec<Quota>, StorageError> {
        let mut quotas = quotas_in(&self.rows).map_err(unreadable)?;
        // The target of a move gets the range's quotas just before the switch.
        if let Some(table) = self.table()?
            && let Ok(own) = table.named(&table.message().part)
        {
            quotas.retain(|quota| quota.prefix.is_empty() || table.owners_of_quota(&quota.prefix).sole() == Some(own));
        }
        quotas.extend(self.merged.iter().flat_map(|merged| merged.quotas.clone()));
        Ok(quotas)
    }

    fn set_row(&mut self, Row { key, value }: Row) {
        // Copy the bytes, or the row would keep its whole segment in memory.
        if value.is_empty() {
            self.rows.remove(&key)
        } else {
            self.rows.insert(Bytes::copy_from_slice(&key), Bytes::copy_from_slice(&value))
        };
    }
}

fn table_of(rows: &BTreeMap<Bytes, Bytes>) -> Result<Option<CellTable>, StorageError> {
    table_in(rows).map_err(unreadable)?.map(CellTable::new).transpose().map_err(unreadable)
}

fn unreadable(error: impl ToString) -> StorageError {
    StorageError::Inconsistent(error.to_string())
}
