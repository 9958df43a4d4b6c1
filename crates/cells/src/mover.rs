//! The home's leader drives the open move. It stores no progress, so a new leader goes by the phase alone: it copies
//! from the start, thaws, or sweeps.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join;
use tailwater_api::cells::range_move::Phase;
use tailwater_api::cells::{Carry, CopyReport, EventPlace, Freeze, MoveProgress, ReadChanges, Span, Sweep, Switch};
use tailwater_api::cells::{move_request::Task, move_step::Change};
use tailwater_model::{CellTable, KeyRange, OpenMove};
use tailwater_plane::ProposeError;
use tailwater_text::size;
use tokio::time::{Instant, sleep, timeout};

use crate::move_calls::Failure;
use crate::move_lag::Lag;
use crate::{Coordinator, refused};

/// How long the range may stay frozen before it is thawed.
const FROZEN_MAX: Duration = Duration::from_secs(1);
/// The range is frozen once a pass over the changes is this quick. The pause takes a few times as long.
const QUICK_PASS: Duration = Duration::from_millis(50);
/// Over a slow network no pass is that quick, so the range is frozen after this many passes in any case.
const PASSES_MAX: u32 = 10;
/// How often the changes are carried while the keys are still being copied, so that a compaction doesn't drop them.
const CATCH_UP_INTERVAL: Duration = Duration::from_secs(1);
/// How often a member checks whether it has become the leader. A new leader must thaw quickly.
const LEADER_POLL: Duration = Duration::from_millis(20);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The move is cancelled once compactions have made it copy this often.
const COPIES_MAX: u32 = 10;
const NEW_LOCK: &str = "the keys now include a read-write lock, which could get two holders; see the plan of the move";

/// How far this leader has copied the range of one move.
struct Copying {
    id: u64,
    /// The first key that hasn't been copied yet; `None` once all have been.
    rest: Option<Bytes>,
    /// The source's first change that may not have been carried; `None` until the first keys are copied.
    changes: Option<EventPlace>,
    caught_up_at: Instant,
    passes: u32,
    /// How many copies have lost changes to a compaction.
    lost_copies: u32,
    lag: Option<Lag>,
    /// The size of the changes that have been read.
    changed_bytes: u64,
    /// The two cells' latest reports, from which they can compute the next ones quickly.
    source: Option<CopyReport>,
    target: Option<CopyReport>,
}

impl Copying {
    fn new(open: &OpenMove) -> Self {
        Self {
            id: open.id,
            rest: Some(open.range.start().clone()),
            changes: None,
            caught_up_at: Instant::now(),
            passes: 0,
            lost_copies: 0,
            lag: None,
            changed_bytes: 0,
            source: None,
            target: None,
        }
    }

    /// Adds what the clients' writes have contributed to an obstacle.
    fn explain(&self, obstacle: String) -> String {
        match (self.lag_problem(), self.changed_bytes) {
            (Some(rates), _) => format!("{rates}; {obstacle}"),
            (None, 0) => obstacle,
            (None, bytes) => {
                format!("{obstacle}. Clients wrote at least {} to these keys during the copy", size::binary(bytes))
            }
        }
    }

    fn lag_problem(&self) -> Option<String> {
        self.lag.as_ref()?.problem.clone()
    }
}

impl Coordinator {
    /// Runs until dropped.
    pub(crate) async fn drive_moves(&self) {
        let mut tables = self.table_changes();
        let mut copying = None;
        loop {
            let table = tables.borrow_and_update().clone().filter(|_| self.is_home());
            let Some((table, open)) = table.as_ref().and_then(|table| Some((table, table.open_move()?))) else {
                // This can't fail, because `self` holds the sender.
                tables.changed().await.ok();
                continue;
            };
            if !self.leads() || self.state().is_unconfirmed() || open.is_held {
                copying = None;
                sleep(LEADER_POLL).await;
                continue;
            }
            copying.take_if(|copying: &mut Copying| copying.id != open.id);
            let copying = copying.get_or_insert_with(|| Copying::new(open));
            let problem = match self.advance_move(table, open, copying).await {
                Ok(()) => None,
                Err(Failure::Obstacle(reason)) if !open.is_decided() => {
                    let reason = copying.explain(reason);
                    tracing::warn!(keys = open.range.describe(), reason, "cancelling a move between cells");
                    self.step_move(table, Change::Cancel(reason)).await.err()
                }
                // Coordinator refuse the requests that were made before a cancellation.
                Err(_) if !open.is_decided() && self.is_cancelled() => None,
                Err(failure) => Some(failure.into()),
            };
            let lag = copying.lag_problem().filter(|_| !open.is_decided());
            let text = problem.as_ref().map(ToString::to_string).or(lag).unwrap_or_default();
            let before = self.note_progress(open, |progress| std::mem::replace(&mut progress.problem, text.clone()));
            if problem.is_some() {
                if text != before {
                    tracing::warn!(error = text, "a move between cells is delayed; trying again");
                }
                // After a long delay, updating the reports could take longer than a request may.
                copying.source = None;
                copying.target = None;
                copying.lag = None;
                // Repeat the step that failed, so that the problem is shown until it has ended.
                copying.caught_up_at = Instant::now();
                sleep(RETRY_PAUSE).await;
            }
        }
    }

    fn is_cancelled(&self) -> bool {
        self.current_table().is_some_and(|table| table.open_move().is_some_and(|open| open.phase == Phase::Cancelled))
    }

    /// Does a bounded part of the move, so that the caller soon notices a new table.
    async fn advance_move(&self, table: &CellTable, open: &OpenMove, copying: &mut Copying) -> Result<(), Failure> {
        match open.phase {
            Phase::Copying if copying.rest.is_some() => self.copy_keys(table, open, copying).await,
            Phase::Copying => self.copy_changes(table, open, copying).await,
            // A freeze is normally decided by the call that began it.
            Phase::Frozen => Ok(self.thaw(table, open, "the home's leader changed or stalled".into()).await?),
            Phase::Moved | Phase::Cancelled => self.sweep(table, open).await,
        }
    }

    async fn copy_keys(&self, table: &CellTable, open: &OpenMove, copying: &mut Copying) -> Result<(), Failure> {
        if copying.changes.is_none() {
            let report = self.measure(table, open.source, &open.range, None).await?;
            self.note_progress(open, |progress| (progress.keys, progress.done) = (report.keys, 0));
        } else if copying.caught_up_at.elapsed() > CATCH_UP_INTERVAL {
            self.carry_changes(table, open, copying).await?;
            return Ok(());
        }
        let end = Span::from(&open.range).end;
        let rest = Span { start: copying.rest.clone().unwrap_or_default(), end: end.clone() };
        let read = self.ask_task(table, open.source, Some(Task::ReadKeys(rest))).await?;
        let carry = read.carry.unwrap_or_default();
        let copied = carry.kvs.len() as u64;
        let reached = carry.whole.clone().unwrap_or_default().end;
        self.carry(table, open, carry).await?;
        copying.rest = Some(reached).filter(|reached| *reached != end);
        copying.changes = copying.changes.or(read.next);
        self.note_progress(open, |progress| progress.done += copied);
        Ok(())
    }

    /// Carries some changes to the keys that have been copied. Returns whether no change is left.
    async fn carry_changes(&self, table: &CellTable, open: &OpenMove, copying: &mut Copying) -> Result<bool, Failure> {
        let mut copied = Span::from(&open.range);
        copied.end = copying.rest.clone().unwrap_or(copied.end);
        let counts_unread = copying.lag.as_ref().is_some_and(|lag| lag.wants_measurement(Instant::now()));
        let task = Task::ReadChanges(ReadChanges { span: Some(copied.clone()), from: copying.changes, counts_unread });
        let read = self.ask_task(table, open.source, Some(task)).await?;
        let Some(carry) = read.carry else {
            Box::pin(self.skip_compacted(table, open, &(&copied).into(), copying)).await?;
            return Ok(true);
        };
        let backlog = read.backlog.unwrap_or_default();
        copying.changed_bytes += backlog.read_bytes;
        if !carry.kvs.is_empty() || !carry.deleted.is_empty() {
            self.carry(table, open, carry).await?;
        }
        copying.changes = read.next;
        let now = Instant::now();
        if !read.has_more {
            copying.caught_up_at = now;
            copying.lag = None;
        } else if copying.lag.get_or_insert_with(|| Lag::new(now)).on_read(backlog, now) {
            return Err(Failure::Obstacle("slow the writers down, or move a smaller range".into()));
        }
        Ok(!read.has_more)
    }

    /// Goes on after a compaction has passed the last carried change. The copy starts again only if the two cells
    /// differ.
    async fn skip_compacted(
        &self,
        table: &CellTable,
        open: &OpenMove,
        copied: &KeyRange,
        copying: &mut Copying,
    ) -> Result<(), Failure> {
        let (source, target) = self.measure_both(table, open, copied, copying).await?;
        if source.digest == target.digest {
            copying.changes = Some(EventPlace { revision: source.revision + 1, sub: 0 });
            copying.caught_up_at = Instant::now();
            copying.lag = None;
            return Ok(());
        }
        *copying = Copying { lost_copies: copying.lost_copies + 1, ..Copying::new(open) };
        if copying.lost_copies >= COPIES_MAX {
            return Err(Failure::outrun_by_compactions());
        }
        Err(refused("a compaction dropped changes that hadn't been copied yet").into())
    }

    /// Returns the reports of the source and of the target on the keys that have been copied.
    async fn measure_both(
        &self,
        table: &CellTable,
        open: &OpenMove,
        copied: &KeyRange,
        copying: &mut Copying,
    ) -> Result<(CopyReport, CopyReport), Failure> {
        let of_source = self.measure(table, open.source, copied, copying.source.clone());
        let of_target = self.measure(table, open.target, copied, copying.target.clone());
        let (source, target) = try_join(of_source, of_target).await?;
        if copying.rest.is_none() {
            copying.source = Some(source.clone());
            copying.target = Some(target.clone());
        }
        Ok((source, target))
    }

    /// Makes one pass over the changes, and then tries to switch if little is left to do during the freeze.
    async fn copy_changes(&self, table: &CellTable, open: &OpenMove, copying: &mut Copying) -> Result<(), Failure> {
        let began = Instant::now();
        if !self.carry_changes(table, open, copying).await? {
            return Ok(());
        }
        self.measure_both(table, open, &open.range, copying).await?;
        copying.passes += 1;
        if began.elapsed() > QUICK_PASS && copying.passes < PASSES_MAX {
            return Ok(());
        }
        copying.passes = 0;
        Box::pin(self.freeze(table, open, copying)).await
    }

    /// Freezes the range, and then switches or thaws it.
    async fn freeze(&self, table: &CellTable, open: &OpenMove, copying: &mut Copying) -> Result<(), Failure> {
        let began = Instant::now();
        self.step_move(table, Change::Freeze(Freeze {})).await?;
        let is_next = |next: &CellTable| next.message().step == table.message().step + 1 && next.frozen().is_some();
        let Some(frozen) = self.current_table().filter(|next| is_next(next)) else { return Ok(()) };
        let switching = self.switch_range(&frozen, open, copying);
        match timeout(FROZEN_MAX.saturating_sub(began.elapsed()), switching).await {
            Ok(Ok(())) => self.announce(open).await,
            Ok(Err(failure)) => self.thaw(&frozen, open, ProposeError::from(failure).to_string()).await?,
            Err(_) => self.thaw(&frozen, open, "the cells didn't get ready within a second".into()).await?,
        }
        let pause_ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.note_progress(open, |progress| progress.pause_ms = pause_ms);
        tracing::info!(keys = open.range.describe(), pause_ms, "the keys of a move are served again");
        Ok(())
    }

    async fn switch_range(&self, frozen: &CellTable, open: &OpenMove, copying: &mut Copying) -> Result<(), Failure> {
        try_join(self.ask_task(frozen, open.source, None), self.ask_task(frozen, open.target, None)).await?;
        let of_source = self.measure(frozen, open.source, &open.range, copying.source.clone());
        let carry_rest = async {
            while !self.carry_changes(frozen, open, copying).await? {}
            Ok(())
        };
        let (source, ()) = try_join(of_source, carry_rest).await?;
        // A lock may have been taken after the plan was made.
        let has_locks = source.contents.is_some_and(|contents| contents.read_write_locks > 0);
        if has_locks && self.work.breaks_locks.load(Ordering::Relaxed) != open.id {
            return Err(refused(NEW_LOCK).into());
        }
        self.seal(frozen, open.target, &source).await?;
        let target = self.measure(frozen, open.target, &open.range, copying.target.clone()).await?;
        if source.quotas != target.quotas {
            return Err(Failure::Obstacle(
                "the target didn't take the quotas of these keys; upgrade its members".into(),
            ));
        }
        // The home refuses the switch in that case. Only a new copy can find the difference.
        if source.digest != target.digest {
            *copying = Copying::new(open);
        }
        let keys = source.keys;
        self.step_move(
            frozen,
            Change::Switch(Switch { source: Some(for_command(source)), target: Some(for_command(target)) }),
        )
        .await?;
        self.note_progress(open, |progress| *progress = counting(open, keys, 0));
        Ok(())
    }

    async fn thaw(&self, frozen: &CellTable, open: &OpenMove, reason: String) -> Result<(), ProposeError> {
        tracing::warn!(keys = open.range.describe(), reason, "a move between cells failed to switch");
        self.step_move(frozen, Change::Thaw(reason)).await?;
        self.announce(open).await;
        Ok(())
    }

    /// Ends the pause at once, instead of waiting until the range's owner next asks for the home state.
    async fn announce(&self, open: &OpenMove) {
        let Some(table) = self.current_table() else { return };
        let owner = table.open_move().unwrap_or(open).owner();
        // If this fails, the cell still gets the table when it next asks.
        self.ask_task(&table, owner, None).await.ok();
    }

    /// Deletes some keys of the leftover copy, and ends the move if none are left.
    async fn sweep(&self, table: &CellTable, open: &OpenMove) -> Result<(), Failure> {
        // The copy may be the last one, unless the owner is up and knows that it has the range.
        self.ask_task(table, open.owner(), None).await?;
        let left = self.step_move_at(table, open.other(), Change::Sweep(Sweep {})).await?.keys_left;
        if left > 0 {
            self.note_progress(open, |progress| {
                progress.keys = progress.keys.max(left);
                progress.done = progress.keys - left;
            });
            return Ok(());
        }
        let swept = self.measure(table, open.other(), &open.range, None).await?;
        self.step_move(table, Change::End(for_command(swept))).await?;
        tracing::info!(keys = open.range.describe(), owner = table[open.owner()].name, "a move has ended");
        Ok(())
    }

    async fn carry(&self, table: &CellTable, open: &OpenMove, carry: Carry) -> Result<(), Failure> {
        self.step_move_at(table, open.target, Change::Carry(Carry { id: open.id, ..carry })).await.map(drop)
    }

    fn note_progress<T>(&self, open: &OpenMove, change: impl FnOnce(&mut MoveProgress) -> T) -> T {
        let mut progress = self.work.progress.lock();
        if progress.id != open.id {
            *progress = counting(open, 0, 0);
        }
        change(&mut progress)
    }
}

/// Leaves out what format level 10 doesn't have.
fn for_command(report: CopyReport) -> CopyReport {
    CopyReport { contents: None, quotas: Vec::new(), ..report }
}

/// Returns the progress at the start of a copy or a sweep of `keys` keys.
fn counting(open: &OpenMove, keys: u64, pause_ms: u64) -> MoveProgress {
    MoveProgress { id: open.id, keys, pause_ms, ..MoveProgress::default() }
}
