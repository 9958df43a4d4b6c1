//! The task that asks the sources that the ranking names, and keeps the connection that it chooses.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use rand::rng;
use tokio::sync::watch;

use super::rating::{Found, Wishes};
use super::{Connected, Progress, Standing, client};
use crate::tail::metrics;
use crate::tail::ranking::{Departure, Ranking, Rating, Routes};
use crate::{Backoff, ConnectError};

/// A connection that lasts this long resets the backoff.
const STABLE: Duration = Duration::from_secs(5);
/// Minimum interval between warnings about unreachable sources.
const TELL_INTERVAL: Duration = Duration::from_secs(30);
/// Delay between searches for a replacement of a stale source.
const SEEK_PAUSE: Duration = Duration::from_millis(500);

/// The sources that have answered, by their index in the ranking.
type Answers = BTreeMap<usize, Found>;
/// One of those sources.
type Chosen = (usize, Found);

pub(super) struct Keeper {
    pub(super) ranking: Ranking,
    pub(super) wishes: Wishes,
    pub(super) connected: watch::Sender<Option<Connected>>,
    pub(super) fallbacks: watch::Receiver<Vec<String>>,
    pub(super) routes: watch::Receiver<Routes>,
    /// When a warning about an unreachable source was last logged.
    pub(super) warned: Option<Instant>,
}

impl Keeper {
    pub(super) async fn run(mut self) {
        let mut backoff = Backoff::new(self.wishes.link.backoff.0, self.wishes.link.backoff.1);
        loop {
            if let Some(chosen) = self.search().await {
                if self.ranking.is_fallback(chosen.0) {
                    tracing::warn!(
                        source = self.ranking.url(chosen.0),
                        "no upstream answers, so this node follows another member. Update --upstream before its next \
                         start, unless those nodes will come back"
                    );
                }
                let since = Instant::now();
                self.hold(chosen).await;
                if since.elapsed() >= STABLE {
                    backoff.reset();
                }
            }
            backoff.wait().await;
        }
    }

    /// Keeps a connection, or a better one, until the reader gives up on it.
    async fn hold(&mut self, mut current: Chosen) {
        let mut reports = self.give_out(&current, false);
        // After a move, the old connection stays open until the new source has shown that it can serve this reader.
        let mut former: Option<Chosen> = None;
        let mut routes = self.routes.clone();
        loop {
            let progress = *reports.borrow_and_update();
            if let Some(departure) = progress.departure {
                self.ranking.on_left(departure, Instant::now());
                let Some(former) = former.take_if(|_| !progress.is_served) else { return };
                current = former;
                reports = self.give_out(&current, false);
                continue;
            }
            former.take_if(|_| progress.is_served);
            if let Some(leader) = progress.leader {
                self.ranking.on_leader(leader, Instant::now(), &mut rng());
            }
            self.ranking.set_fallbacks(&self.fallbacks.borrow());
            self.ranking.on_routes(routes.borrow_and_update().clone(), Instant::now());
            let better = tokio::select! {
                // The channel stays open until the reader has reported its departure.
                _ = reports.changed() => continue,
                Ok(()) = routes.changed() => continue,
                better = self.find_better(&current, progress.standing) => better,
            };
            let Some(better) = better else { continue };
            ::metrics::counter!(metrics::SOURCES_LEFT).increment(1);
            let [from, source] = [current.0, better.0].map(|at| self.ranking.url(at));
            tracing::info!(from, source, "switching to a better source of the tail");
            let is_move = progress.standing == Standing::CaughtUp && !self.ranking.has_broken_route();
            if progress.standing != Standing::CaughtUp {
                self.ranking.on_left(Departure::Failed, Instant::now());
            } else if !is_move {
                self.ranking.on_left_for_route(Instant::now());
            }
            let left = std::mem::replace(&mut current, better);
            former = is_move.then_some(left);
            reports = self.give_out(&current, is_move);
        }
    }

    /// Hands a connection to the reader, and returns the reader's reports about it.
    fn give_out(&mut self, (at, found): &Chosen, is_move: bool) -> watch::Receiver<Progress> {
        let now = Instant::now();
        self.ranking.on_connected(*at, is_move, now, &mut rng());
        let url = self.ranking.url(*at).to_owned();
        tracing::debug!(source = url, "connected to a source of the tail");
        let Found { channel, received, name, format_level, .. } = found.clone();
        let (progress, reports) = watch::channel(Progress::default());
        self.connected.send_replace(Some(Connected {
            url,
            name,
            client: client(channel.clone()),
            channel,
            is_move,
            was_silent: self.ranking.was_silent(*at, now),
            received,
            format_level,
            progress,
        }));
        reports
    }

    /// Makes one attempt to find a source to switch to, once that is due. Cancel safe.
    async fn find_better(&mut self, current: &Chosen, standing: Standing) -> Option<Chosen> {
        match (standing, self.ranking.next_look(Instant::now())) {
            (Standing::Stale(_), _) => {
                let better = self.search().await;
                if better.is_none() {
                    tokio::time::sleep(SEEK_PAUSE).await;
                }
                better
            }
            (Standing::CaughtUp, Some(due)) => {
                tokio::time::sleep_until(due.into()).await;
                self.look(current).await
            }
            (Standing::CaughtUp, None) | (Standing::Behind, _) => std::future::pending().await,
        }
    }

    /// Asks the sources that may be better than the current one, which works.
    async fn look(&mut self, (current, connection): &Chosen) -> Option<Chosen> {
        self.ranking.set_fallbacks(&self.fallbacks.borrow());
        let asked = self.ranking.look(Instant::now(), &mut rng());
        let (wishes, ranking) = (&self.wishes, &self.ranking);
        let ask = |at: usize| async move {
            if at == *current {
                return Ok(wishes.ask(connection.channel.clone(), connection.received.clone()).await);
            }
            wishes.connect(ranking.url(at)).await
        };
        let results = join_all(asked.iter().copied().map(ask)).await;
        let mut answers = Answers::new();
        for (at, result) in asked.into_iter().zip(results) {
            self.record(at, result, &mut answers);
        }
        answers.retain(|_, found| found.rating.facts.is_some());
        let better = self.ranking.end_look(&indexes(&answers), Instant::now(), &mut rng())?;
        answers.remove_entry(&better)
    }

    /// Searches the configured sources and, if necessary, the fallbacks.
    async fn search(&mut self) -> Option<Chosen> {
        self.ranking.set_fallbacks(&self.fallbacks.borrow());
        let mut answers = Answers::new();
        let configured = self.ranking.search(Instant::now(), &mut rng());
        self.ask_in_turn(configured, &mut answers).await;
        let fallbacks = self.ranking.search_fallbacks(&indexes(&answers), Instant::now(), &mut rng());
        self.ask_in_turn(fallbacks, &mut answers).await;
        let chosen = self.ranking.choose(&indexes(&answers), Instant::now())?;
        answers.remove_entry(&chosen)
    }

    /// Asks one source after another, until the ranking has found one. A slow attempt continues in parallel with the
    /// next, so that one slow name lookup doesn't hold up the others.
    async fn ask_in_turn(&mut self, order: Vec<usize>, answers: &mut Answers) {
        let wishes = &self.wishes.clone();
        let mut order = order.into_iter().peekable();
        let mut attempts = FuturesUnordered::new();
        let mut answered = Vec::new();
        loop {
            let next = order.next();
            if let Some(at) = next {
                // This stands if the search ends without its answer.
                self.ranking.on_rating(at, Rating::UNREACHABLE, Instant::now());
                let url = self.ranking.url(at).to_owned();
                attempts.push(async move { (at, wishes.connect(&url).await) });
            }
            let has_none = self.ranking.choose(&answered, Instant::now()).is_none();
            let (at, result) = match tokio::time::timeout(wishes.link.connect_timeout, attempts.next()).await {
                Ok(Some(ended)) => ended,
                Err(_) if next.is_some() || has_none => continue,
                Ok(None) | Err(_) => return,
            };
            match &result {
                Ok(_) => answered.push(at),
                Err(error) => self.warn(at, error),
            }
            self.record(at, result, answers);
            if self.ranking.has_found(&answered, order.peek().copied(), Instant::now()) {
                return;
            }
        }
    }

    fn record(&mut self, at: usize, result: Result<Found, ConnectError>, answers: &mut Answers) {
        let rating = result.as_ref().map(|found| found.rating);
        tracing::debug!(source = self.ranking.url(at), ?rating, "asked a candidate source");
        self.ranking.on_rating(at, rating.unwrap_or(Rating::UNREACHABLE), Instant::now());
        answers.extend(result.map(|found| (at, found)));
    }

    fn warn(&mut self, at: usize, error: &ConnectError) {
        if self.warned.is_none_or(|warned| warned.elapsed() >= TELL_INTERVAL) {
            self.warned = Some(Instant::now());
            tracing::warn!(source = self.ranking.url(at), %error, "can't reach a candidate source");
        }
    }
}

fn indexes(answers: &Answers) -> Vec<usize> {
    answers.keys().copied().collect()
}
