//! Reads a whole archive, and reports everything that would prevent a restore.

use std::collections::BTreeMap;
use std::pin::pin;

use futures_util::StreamExt as _;
use tailwater_api::archive::{ArchivePoint, Base};
use tailwater_model::{Event, KeyRange, StorageError};

use crate::archive::{NONE_KEPT, base_name, folder, numbered, unless_lost};
use crate::chain::{Chain, Link, has_reached};
use crate::{Archive, ArchiveError, Point, Sink, Target};

/// The result of a check.
#[derive(Debug)]
pub struct Verdict {
    /// All problems that prevent some point from being restored. The archive is intact if this is empty.
    pub findings: Vec<ArchiveError>,
    /// The point reached by a trial restore of the latest state, or why that restore failed.
    pub latest: Result<Point, String>,
}

/// The sink used for a trial restore.
pub(crate) struct Discard;

impl Sink for Discard {
    fn overlay(&mut self, _: Event) -> Result<(), StorageError> {
        Ok(())
    }
}

/// The object errors found by a check.
#[derive(Default)]
struct Findings(Vec<ArchiveError>);

impl Findings {
    /// Records the error for a damaged or cold object, and returns `None` for it. Other errors are propagated.
    fn pass<T>(&mut self, read: Result<T, ArchiveError>) -> Result<Option<T>, ArchiveError> {
        match read {
            Err(error) if error.is_loss() || error.is_unreadable() => {
                self.0.push(error);
                Ok(None)
            }
            read => read.map(Some),
        }
    }
}

impl Archive {
    /// Returns the findings of [`Archive::verify`].
    ///
    /// # Errors
    /// Fails on an object store error.
    pub async fn check(&self) -> Result<Vec<ArchiveError>, ArchiveError> {
        Ok(self.verify().await?.findings)
    }

    /// Reads every retained object, then restores the latest point without storing the result.
    ///
    /// # Errors
    /// Fails on an object store error.
    pub async fn verify(&self) -> Result<Verdict, ArchiveError> {
        let mut findings = Vec::new();
        let mut restored = BTreeMap::new();
        for incarnation in self.incarnations(None).await?.rev() {
            let mut found = Findings::default();
            let first_kept = self.first_kept(incarnation).await?;
            if first_kept != NONE_KEPT {
                let record = match self.incarnation(incarnation).await {
                    // No restore needs the incarnation's record, so it isn't a finding if the record is in cold
                    // storage.
                    Err(error) if error.is_cold() => unless_lost(Err(error))?,
                    read => found.pass(read)?,
                };
                let origin = record.and_then(|incarnation| incarnation.origin);
                restored.extend(origin.and_then(|origin| Some((origin.incarnation, origin.point?))));
                self.check_incarnation(incarnation, restored.remove(&incarnation), &mut found).await?;
                self.forget_expired(incarnation, first_kept, &mut found).await?;
            }
            findings.splice(..0, found.0);
        }
        let (latest, warnings) = match self.replay((None, Target::Latest), &KeyRange::all(), || Ok(Discard)).await {
            Ok(it) => (it.state().map(|_| it.point.into()).map_err(|error| error.to_string()), it.warnings),
            Err(error @ ArchiveError::Store(_)) if !error.is_cold() => return Err(error),
            Err(error) => (Err(error.to_string()), Vec::new()),
        };
        if findings.is_empty() {
            findings.extend(warnings.into_iter().chain(latest.clone().err()).map(ArchiveError::Refused));
        }
        Ok(Verdict { findings, latest })
    }

    /// Drops findings for objects that retention has deleted since `first_kept` was read.
    async fn forget_expired(
        &self,
        incarnation: u64,
        first_kept: u64,
        found: &mut Findings,
    ) -> Result<(), ArchiveError> {
        match self.first_kept(incarnation).await? {
            NONE_KEPT => found.0.clear(),
            first if first > first_kept => {
                let Some(oldest) = found.pass(self.base(incarnation, first).await)? else { return Ok(()) };
                for folder in ["segments", "parts"].map(|kind| folder(incarnation, kind)) {
                    let expired = numbered(&folder, 0)..numbered(&folder, oldest.segment);
                    found
                        .0
                        .retain(|error| !matches!(error, ArchiveError::Object { name, .. } if expired.contains(name)));
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// `restored` is the point in this incarnation from which a later incarnation was restored.
    async fn check_incarnation(
        &self,
        incarnation: u64,
        restored: Option<ArchivePoint>,
        found: &mut Findings,
    ) -> Result<(), ArchiveError> {
        let mut bases = pin!(self.bases(incarnation).await?);
        let mut whole = Vec::new();
        let before = found.0.len();
        while let Some(base) = bases.next().await {
            let Some(base) = found.pass(base)? else { continue };
            for index in 0..base.parts.len() {
                found.pass(self.part(&base, index).await)?;
            }
            whole.push(base);
        }
        if let Some(oldest) = whole.last() {
            self.check_chain(oldest, [whole[0].to, restored], found).await?;
        }
        if found.0.len() == before {
            self.check_last_base(incarnation, found).await?;
        }
        if found.0.len() == before && whole.is_empty() && restored.is_some() {
            found.0.push(ArchiveError::Refused(format!(
                "incarnation {incarnation} has no base, although it was once restored"
            )));
        }
        Ok(())
    }

    /// Reads the segments after a base. `proven` holds the marks that other objects say these segments must reach.
    async fn check_chain(
        &self,
        base: &Base,
        proven: [Option<ArchivePoint>; 2],
        found: &mut Findings,
    ) -> Result<(), ArchiveError> {
        let mut chain = Chain::after(self, base).await?;
        let before = found.0.len();
        loop {
            match found.pass(chain.next().await)? {
                Some(Link::End) => break,
                Some(_) => {}
                None => while found.pass(chain.skip().await)?.is_none() {},
            }
        }
        if found.0.len() == before && proven.into_iter().flatten().any(|point| !has_reached(chain.point, point)) {
            found.0.push(chain.missing());
        }
        Ok(())
    }

    /// Checks that the segments after the last gap have a base. An incarnation begins with a gap.
    async fn check_last_base(&self, incarnation: u64, found: &mut Findings) -> Result<(), ArchiveError> {
        let last = found.pass(self.last_segment(incarnation).await)?;
        let Some(number) = last.filter(|number| *number > 1) else { return Ok(()) };
        let Some(head) = found.pass(self.segment(incarnation, number).await)? else { return Ok(()) };
        let (newest, last) = self.newest_base(incarnation).await?;
        let since = head.message.since;
        if since < number && newest.is_none_or(|base| base.segment <= since) {
            found.0.push(ArchiveError::Refused(format!(
                "{} is missing or isn't finished, so segments {since} to {number} can't be restored",
                base_name(incarnation, last.saturating_add(1))
            )));
        }
        Ok(())
    }
}
