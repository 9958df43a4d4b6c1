//! Exchanges bounds with the leaders of the other cells. [`tailwater_consensus::order`] makes the decisions, and
//! the replica makes writes wait for them.

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tailwater_api::cells::{Bound, LeaderResponse, leader_request};
use tailwater_consensus::metrics::CELLS_UNORDERED;
use tailwater_consensus::order::{Outcome, Request, TIMEOUT_TICKS};
use tailwater_model::Slots;
use tailwater_plane::ProposeError;
use tailwater_state::ApplyError;
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::Coordinator;

/// What the log and the metric say about the cells that are given up.
#[derive(Default)]
struct Report {
    cells: Slots,
    /// The number of ticks for which the truth has differed.
    ticks: u32,
}

impl Coordinator {
    /// Makes this member's writes follow real time across cells, unless the table of cells chooses the weaker order.
    /// Call this before the member takes writes, and run the returned future until it takes no more, because they wait
    /// for it. A member that never calls this behaves like one of release 0.6.0.
    pub fn keep_order(&self) -> impl Future<Output = ()> + Send + use<> {
        self.state().order.start();
        let coordinator = self.clone();
        async move { coordinator.exchange_bounds().await }
    }

    async fn exchange_bounds(&self) {
        let order = &self.state().order;
        let mut leader = self.leader_changes();
        let mut ticks = interval(self.config().election_timeout() / TIMEOUT_TICKS);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut exchanges = FuturesUnordered::new();
        let mut report = Report::default();
        loop {
            // 1. A new leader first commits an entry, so that no earlier leader can commit a write any more.
            let led = self.led_term().filter(|_| order.is_on());
            if led > Some(order.core.lock().term()) {
                self.confirm_term()
                    .await
                    .inspect_err(|error| tracing::debug!(%error, "failed to confirm the term"))
                    .ok();
            }
            // 2. Send the requests that are due. A follower sends none, and needs no timer.
            let is_active = led.is_some() || order.core.lock().is_telling();
            if is_active {
                let requests = order.core.lock().take_requests();
                exchanges.extend(requests.into_iter().map(|request| self.send_bound(request)));
            }
            if led.is_none() && std::mem::take(&mut report).cells != Slots::default() {
                metrics::gauge!(CELLS_UNORDERED).set(0);
            }
            // 3. Take one input.
            tokio::select! {
                biased;
                _ = ticks.tick(), if is_active => {
                    order.core.lock().tick(Instant::now());
                    order.progress.notify_waiters();
                    self.report_unordered(&mut report);
                }
                Some((request, outcome)) = exchanges.next() => order.update(|core| core.on_outcome(&request, outcome)),
                Ok(()) = leader.changed() => order.progress.notify_waiters(),
                () = order.due.notified() => {}
            }
        }
    }

    async fn send_bound(&self, request: Request) -> (Request, Outcome) {
        let message = leader_request::Request::Bound(request.message);
        let outcome = match self.ask_cell(&request.table[request.to], message).await {
            Ok(LeaderResponse { bound: Some(told), .. }) => Outcome::Answered(told),
            Err(ProposeError::Refused(ApplyError::OtherCell)) => Outcome::Declined,
            _ => Outcome::Failed,
        };
        (request, outcome)
    }

    /// Answers the leader of another cell.
    pub(crate) async fn answer_bound(&self, told: Bound) -> Result<Bound, ProposeError> {
        let order = &self.state().order;
        if told.is_first || !order.is_on() || self.led_term() != Some(order.core.lock().term()) {
            self.confirm_term().await?;
        }
        if !order.is_on() {
            return Err(ApplyError::OtherCell.into());
        }
        let answer = order.update(|core| core.answer(&told));
        if told.is_first {
            // The new leader may lack the floor that a waiting write needs.
            order.due.notify_one();
        }
        // This cell takes part, but may not have heard yet that the sender was added.
        answer.ok_or(ProposeError::Timeout)
    }

    /// Reports a change once it has lasted for an election timeout. Shorter ones are usual while a cell is added.
    fn report_unordered(&self, report: &mut Report) {
        let cells = self.state().order.unordered();
        report.ticks = if cells == report.cells { 0 } else { report.ticks + 1 };
        let Some(table) = self.current_table().filter(|_| report.ticks >= TIMEOUT_TICKS) else { return };
        *report = Report { cells, ticks: 0 };
        let names: Vec<_> = cells.iter().filter_map(|slot| Some(&*table.cells().get(slot.0)?.name)).collect();
        metrics::gauge!(CELLS_UNORDERED).set(names.len() as f64);
        if names.is_empty() {
            tracing::info!("revisions follow real time across all cells again");
        } else {
            tracing::warn!(
                cells = names.join(","),
                "writes no longer wait for these cells, whose leaders are unreachable or run 0.6.0"
            );
        }
    }
}
