//! `tailwater bench replay`: replays a recording, writing and watching as API servers would.
//!
//! Each run uses its own prefix, which must be empty at the start and is emptied at the end. The run first puts the
//! keys that existed when the recording began. Then it opens the watches, and measures the changes.

pub(crate) mod plan;
mod watchers;
pub(crate) mod writer;

use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use clap::Args;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::SetOnce;

use self::plan::{Plan, Turn, Turns};
use self::watchers::{Tally, Watchers};
use self::writer::Writer;
use super::Common;
use super::interrupt::with_clean_up;
use crate::drive::Measured;
use crate::history;
use crate::load::{answered, check_unused, micros, micros_between};
use crate::report::Report;

/// Default number of transactions in flight, used unless `--clients` is given.
const IN_FLIGHT: usize = 60;
/// Maximum number of violations to describe in a report.
const TOLD_MAX: usize = 5;

/// Replay a recording.
#[derive(Args, Clone, Debug)]
pub(super) struct Replay {
    /// A file from `tailwater bench record`.
    file: PathBuf,
    /// Number of copies that are played side by side, with different keys.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    copies: u16,
    /// Number of clients that watch every resource with prev_kv, each on a connection of its own.
    #[arg(long, default_value_t = 3)]
    api_servers: usize,
    /// Keep the recorded times between changes, instead of playing at full speed.
    #[arg(long)]
    recorded_pace: bool,
    /// Prefix of all keys. Each run adds a random name to it.
    #[arg(long, default_value = "/bench/replay/")]
    prefix: String,
}

/// Which steps a phase sends, and when.
#[derive(Clone, Copy, Default)]
struct Phase {
    /// The index of the first step after this phase.
    end: usize,
    is_paced: bool,
    rate: u64,
    total: Option<u64>,
    time: Option<Duration>,
}

/// A replay in progress.
struct Player<'a> {
    common: &'a Common,
    plan: &'a Plan,
    writer: &'a Writer<'a>,
    turns: Turns<'a>,
    /// Set after Ctrl-C.
    stop: &'a SetOnce<()>,
    /// The highest revision in any response.
    revision: i64,
}

impl Replay {
    pub(super) async fn run(self, common: &Common) -> anyhow::Result<Report> {
        ensure!(!self.recorded_pace || common.rate == 0, "--recorded-pace and --rate can't be used together");
        let plan = Plan::new(history::read(&self.file)?);
        ensure!(
            plan.steps.len() > plan.existing,
            "{} contains no changes to replay; make a longer recording",
            self.file.display()
        );
        let root = format!("{}{:08x}/", self.prefix, rand::random::<u32>());
        let channels = common.channels().await?;
        let revision = check_unused(&channels[0], &root).await?;
        let writer = Writer::new(&plan, channels, root.clone(), self.copies.into());
        let turns = Turns::new(&plan, self.copies.into());
        let stop = SetOnce::new();
        let play = Box::pin(self.play(Player { common, plan: &plan, writer: &writer, turns, stop: &stop, revision }));
        let on_interrupt = || {
            eprintln!("Deleting the keys under {root}");
            _ = stop.set(());
        };
        // Log in again, because the token may have expired.
        let clean_up = async { writer.clean_up(&answered(common.channels_of(1)).await?[0]).await };
        let advice = format!("some keys may remain; delete them with `etcdctl del --prefix {root}`");
        with_clean_up(common, play, on_interrupt, clean_up, advice).await
    }

    async fn play(&self, mut player: Player<'_>) -> anyhow::Result<Report> {
        let Player { common, plan, writer, .. } = player;
        let (loaded, _) = player.send(Phase { end: plan.existing, ..Phase::default() }).await;
        if let Some(error) = loaded.first_error {
            return Err(anyhow!(error)).context("can't write the keys that existed when the recording began");
        }
        ensure!(!player.stop.initialized(), "interrupted");
        let prefixes: Vec<_> = (0..plan.resources).map(|resource| writer.prefix(resource)).collect();
        let channels = common.channels_of(self.api_servers).await?;
        let watchers = Watchers::start(&channels, &prefixes, player.revision).await?;
        common.start_measuring().await?;

        let begin = Instant::now();
        let time = common.seconds.map(Duration::from_secs);
        let phase =
            Phase { end: plan.steps.len(), is_paced: self.recorded_pace, rate: common.rate, total: common.total, time };
        let (measured, written) = player.send(phase).await;
        let sent = begin.elapsed();
        // A failed write may still have caused an event, so the watches can only be checked if no write failed.
        let violations = if measured.failed == 0 { Some(watchers.violations(&written).await) } else { None };
        let elapsed = begin.elapsed();
        common.stop_measuring()?;

        let mut report = Report::new("replay", "transactions", Measured { elapsed, ..measured });
        report.figures.insert("events received".to_owned(), watchers.events() as f64);
        report.figures.insert("wait for the last event ms".to_owned(), (elapsed - sent).as_secs_f64() * 1e3);
        if let Some(violations) = violations.filter(|_| self.api_servers > 0) {
            report.violations = Some(violations.len() as u64);
            report.violations_told = violations.into_iter().take(TOLD_MAX).collect();
        }
        Ok(report)
    }
}

impl Player<'_> {
    /// Sends the steps of a phase, stopping early after a failure. Returns the measurements and, for each resource, a
    /// tally of the revisions written.
    async fn send(&mut self, phase: Phase) -> (Measured, Vec<Tally>) {
        let writer = self.writer;
        let in_flight_max = self.common.clients.unwrap_or(IN_FLIGHT);
        let mut measured = Measured::new();
        let mut written = vec![Tally::default(); self.plan.resources];
        let progress = self.common.progress_for("transactions", self.common.seconds);
        let mut in_flight = FuturesUnordered::new();
        let mut count = 0;
        let begin = Instant::now();
        loop {
            let may_send = in_flight.len() < in_flight_max && measured.failed == 0 && !self.stop.initialized();
            let due = self.turns.peek().filter(|_| may_send).and_then(|turn| self.due(phase, turn, count, begin));
            if let Some(due) = due.filter(|due| *due <= Instant::now()) {
                let turn = self.turns.take().expect("a turn is due");
                in_flight.push(async move { (turn, due, Instant::now(), writer.write(turn).await) });
                count += 1;
                continue;
            }
            let (turn, due, left, answer) = tokio::select! {
                Some(answered) = in_flight.next() => answered,
                () = async { tokio::time::sleep_until(due.unwrap_or(begin).into()).await }, if due.is_some() => continue,
                _ = self.stop.wait(), if due.is_some() => continue,
                else => return (measured, written),
            };
            match answer {
                Ok((revision, bytes)) => {
                    self.turns.on_written(turn, revision);
                    self.revision = self.revision.max(revision);
                    written[self.plan.keys[self.plan.steps[turn.step].key].resource].add(revision);
                    measured.bytes += bytes;
                    measured.latency.saturating_record(micros(due));
                    measured.answer.saturating_record(micros(left));
                    if phase.is_paced || phase.rate > 0 {
                        measured.lateness.saturating_record(micros_between(due, left));
                    }
                    progress.done.fetch_add(1, Ordering::Relaxed);
                }
                Err(error) => {
                    measured.failed += 1;
                    measured.first_error.get_or_insert_with(|| format!("{error:#}"));
                }
            }
        }
    }

    /// Returns the time at which to send `turn`, given that `count` turns were sent before it. Returns `None` if the
    /// turn isn't sent in this phase.
    fn due(&self, phase: Phase, turn: Turn, count: u64, begin: Instant) -> Option<Instant> {
        let offset = match phase.rate {
            0 if phase.is_paced => self.plan.steps[turn.step].offset,
            0 => begin.elapsed(),
            rate => Duration::from_secs_f64(count as f64 / rate as f64),
        };
        let is_within = phase.total.is_none_or(|total| count < total) && phase.time.is_none_or(|time| offset < time);
        (turn.step < phase.end && is_within).then(|| begin + offset)
    }
}
