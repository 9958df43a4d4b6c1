//! Reads a whole archive, and names everything that would stop a restore.

use std::collections::BTreeMap;
use std::pin::pin;

use futures_util::StreamExt as _;
use tailwater_api::archive::{Base, Mark};

use crate::archive::{NONE_KEPT, folder, numbered};
use crate::chain::{Chain, Link, has_reached};
use crate::{Archive, ArchiveError};

/// The errors about objects that a check has found.
#[derive(Default)]
struct Findings(Vec<ArchiveError>);

impl Findings {
    /// Keeps the error about a damaged object, and returns `None` for it. Other errors stay.
    fn pass<T>(&mut self, read: Result<T, ArchiveError>) -> Result<Option<T>, ArchiveError> {
        match read {
            Err(error @ ArchiveError::Object { .. }) => {
                self.0.push(error);
                Ok(None)
            }
            read => read.map(Some),
        }
    }
}

impl Archive {
    /// Reads every kept object, and returns an error for each one that can't be used.
    ///
    /// # Errors
    /// Fails if the store does.
    pub async fn check(&self) -> Result<Vec<ArchiveError>, ArchiveError> {
        let (lives, mut found, mut restored) = (1..=self.last_life().await?, Findings::default(), BTreeMap::new());
        for life in lives.clone() {
            let origin = found.pass(self.life(life).await)?.and_then(|life| life.origin);
            restored.extend(origin.and_then(|origin| Some((origin.life, origin.mark?))));
        }
        for life in lives {
            if self.first_kept(life).await? != NONE_KEPT {
                self.check_life(life, restored.remove(&life), &mut found).await?;
            }
        }
        Ok(found.0)
    }

    /// `restored` is the point of this life from which a later one began.
    async fn check_life(&self, life: u64, restored: Option<Mark>, found: &mut Findings) -> Result<(), ArchiveError> {
        let (mut bases, mut whole, before) = (pin!(self.bases(life).await?), Vec::new(), found.0.len());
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
            self.check_last_base(life, found).await?;
        }
        Ok(())
    }

    /// Reads the segments after a base. Other objects prove that they once reached the marks in `proven`.
    async fn check_chain(
        &self,
        base: &Base,
        proven: [Option<Mark>; 2],
        found: &mut Findings,
    ) -> Result<(), ArchiveError> {
        let (mut chain, before) = (Chain::after(self, base).await?, found.0.len());
        loop {
            match found.pass(chain.next().await)? {
                Some(Link::End) => break,
                Some(_) => {}
                None => while found.pass(chain.skip().await)?.is_none() {},
            }
        }
        if found.0.len() == before && proven.into_iter().flatten().any(|mark| !has_reached(chain.mark, mark)) {
            found.0.push(chain.missing());
        }
        Ok(())
    }

    /// Checks that the segments after the last gap have a base. A life begins with a gap.
    async fn check_last_base(&self, life: u64, found: &mut Findings) -> Result<(), ArchiveError> {
        let number = self.last_segment(life).await?;
        if number <= 1 {
            return Ok(());
        }
        let Some(head) = found.pass(self.segment(life, number).await)? else { return Ok(()) };
        let ((newest, last), since) = (self.newest_base(life).await?, head.message.since);
        if since < number && newest.is_none_or(|base| base.segment <= since) {
            found.0.push(ArchiveError::Refused(format!(
                "{} is missing or isn't finished, so segments {since} to {number} can't be restored",
                numbered(&folder(life, "bases"), last.saturating_add(1))
            )));
        }
        Ok(())
    }
}
