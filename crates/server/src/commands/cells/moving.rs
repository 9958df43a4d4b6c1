//! `tailwater cells move`. The home's leader carries out each move, so the command only begins it and waits.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use tailwater_api::cells::range_move::Phase;
use tailwater_api::cells::repair_request::Action;
use tailwater_api::cells::{Cell, RangeMove, RepairRequest, RepairResponse, Span, Table};
use tailwater_ctl::Connection;
use tailwater_ctl::complain;
use tailwater_model::{CellTable, KeyRange, readable};
use tailwater_report::cluster_status::table::render_cells;
use tailwater_report::status::MoveStatus;
use tailwater_text::without_controls;
use tokio::time::{Instant, sleep};

use super::flags::MoveFlags;
use super::repair::REPAIR;
use super::{NO_TABLE, POLL_INTERVAL, ask, checks, statuses};
use crate::commands::connection::{self, Purpose};
use crate::commands::endpoints::{AskError, Endpoints};
use crate::commands::print::say;
use crate::commands::status::fanouts_without;

const UPGRADE: &str = "all nodes must run a release that can move keys";
const UNCHANGED: &str = "Nothing was changed.\n";
const GOES_ON: &str = "the move may still be under way; see `tailwater cells show`, or run the command again to wait";
/// The shortest time between two lines of progress.
const LINE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a refused move is tried again, and how often.
const ELECTED_WITHIN: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How long the command waits for a move that needs an operator. A cell that only has an election is back by then.
const STUCK_AFTER: Duration = Duration::from_secs(10);
/// How long an endpoint may take to learn of a step that the home has made.
const LEARNED_WITHIN: Duration = Duration::from_secs(60);

/// One run of the command.
struct Run<'a> {
    flags: &'a MoveFlags,
    connection: Connection,
    cluster: Endpoints,
}

/// A move that can't go on without an operator, with the cause and the remedy.
#[derive(Debug)]
struct Stuck(String);

impl std::fmt::Display for Stuck {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

/// Prints a line when the progress changes, but at most one per [`LINE_INTERVAL`].
#[derive(Default)]
struct Progress {
    line: String,
    printed_at: Option<Instant>,
}

/// Returns the text to print at the end.
pub(super) async fn run(flags: &MoveFlags) -> anyhow::Result<String> {
    flags.spans.warn();
    let spans = flags.spans.spans();
    ensure!(flags.to.is_none() || !spans.is_empty(), "specify the keys to move with --prefix or --range");
    ensure!(flags.to.is_some() || spans.is_empty(), "specify the cell that gets the keys with --to");
    let connection = connection::open(&flags.cluster, Purpose::Change).await?;
    let mut run = Run { flags, cluster: Endpoints::new(&connection, UPGRADE), connection };
    let table = run.table().await?;
    // Report a mistyped name before waiting for an earlier move.
    if let Some(to) = &flags.to {
        table.named(to).map_err(anyhow::Error::msg)?;
    }
    let must_end_first = |open: &&RangeMove| open.is_held || open.phase() == Phase::Cancelled && !flags.cancel;
    let unfinished = table.message().moving.as_ref().filter(must_end_first);
    if let Some(open) = unfinished {
        run.clean_up(table.message(), open).await?;
        if flags.dry_run {
            return Ok(UNCHANGED.into());
        }
    }
    match &flags.to {
        Some(to) => run.move_keys(Cell { name: to.clone(), spans, ..Cell::default() }).await,
        None if unfinished.is_some() => run.cells().await,
        None if flags.cancel => run.cancel().await,
        None => Ok("Nothing to do: no move is waiting for --accept-loss.\n".into()),
    }
}

impl Run<'_> {
    /// Moves the spans of `target` to the cell with its name, one part after another.
    async fn move_keys(&mut self, target: Cell) -> anyhow::Result<String> {
        let mut request = request(Action::Move, vec![target.clone()]);
        request.accepted.clone_from(&self.flags.accept);
        let planned = self.print_plan(&request).await?;
        if planned.plan.is_empty() {
            self.await_routes(&target).await?;
            return Ok(format!("Nothing to do: the cell {} already has these keys.\n", target.name));
        }
        // The keys of a move that is under way may be frozen, and were checked when it began.
        if planned.move_id == 0 {
            self.warn(&target).await?;
        }
        if self.flags.dry_run {
            return Ok(UNCHANGED.into());
        }
        ensure!(
            planned.risks.is_empty(),
            "nothing was changed, because of the risks above; remove their causes, or add --accept={}",
            planned.risks.join(",")
        );
        say("Moving. Ctrl-C doesn't stop the move; `tailwater cells move --cancel` does.")?;
        request.dry_run = false;
        loop {
            let begun = self.begin(&request).await.context("not all keys were moved; run the command again")?;
            if begun.plan.is_empty() {
                break;
            }
            match self.follow(begun.move_id, 0).await? {
                Some(ended) if ended.phase() == Phase::Cancelled => {
                    say(&format!(
                        "The next compaction frees the space that the copy took in the cell {}.",
                        target.name
                    ))?;
                    bail!("the move was cancelled, and its keys stay where they were: {}", ended.reason);
                }
                Some(_) => {}
                // Going on could begin a move again that an operator has just cancelled.
                None => ensure!(
                    is_routed(&self.table().await?, &target)?,
                    "another move has run in the meantime, so this one may have been cancelled; see `tailwater cells \
                     show`, or run the command again"
                ),
            }
        }
        self.await_routes(&target).await?;
        Ok(format!("The cell {} has the keys now.\n{}", target.name, self.cells().await?))
    }

    /// Begins the next move. The checks have passed before, so a refusal may only mean that a cell has an election.
    async fn begin(&mut self, request: &RepairRequest) -> anyhow::Result<RepairResponse> {
        let began = Instant::now();
        loop {
            match self.cluster.ask(REPAIR, request).await {
                Err(error) if AskError::refusal(&error).is_some() && began.elapsed() < ELECTED_WITHIN => {
                    sleep(RETRY_PAUSE).await;
                }
                answer => return answer,
            }
        }
    }

    async fn cancel(&mut self) -> anyhow::Result<String> {
        let mut request = request(Action::CancelMove, Vec::new());
        if self.print_plan(&request).await?.plan.is_empty() {
            return Ok("Nothing to do: no move is under way.\n".into());
        }
        if self.flags.dry_run {
            return Ok(UNCHANGED.into());
        }
        request.dry_run = false;
        let cancelled: RepairResponse = self.cluster.ask(REPAIR, &request).await?;
        ensure!(cancelled.move_id != 0, "the move has ended in the meantime; see `tailwater cells show`");
        match self.follow(cancelled.move_id, 0).await {
            // The cancellation is final, and the table below shows what is left to do.
            Err(error) if error.is::<Stuck>() => {}
            ended => drop(ended?),
        }
        Ok(format!("The move is cancelled.\n{}", self.cells().await?))
    }

    /// Waits for the end of an earlier move that is cancelled or held. A held one needs `--accept-loss`.
    async fn clean_up(&mut self, table: &Table, open: &RangeMove) -> anyhow::Result<()> {
        if open.is_held {
            // Neither request can begin a new move, in case this one has ended in the meantime.
            let name = table.cells[open.target as usize].name.clone();
            let target = Cell { name, spans: open.span.iter().cloned().collect(), ..Cell::default() };
            let action = if open.phase() == Phase::Moved { Action::Move } else { Action::CancelMove };
            let request = request(action, vec![target]);
            self.print_plan(&request).await?;
            if self.flags.dry_run {
                return Ok(());
            }
            ensure!(
                self.flags.accept_loss,
                "nothing was changed, because an earlier move must end first, and that may lose data; when you no \
                 longer need the copy, run `tailwater cells move --accept-loss` without other arguments"
            );
            let release = RepairRequest { dry_run: false, accept_loss: true, ..request };
            self.cluster.ask::<RepairResponse>(REPAIR, &release).await?;
        } else {
            say("Wait until the copy of an earlier, cancelled move is deleted.")?;
            if self.flags.dry_run {
                return Ok(());
            }
        }
        self.follow(open.id, table.step).await.map(drop)
    }

    /// Prints a move's progress until it has ended, and returns it. Returns `None` if a later move has replaced its
    /// outcome before that was seen. Fails if the move is stuck, or is held in a step after `released`.
    async fn follow(&mut self, id: u64, released: u64) -> anyhow::Result<Option<RangeMove>> {
        let mut progress = Progress::default();
        let mut seen_at = Instant::now();
        let mut healthy_at = Instant::now();
        let mut decided = None;
        loop {
            let shown = ask(&mut self.cluster, None).await.context(GOES_ON)?;
            let table = shown.table.context(NO_TABLE)?;
            let told: Vec<_> = shown.cells.into_iter().map(Some).collect();
            match table.moving.as_ref().filter(|open| open.id == id).zip(MoveStatus::of(&table, &told)) {
                Some((open, status)) if open.is_held && table.step > released => bail!(status.problem),
                Some((open, status)) => {
                    seen_at = Instant::now();
                    decided = matches!(open.phase(), Phase::Moved | Phase::Cancelled).then(|| open.clone());
                    if status.problem.is_empty() {
                        healthy_at = seen_at;
                        progress.print(status.summary())?;
                    } else if healthy_at.elapsed() > STUCK_AFTER {
                        bail!(Stuck(format!("the move is stuck: {}", status.problem)));
                    } else if !open.is_held {
                        progress.print(format!("{}; {}", status.summary(), status.problem))?;
                    }
                }
                None if table.step > id => {
                    let ended = table.last_move.filter(|ended| ended.id == id).or(decided);
                    let home = told.into_iter().next().flatten();
                    let last = home.and_then(|home| home.links?.progress).filter(|it| it.id == id && it.pause_ms > 0);
                    let has_moved = released == 0 && ended.as_ref().is_some_and(|it| it.phase() == Phase::Moved);
                    if let Some(last) = last.filter(|_| has_moved) {
                        say(&format!("Keys moved: {}. The switch took {} ms.", last.keys, last.pause_ms))?;
                    }
                    return Ok(ended);
                }
                None => ensure!(seen_at.elapsed() < LEARNED_WITHIN, "the endpoint doesn't know the move; {GOES_ON}"),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the endpoint routes all spans of `target` to that cell.
    async fn await_routes(&mut self, target: &Cell) -> anyhow::Result<()> {
        let began = Instant::now();
        while !is_routed(&self.table().await?, target)? {
            ensure!(
                began.elapsed() < LEARNED_WITHIN,
                "the endpoint doesn't route the keys to the cell {}; see `tailwater cells show`",
                target.name
            );
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Warns about what is allowed, but probably not intended.
    async fn warn(&mut self, target: &Cell) -> anyhow::Result<()> {
        for span in &target.spans {
            if checks::first_key(&mut self.cluster, span).await?.is_none() {
                let start = readable(&span.start);
                complain(&format!("warning: the range that begins at \"{start}\" has no keys; check its spelling"));
            }
        }
        let cells = statuses(&ask(&mut self.cluster, None).await?);
        let Some(cell) = cells.iter().find(|cell| cell.name == target.name) else { return Ok(()) };
        let ranges: Vec<_> = target.spans.iter().map(KeyRange::from).collect();
        if let Some(warning) = fanouts_without(&self.connection, cell, &ranges).await {
            complain(&format!("warning: {warning}"));
        }
        Ok(())
    }

    async fn print_plan(&mut self, request: &RepairRequest) -> anyhow::Result<RepairResponse> {
        let planned: RepairResponse = self.cluster.ask(REPAIR, request).await?;
        for line in &planned.plan {
            say(&without_controls(line, &[]))?;
        }
        Ok(planned)
    }

    async fn table(&mut self) -> anyhow::Result<CellTable> {
        CellTable::new(ask(&mut self.cluster, None).await?.table.context(NO_TABLE)?).map_err(anyhow::Error::msg)
    }

    async fn cells(&mut self) -> anyhow::Result<String> {
        Ok(render_cells(&statuses(&ask(&mut self.cluster, None).await?)))
    }
}

impl Progress {
    fn print(&mut self, line: String) -> anyhow::Result<()> {
        if line != self.line && self.printed_at.is_none_or(|at| at.elapsed() >= LINE_INTERVAL) {
            say(&format!("{}.", without_controls(&line, &[])))?;
            self.line = line;
            self.printed_at = Some(Instant::now());
        }
        Ok(())
    }
}

/// Whether `table` gives all spans of `target` to the cell with its name.
fn is_routed(table: &CellTable, target: &Cell) -> anyhow::Result<bool> {
    let slot = table.named(&target.name).map_err(anyhow::Error::msg)?;
    let is_owned = |span: &Span| {
        let (key, range_end) = KeyRange::from(span).to_etcd();
        table.owners(&key, &range_end).sole() == Some(slot)
    };
    Ok(target.spans.iter().all(is_owned))
}

/// Returns a request that only asks for the plan.
fn request(action: Action, cells: Vec<Cell>) -> RepairRequest {
    RepairRequest { action: action.into(), cells, dry_run: true, ..RepairRequest::default() }
}
