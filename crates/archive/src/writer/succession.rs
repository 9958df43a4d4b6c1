//! Decides whether a cell may begin the next incarnation when the last one isn't its own.

use tailwater_api::archive::{
    ArchivePoint, Incarnation, JournalRequest, JournalResponse, Origin, Segment, journal_response::Sequel,
};
use tailwater_model::{AlarmKind, Fact, Revision};
use tokio::time::{sleep, timeout};

use super::collect::cursor;
use super::health::Task;
use super::incarnation::history_of;
use super::{Feed, Writer};
use crate::archive::{REVISIONS, folder, if_whole, numbered};
use crate::requests::successor_name;
use crate::restore::{incarnation_digest, peer_hash};
use crate::{Archive, ArchiveError};

/// Returns hashes of the members' peer URLs.
pub(super) fn peers(facts: &[Fact]) -> Vec<u64> {
    let members = facts.iter().flat_map(|fact| if let Fact::Members(members) = fact { &members[..] } else { &[] });
    members.flat_map(|member| &member.peer_urls).map(|url| peer_hash(url)).collect()
}

impl Archive {
    /// Returns the archive's highest revision and the cell's, if the cell was restored to a lower one and would reuse
    /// revisions that clients have seen. A cell in a multi-cell cluster isn't checked, because the other cells raise
    /// its revision.
    ///
    /// # Errors
    /// Fails if the object store or the leader is not responding.
    pub async fn revision_above(&self, feed: &dyn Feed) -> Result<Option<(Revision, Revision)>, ArchiveError> {
        let ask = async |request: JournalRequest| match feed.journal(request).await {
            Ok(answer) if answer.end.is_some() => Ok(answer),
            Ok(JournalResponse { refusal, .. }) | Err(refusal) => Err(ArchiveError::Refused(refusal)),
        };
        // The archive is read first, because the cell may be writing to it.
        let highest = self.highest_revision().await?;
        let cell = ask(JournalRequest::default()).await?;
        let own = Revision(cell.end.unwrap_or_default().revision);
        if own >= highest || cell.restored.is_empty() || cell.table.is_some() {
            return Ok(None);
        }
        let last = self.last_incarnation().await?;
        for number in 1..=last {
            let incarnation = if_whole(self.incarnation(number).await)?;
            if incarnation.is_some_and(|incarnation| {
                incarnation.history_id == history_of(&cell) || incarnation_digest(&incarnation) == cell.restored
            }) {
                return Ok(None);
            }
        }
        Ok((!self.shares_log_history(last, &cell, ask).await?).then_some((highest, own)))
    }

    /// Whether the cell's data comes from the archive's cluster, as it does after a rollback or `--force-new-cluster`.
    /// A cluster that was founded from scratch with the same flags has the same ID but different raft terms.
    async fn shares_log_history(
        &self,
        last: u64,
        cell: &JournalResponse,
        ask: impl AsyncFn(JournalRequest) -> Result<JournalResponse, ArchiveError>,
    ) -> Result<bool, ArchiveError> {
        let history_id = history_of(cell);
        for incarnation in (1..=last).rev() {
            if let Some(point) = self.newest_base(incarnation).await?.0.and_then(|base| base.from) {
                let request =
                    JournalRequest { after: Some(ArchivePoint { history_id, ..point }), ..JournalRequest::default() };
                return Ok(point.history_id == history_id || ask(request).await?.sequel() != Sequel::OtherHistory);
            }
        }
        // An archive without a base has nothing to lose.
        Ok(true)
    }
}

impl Writer {
    /// Handles a cell that has no incarnation in the archive.
    pub(super) async fn ask_for_incarnation(&self, last: u64, cell: &JournalResponse) -> Result<u64, ArchiveError> {
        self.health.uncover();
        if last == 0 {
            if let Some(reason) = self.feed.refusal_to_begin() {
                return self.refuse(reason).await;
            }
            if !self.config.is_member {
                self.let_members_begin().await?;
            }
            if !cell.reports.is_empty() {
                tracing::warn!(
                    "starting a second archive of this cluster; check that all nodes have the same --archive"
                );
            }
            return self.begin_incarnation(self.new_incarnation(1, cell)).await;
        }
        let revision = cell.end.unwrap_or_default().revision.unsigned_abs();
        if !cell.restored.is_empty() && self.marked_restore.get() != Some(history_of(cell)) {
            // The cell is already serving clients, so the next restore must begin above its revision. It must
            // also not take the archive's end for the latest state, because the cell may have undone it.
            self.archive.create_marker(&numbered(REVISIONS, revision)).await?;
            self.archive.mark_restore(last).await?;
            self.marked_restore.set(Some(history_of(cell)));
        }
        if let Some(own) = cell.table.as_ref().filter(|own| own.version > 0)
            && let Some(earlier) = self.archive.head(last).await?.and_then(|head| head.table)
            && (earlier.id, &earlier.part) == (own.id, &own.part)
            && (earlier.epoch, earlier.version) < (own.epoch, own.version)
        {
            // The operator has replaced the cell that wrote the last incarnation with this cluster.
            return self.begin_incarnation(self.new_incarnation(last + 1, cell)).await;
        }
        let owner = if_whole(self.archive.incarnation(last).await)?.map(|incarnation| incarnation.cluster_id);
        // Wait for a hand-over if the last incarnation is in cold storage. It may be another cluster's last copy, and
        // retention would delete it once a new incarnation begins.
        if (owner != Some(cell.cluster_id) || cell.restored.is_empty())
            && let Some(cold) = self.archive.cold_end(last).await?
        {
            let reason = format!("{cold}. Until then, the archive may belong to another cluster");
            return self.await_hand_over(self.new_incarnation(last + 1, cell), reason).await;
        }
        if owner == Some(cell.cluster_id) || self.has_same_members(last, owner.is_some(), cell).await? {
            let next = self.new_incarnation(last + 1, cell);
            if !cell.restored.is_empty()
                || self.archive.shares_log_history(last, cell, async |it| self.ask(it).await).await?
            {
                return self.take_over(next).await;
            }
            let reason = "the archive has the data of an earlier cluster, which empty members can restore with \
                          --restore-from-archive. This cluster began without that data";
            return self.await_hand_over(next, reason.into()).await;
        }
        let owner = owner.map_or_else(|| "another cluster".to_owned(), |id| format!("cluster {id:x}"));
        self.await_hand_over(self.new_incarnation(last + 1, cell), format!("the archive belongs to {owner}")).await
    }

    /// Fails if a member should begin the archive. A fanout with another key would lock the members out.
    async fn let_members_begin(&self) -> Result<(), ArchiveError> {
        let members = self.feed.members().await;
        if let Some(name) = members.member_with_key() {
            return Err(ArchiveError::Refused(format!("waiting for member {name} to begin the archive with its key")));
        }
        // Only a member has a record of the directory's mount.
        if let Some((name, _)) = members.known.first().filter(|_| self.feed.is_directory()) {
            return Err(ArchiveError::Refused(format!(
                "the directory is empty, so its disk may not be mounted; waiting for member {name} to begin the archive"
            )));
        }
        // A member whose flags are unknown may have a key too, so it gets a head start.
        if members.is_incomplete
            && timeout(self.archive.intervals.heartbeat, self.await_next_incarnation(0)).await.is_ok()
        {
            return Err(ArchiveError::Refused("another archive writer has just begun the archive".into()));
        }
        Ok(())
    }

    /// Whether the cell shares members with an incarnation's cluster. A cluster's ID is derived from its founding
    /// members, so a restore changes the ID if members have been added or removed.
    async fn has_same_members(
        &self,
        incarnation: u64,
        has_other_id: bool,
        cell: &JournalResponse,
    ) -> Result<bool, ArchiveError> {
        if has_other_id && cell.restored.is_empty() {
            return Ok(false);
        }
        let earlier = self.archive.head(incarnation).await?.unwrap_or_default().peers;
        let own = peers(&self.await_source(cursor(cell.end.unwrap_or_default())).await?);
        // Also return true if there is no record left of which cluster wrote the incarnation.
        Ok(earlier.is_empty() && !has_other_id || own.iter().any(|peer| earlier.contains(peer)))
    }

    /// Handles a cell whose incarnation is no longer the last one. If another cluster has replaced the cell, the two
    /// must not both accept writes.
    pub(super) async fn step_back(
        &self,
        last: u64,
        is_replaced: bool,
        cell: &JournalResponse,
    ) -> Result<u64, ArchiveError> {
        self.health.uncover();
        // Recording the origin makes the other cluster raise CORRUPT if it comes back.
        let (incarnation, revision) = (self.head.borrow().message.incarnation, cell.end.unwrap_or_default().revision);
        let next = Incarnation {
            origin: Some(Origin { incarnation, revision, ..Origin::default() }),
            ..self.new_incarnation(last + 1, cell)
        };
        if !is_replaced {
            return self
                .await_hand_over(next, format!("another cluster has begun incarnation {last} of the archive"))
                .await;
        }
        if self.fence(last, cell).await? {
            return self
                .refuse(format!(
                    "another cluster has begun incarnation {last} of the archive, so this one has raised CORRUPT. \
                     Stop one of the two. If you keep this one, run `tailwater alarm disarm` afterwards"
                ))
                .await;
        }
        self.take_over(next).await
    }

    /// Raises CORRUPT, once for each incarnation that replaces the cell's own. Returns `false` once the alarm is
    /// disarmed.
    async fn fence(&self, incarnation: u64, cell: &JournalResponse) -> Result<bool, ArchiveError> {
        let name = format!("{}/{:x}", folder(incarnation, "fenced"), history_of(cell));
        let stored = if_whole(self.archive.read::<ArchivePoint>(&name).await)?.map(|point| point.message);
        let after = self.fenced.get().filter(|(because, _)| *because == incarnation).map(|(_, point)| point).or(stored);
        let answer = self.ask(JournalRequest { after, ..JournalRequest::default() }).await?;
        // If the disks were rolled back to before the alarm, it is missing even though nobody disarmed it.
        let Some(raised) = after.filter(|_| answer.sequel() != Sequel::OtherHistory) else {
            self.feed.stop_writes().await.map_err(ArchiveError::Refused)?;
            tracing::error!(
                incarnation,
                "a different cluster has taken over this cluster's archive; raising the CORRUPT alarm to stop writes"
            );
            let raised = self.ask(JournalRequest::default()).await?.end.unwrap_or_default();
            self.fenced.set(Some((incarnation, raised)));
            return Ok(self.archive.put(&name, &raised).await.map(|()| true)?);
        };
        if stored.is_none() {
            self.archive.put(&name, &raised).await?;
        }
        let facts = self.await_source(cursor(answer.end.unwrap_or_default())).await?;
        Ok(facts
            .iter()
            .any(|fact| matches!(fact, Fact::Alarms(all) if all.iter().any(|it| it.kind == AlarmKind::Corrupt))))
    }

    /// Begins `next` only if the operator has requested it.
    async fn await_hand_over(&self, next: Incarnation, reason: String) -> Result<u64, ArchiveError> {
        if self.archive.exists(&successor_name(next.number - 1, next.history_id)).await? {
            return self.take_over(next).await;
        }
        self.refuse(format!(
            "{reason}; give this cluster another --archive. If this cluster replaces the other one, run `tailwater \
             archive hand-over {:x}`",
            next.history_id
        ))
        .await
    }

    /// Begins `next` if the incarnation before it has stopped growing.
    async fn take_over(&self, next: Incarnation) -> Result<u64, ArchiveError> {
        let last = next.number - 1;
        let quiet = self.archive.intervals.quiet;
        let reason = format!(
            "incarnation {last} of the archive has a different history; this cluster takes over once that \
             incarnation hasn't grown for {} s. If both clusters are running, stop one or give it another --archive",
            quiet.as_secs()
        );
        tracing::warn!(
            seconds = quiet.as_secs(),
            "the archive's latest history differs from this cluster's; waiting to see if another cluster is still \
             writing to it"
        );
        self.health.fail(Task::Incarnation, reason.clone());
        let end = (last, self.archive.last_segment(last).await?);
        // Another node of this cell may begin the incarnation first.
        if timeout(quiet, self.await_next_incarnation(last)).await.is_ok() || self.archive.end().await? != end {
            return Err(ArchiveError::Refused(reason));
        }
        self.begin_incarnation(next).await
    }

    async fn begin_incarnation(&self, incarnation: Incarnation) -> Result<u64, ArchiveError> {
        self.check_store().await?;
        if !self.archive.begin_incarnation(&incarnation).await? {
            return Err(ArchiveError::Refused("another archive writer has just started a new incarnation".into()));
        }
        let number = incarnation.number;
        self.incarnation.replace(incarnation);
        self.load_head(0, &Segment { incarnation: number, ..Segment::default() }).await.map(|()| number)
    }

    /// Waits before failing, because retrying is pointless until an operator fixes the cause.
    async fn refuse(&self, reason: String) -> Result<u64, ArchiveError> {
        self.health.fail(Task::Incarnation, reason.clone());
        sleep(self.archive.intervals.incarnation_check).await;
        Err(ArchiveError::Refused(reason))
    }
}
