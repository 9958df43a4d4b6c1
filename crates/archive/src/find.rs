//! Determines which objects exist, without reading them. A listing may omit names, so it never proves that an object is
//! lost.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::pin::pin;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tailwater_api::archive::Base;

use crate::archive::{INCARNATIONS, PROBE, READS_MAX, damaged, folder, numbered, part_name, parts_folder};
use crate::policy::POLICY;
use crate::{Archive, ArchiveError, Damage, StoreError};

/// A folder whose number is this far above the last known incarnation is assumed not to belong to the archive.
const INCARNATIONS_LOST_MAX: u64 = 1000;
/// Number of segments per listing. Together with one extra name, they fill exactly one S3 listing page.
const LISTED_MAX: usize = 999;

impl Archive {
    /// Whether no cluster has written to the archive.
    ///
    /// # Errors
    /// Fails on an object store error.
    pub async fn is_empty(&self) -> Result<bool, StoreError> {
        Ok(self.last_incarnation().await? == 0)
    }

    /// Returns the top-level files and folders at a location that holds no archive. If there are any, the prefix may be
    /// wrong, or this may be an incomplete copy of an archive.
    ///
    /// # Errors
    /// Fails on an object store error.
    pub async fn other_names(&self) -> Result<Vec<String>, StoreError> {
        let is_usual = |name: &str| name.starts_with('.') || ["", PROBE, POLICY, "lost+found", "cells"].contains(&name);
        Ok(self.persist(|| self.objects.list_top()).await?.into_iter().filter(|name| !is_usual(name)).collect())
    }

    /// Returns the number of the last incarnation. An incarnation counts if any of its data remains, even if its record
    /// and all earlier incarnations are gone.
    pub(crate) async fn last_incarnation(&self) -> Result<u64, StoreError> {
        let mut last = self.last(INCARNATIONS, 0).await?;
        let top = self.persist(|| self.objects.list_top()).await?;
        let listed: BTreeSet<u64> = top.iter().filter_map(|name| name.strip_prefix("life-")?.parse().ok()).collect();
        for incarnation in listed {
            if incarnation > last && incarnation - last <= INCARNATIONS_LOST_MAX && self.has_data(incarnation).await? {
                last = incarnation;
            }
        }
        while last < u64::MAX && self.probe(&folder(last + 1, "bases"), 0).await? > 0 {
            last += 1;
        }
        Ok(last)
    }

    /// Returns all incarnation numbers, or just `incarnation` if it is given.
    pub(crate) async fn incarnations(&self, incarnation: Option<u64>) -> Result<RangeInclusive<u64>, ArchiveError> {
        match (incarnation, self.last_incarnation().await?) {
            (Some(incarnation), last) if incarnation > last && !self.has_data(incarnation).await? => {
                Err(ArchiveError::Refused(format!(
                    "the archive has no incarnation {incarnation}; the latest is incarnation {last}"
                )))
            }
            (Some(incarnation), _) => Ok(incarnation..=incarnation),
            (None, last) => Ok(1..=last),
        }
    }

    async fn has_data(&self, incarnation: u64) -> Result<bool, StoreError> {
        for kind in ["bases", "parts", "segments"] {
            if !self.names_in(&folder(incarnation, kind)).await?.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Lists a folder, filtering out any names from other folders that a faulty object store returns.
    pub(crate) async fn names_in(&self, folder: &str) -> Result<Vec<String>, StoreError> {
        let mut names = self.persist(|| self.objects.list(folder, folder)).await?;
        names.retain(|name| name.strip_prefix(folder).is_some_and(|rest| rest.starts_with('/')));
        Ok(names)
    }

    pub(crate) async fn exists(&self, name: &str) -> Result<bool, StoreError> {
        self.persist(|| self.objects.exists(name)).await
    }

    /// Returns the last of the consecutive numbers that follow `known`, using an exponential search.
    pub(crate) async fn probe(&self, folder: &str, known: u64) -> Result<u64, StoreError> {
        let mut found = known;
        let mut step = 1_u64;
        while self.exists(&numbered(folder, found.saturating_add(step))).await? {
            if step >= 1 << 40 {
                return Err(StoreError(
                    "the object store reports that every object exists; check --archive-endpoint and any proxy".into(),
                ));
            }
            found = found.saturating_add(step);
            step *= 2;
        }
        while step > 1 {
            step /= 2;
            if self.exists(&numbered(folder, found.saturating_add(step))).await? {
                found = found.saturating_add(step);
            }
        }
        Ok(found)
    }

    /// Returns the highest number in a folder, falling back to `known`. Uses a listing and an extra probe to find
    /// objects beyond any missing ones.
    pub(crate) async fn last(&self, folder: &str, known: u64) -> Result<u64, StoreError> {
        let mut last = self.probe(folder, known).await?;
        if self.exists(&numbered(folder, last.saturating_add(2))).await? {
            last = self.probe(folder, last.saturating_add(2)).await?;
        }
        match self.last_listed(folder, last).await? {
            listed if listed > last => self.probe(folder, listed).await,
            _ => Ok(last),
        }
    }

    /// Returns the highest number in a folder's listing, falling back to `known`.
    pub(crate) async fn last_listed(&self, folder: &str, known: u64) -> Result<u64, StoreError> {
        let after = numbered(folder, known);
        let names = self.persist(|| self.objects.list(folder, &after)).await?;
        let number = |name: &String| name.rsplit('/').next()?.parse().ok().filter(|it| numbered(folder, *it) == *name);
        Ok(names.iter().filter_map(number).fold(known, u64::max))
    }

    /// Checks that all parts of a base exist. The error names the first missing one.
    pub(crate) async fn find_parts(&self, base: &Base) -> Result<(), ArchiveError> {
        let listed = BTreeSet::from_iter(self.names_in(&parts_folder(base)).await?);
        for name in (0..base.parts.len()).map(|index| part_name(base, index)) {
            if !listed.contains(&name) && !self.exists(&name).await? {
                return Err(damaged(&name, Damage::Missing));
            }
        }
        Ok(())
    }

    /// Returns the first of these segments that doesn't exist. Numbers begin at 1.
    pub(crate) async fn first_missing(
        &self,
        incarnation: u64,
        numbers: RangeInclusive<u64>,
    ) -> Result<Option<u64>, StoreError> {
        let folder = &folder(incarnation, "segments");
        let start = *numbers.start();
        let end = *numbers.end();
        let search = |first: u64| async move {
            self.set_progress("listing segments", first - start, end - start + 1);
            let last = end.min(first.saturating_add(LISTED_MAX as u64 - 1));
            let after = numbered(folder, first - 1);
            let until = numbered(folder, last);
            let listed = BTreeSet::from_iter(self.persist(|| self.objects.list_until(folder, &after, &until)).await?);
            for (number, name) in (first..=last).map(|number| (number, numbered(folder, number))) {
                if !listed.contains(&name) && !self.exists(&name).await? {
                    return Ok(Some(number));
                }
            }
            Ok::<_, StoreError>(None)
        };
        let pages = stream::iter(numbers.step_by(LISTED_MAX)).map(search).buffered(READS_MAX);
        pin!(pages.try_filter_map(|missing| std::future::ready(Ok(missing)))).try_next().await
    }
}
