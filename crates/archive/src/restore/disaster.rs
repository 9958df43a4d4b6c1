//! Recreates a cluster when only its archive is left.
//!
//! Each founder restores the same point. The first to finish creates the record of the next incarnation, which names
//! that point and the founders. The other founders then follow that record, and founders of a different cluster are
//! rejected.

use std::path::Path;

use bytes::{Buf as _, Bytes};
use prost::Message as _;
use tailwater_api::archive::{Incarnation, Origin};
use tailwater_model::{KeyRange, Revision};
use tailwater_state::revision_clock::Backup;

use super::directory::raised;
use super::revisions::{BUMP, bump_above};
use super::{Directory, Replayed, Target};
use crate::archive::unless_lost;
use crate::seal::sha256;
use crate::{Archive, ArchiveError, Point};

const ALIVE: &str = "the archive still grows, so its cluster is alive: stop that cluster, or name its members in \
                     --initial-cluster. To make a copy of it, use `tailwater archive restore`";

/// A store that was restored for a new incarnation.
#[derive(Clone, Debug)]
pub struct Founded {
    /// The number of the new incarnation.
    pub incarnation: u64,
    /// The last point of the old incarnation that the store holds.
    pub restored: Point,
    /// The revision at which the store begins.
    pub revision: Revision,
    /// See [`Replayed::warnings`].
    pub warnings: Vec<String>,
}

/// Returns the digest stored in a cell that was restored for this incarnation.
pub(crate) fn digest_of(incarnation: &Incarnation) -> Bytes {
    sha256(&incarnation.encode_to_vec())
}

/// Returns the hash of a member's peer URL, as stored in segments.
pub(crate) fn peer_hash(url: &str) -> u64 {
    sha256(url.as_bytes()).get_u64_le()
}

impl Archive {
    /// Checks that founders with these peer URLs may replace the archive's cluster. Returns `false` if they have
    /// neither its ID nor any of its peer URLs, so that they may be a copy.
    ///
    /// # Errors
    /// [`ArchiveError::Refused`] if the founders are that cluster's original members but more members were added later,
    /// since those may still have data.
    pub async fn check_founders(&self, cluster_id: u64, peer_urls: &[&str]) -> Result<bool, ArchiveError> {
        let incarnation = self.last_incarnation().await?;
        let owner = self.cluster_id(incarnation).await?;
        let peers = self.head(incarnation).await?.unwrap_or_default().peers;
        let unnamed = peers.iter().filter(|peer| !peer_urls.iter().any(|url| peer_hash(url) == **peer)).count();
        if owner == Some(cluster_id) && unnamed > 0 {
            return Err(ArchiveError::Refused(format!(
                "--initial-cluster lacks {unnamed} of the cluster's {} peer URLs, and those members may still have \
                 data; name all members there. If they are gone for good, use `tailwater archive restore --latest`",
                peers.len()
            )));
        }
        let is_unknown = owner.is_none() && peers.is_empty();
        Ok(owner == Some(cluster_id) || unnamed < peers.len() || is_unknown)
    }

    /// Restores the latest point into a store at `path`, for one founder of the next incarnation. `founders` identifies
    /// the data directories of all founders. First waits to confirm that no cluster is writing to the archive. Safe to
    /// repeat.
    ///
    /// # Errors
    /// [`ArchiveError::Refused`] if a cluster is still running or other founders finished first.
    /// [`ArchiveError::Incomplete`] if later writes are missing, unless `accepts_loss` is set. Can also fail for the
    /// same reasons as a replay.
    pub async fn found_again(
        &self,
        path: &Path,
        (cluster_id, founders): (u64, &[u8]),
        accepts_loss: bool,
        now_ms: impl Fn() -> u64,
    ) -> Result<Founded, ArchiveError> {
        let founders = sha256(founders);
        let end = self.end().await?;
        let replay = async |point| self.replay(point, &KeyRange::all(), || Directory::new(path)).await;
        let mut early = None;
        if self.incarnation_of(&founders).await?.is_none() {
            tokio::time::sleep(self.intervals.quiet).await;
            self.check_quiet(end, &founders).await?;
        }
        if self.incarnation_of(&founders).await?.is_none() {
            let replayed = replay((None, Target::Latest)).await?;
            let highest = self.highest_revision().await?;
            self.check_quiet(end, &founders).await?;
            // Another of these founders may have begun the next incarnation meanwhile, which has no base yet.
            if !accepts_loss && self.incarnation_of(&founders).await?.is_none() {
                replayed.check_complete()?;
            }
            let number = end.0 + 1;
            // Add one bump for each incarnation since the restored one, because an incarnation that has archived
            // nothing may still have served clients.
            let bump = bump_above(Revision(replayed.point.revision), highest, BUMP * (number - replayed.incarnation));
            // The clock also passes the revisions of a restored cluster that never used this archive. A cell is raised
            // when it gets its place.
            let backup = Backup { revision: Revision(replayed.point.revision), archived: highest, ..Backup::default() };
            let is_cell = replayed.part()?.is_some();
            let by_clock = backup.raise_at(now_ms()).ok().filter(|raise| raise.is_from_clock && !is_cell);
            let revision = raised(replayed.point.revision, by_clock.map_or(bump, |raise| raise.amount.max(bump)))?.0;
            let origin = Origin {
                incarnation: replayed.incarnation,
                point: Some(replayed.point),
                revision,
                founders: founders.clone(),
            };
            self.begin_incarnation(&Incarnation {
                number,
                cluster_id,
                history_id: 0,
                began_ms: now_ms(),
                origin: Some(origin),
            })
            .await?;
            early = Some(replayed);
        }
        let overtaken = || ArchiveError::Refused("other members have just restored this archive".into());
        let incarnation = self.incarnation_of(&founders).await?.ok_or_else(overtaken)?;
        let origin = incarnation.origin.clone().unwrap_or_default();
        let point = origin.point.unwrap_or_default();
        let is_same = |it: &Replayed<_>| {
            (it.incarnation, it.point.revision, it.point.entries) == (origin.incarnation, point.revision, point.entries)
        };
        let mut replayed = match early.filter(is_same) {
            Some(replayed) => replayed,
            None => replay((Some(origin.incarnation), Target::ArchivePoint(point))).await?,
        };
        let revision = Revision(origin.revision);
        let warnings = std::mem::take(&mut replayed.warnings);
        replayed.finish_at(revision, &digest_of(&incarnation), None)?;
        Ok(Founded { incarnation: incarnation.number, restored: point.into(), revision, warnings })
    }

    /// Returns the last incarnation if it belongs to these founders.
    async fn incarnation_of(&self, founders: &Bytes) -> Result<Option<Incarnation>, ArchiveError> {
        let incarnation = unless_lost(self.incarnation(self.last_incarnation().await?).await)?;
        Ok(incarnation
            .filter(|incarnation| incarnation.origin.as_ref().is_some_and(|origin| origin.founders == *founders)))
    }

    /// Checks that the archive still ends at `end`, unless these founders have begun their incarnation.
    async fn check_quiet(&self, end: (u64, u64), founders: &Bytes) -> Result<(), ArchiveError> {
        if self.end().await? == end || self.incarnation_of(founders).await?.is_some() {
            Ok(())
        } else {
            Err(ArchiveError::Refused(ALIVE.into()))
        }
    }
}
