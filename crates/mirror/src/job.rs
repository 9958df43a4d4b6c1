//! The jobs that operators start with `tailwater move`. The leader runs one at a time, and keeps its report in memory.
//! If the leader changes, the command asks the new one to run the same job, which starts from the replicated phase.

mod attempt;
mod clients;
mod plan;
mod upkeep;

use std::convert::Infallible;
use std::time::Duration;

use parking_lot::Mutex;
use tailwater_api::mirror::{Action, Empty, Job, MoveRequest, Outcome, Phase, step::Change};
use tailwater_plane::ProposeError;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until};

use crate::mirror::Shared;
use crate::{CallError, Trouble};

/// Minimum delay before retrying an abandoned attempt, so that the writes it held up can complete.
const ATTEMPT_PAUSE: Duration = Duration::from_secs(3);

const CANCELLED: &str = "The job was cancelled.";

/// Tracks the most recent job.
#[derive(Default)]
pub(crate) struct Jobs {
    /// The job's report, plus its request if the job hasn't started yet.
    newest: Mutex<Option<(Job, Option<MoveRequest>)>>,
    offered: Notify,
    cancellation: watch::Sender<Cancellation>,
}

#[derive(Clone, Copy, Default)]
struct Cancellation {
    is_asked: bool,
    /// Whether it is too late to cancel, because the job has begun a change that it must complete or abandon itself.
    is_too_late: bool,
}

/// Why a job ended early.
enum Failed {
    /// The job is blocked by problems that an operator must fix.
    Blocked(Vec<String>),
    /// The job was interrupted, and a retry may succeed.
    Interrupted(String),
}

impl<T: Into<Trouble>> From<T> for Failed {
    fn from(trouble: T) -> Self {
        match trouble.into() {
            Trouble::Unsuitable(reason) | Trouble::OtherHistory(reason) => {
                Self::blocked(format!("The etcd: {reason}."))
            }
            trouble => Self::Interrupted(trouble.to_string()),
        }
    }
}

impl Failed {
    fn blocked(reason: impl Into<String>) -> Self {
        Self::Blocked(vec![reason.into()])
    }
}

impl Jobs {
    /// Queues the requested job, unless a job is running or this one has already run.
    pub(crate) fn offer(&self, request: MoveRequest) {
        let mut newest = self.newest.lock();
        let is_free =
            newest.as_ref().is_none_or(|(job, _)| job.outcome() != Outcome::Running && job.id != request.job_id);
        let job = Job { id: request.job_id, action: request.action, ..Job::default() };
        match request.action() {
            // The cancellation may arrive before the request that starts the job, so record the job as cancelled.
            Action::Cancel if is_free => {
                *newest =
                    Some((Job { outcome: Outcome::Blocked as i32, reasons: vec![CANCELLED.into()], ..job }, None));
            }
            Action::Cancel if newest.as_ref().is_some_and(|(running, _)| running.id == job.id) => {
                self.cancellation.send_modify(|cancellation| cancellation.is_asked = true);
            }
            Action::Cancel | Action::Show => {}
            _ if is_free => {
                *newest = Some((job, Some(request)));
                self.cancellation.send_replace(Cancellation::default());
                self.offered.notify_one();
            }
            _ => {}
        }
    }

    /// Prevents the job from being cancelled from now on. Fails if it has already been cancelled.
    fn commit(&self) -> Result<(), Failed> {
        self.cancellation.send_modify(|cancellation| cancellation.is_too_late = true);
        if self.cancellation.borrow().is_asked { Err(Failed::blocked(CANCELLED)) } else { Ok(()) }
    }

    async fn cancelled(&self) {
        self.cancellation.subscribe().wait_for(|it| it.is_asked && !it.is_too_late).await.map(drop).ok();
    }

    pub(crate) fn newest(&self) -> Option<Job> {
        self.newest.lock().as_ref().map(|(job, _)| job.clone())
    }

    /// Drops any job left over from an earlier term as leader. The operator who started it may no longer be waiting.
    pub(crate) fn forget(&self) {
        *self.newest.lock() = None;
    }

    async fn next(&self) -> MoveRequest {
        loop {
            if let Some(request) = self.newest.lock().as_mut().and_then(|(_, request)| request.take()) {
                return request;
            }
            self.offered.notified().await;
        }
    }

    /// Adds a sentence to the report.
    fn say(&self, line: String) {
        tracing::info!(line, "progress of the move");
        for (job, _) in self.newest.lock().iter_mut() {
            job.lines.push(line.clone());
        }
    }

    fn end(&self, done: Result<(), Failed>) {
        let (outcome, reasons) = match done {
            Ok(()) => (Outcome::Done, Vec::new()),
            Err(Failed::Blocked(reasons)) => (Outcome::Blocked, reasons),
            // Report a cancellation instead of an interruption, or the command would retry the cancelled job.
            Err(Failed::Interrupted(_)) if self.cancellation.borrow().is_asked => {
                (Outcome::Blocked, vec![CANCELLED.into()])
            }
            Err(Failed::Interrupted(reason)) => (Outcome::Interrupted, vec![reason]),
        };
        if let Some((job, _)) = &mut *self.newest.lock() {
            job.outcome = outcome as i32;
            job.reasons = reasons;
        }
    }
}

pub(crate) async fn run(shared: &Shared) -> Infallible {
    let mut next_attempt = Instant::now();
    loop {
        // If an attempt is still open at this point, either an earlier leader started it, or we did and its last step
        // timed out.
        abandon(shared).await;
        let request = tokio::select! {
            biased;
            _ = shared.until(|view| matches!(view.state.phase(), Phase::Closing | Phase::Undoing)) => continue,
            request = shared.jobs.next() => request,
        };
        let attempt = shared.state().attempt;
        let performing = async {
            if matches!(request.action(), Action::Move | Action::Undo) {
                sleep_until(next_attempt).await;
            }
            Box::pin(perform(shared, request)).await
        };
        let done = tokio::select! {
            biased;
            () = shared.jobs.cancelled() => Err(Failed::blocked(CANCELLED)),
            done = performing => done,
        };
        if done.is_err() {
            shared.settle().await;
            abandon(shared).await;
            if shared.state().attempt > attempt {
                next_attempt = Instant::now() + ATTEMPT_PAUSE;
            }
        }
        shared.jobs.end(done);
    }
}

/// Abandons the attempt that is pausing writes, if there is one.
async fn abandon(shared: &Shared) {
    loop {
        let state = shared.state();
        if !matches!(state.phase(), Phase::Closing | Phase::Undoing) {
            return;
        }
        match shared.step(&state, Change::Abandon(Empty {})).await {
            Ok(_) => {
                tracing::warn!(attempt = state.attempt, "abandoned an attempt to move the writes or to undo the move")
            }
            Err(ProposeError::Refused(_)) => {}
            Err(_) => sleep(Duration::from_millis(20)).await,
        }
        // Trigger a poll, which lifts the fence.
        for session in shared.session.borrow().iter() {
            session.poll_now.notify_one();
        }
    }
}

async fn perform(shared: &Shared, request: MoveRequest) -> Result<(), Failed> {
    let state = shared.state();
    let action = request.action();
    match (action, state.phase()) {
        (Action::AcceptNewEtcd, _) => return upkeep::accept_new_etcd(shared, &state).await,
        (Action::Defragment, _) => return upkeep::defragment(shared, &state).await,
        (_, Phase::Copying) => return Err(Failed::blocked("The mirror hasn't finished copying etcd yet.")),
        (Action::Undo, Phase::Following) => {
            shared.jobs.say("etcd is still handling the writes, so there is nothing to undo.".into());
            return Ok(());
        }
        _ => {}
    }
    if !request.standby_urls.is_empty() && request.standby_urls != state.standby_urls {
        upkeep::set_standby(shared, &state, request.standby_urls).await?;
    }
    match (action, state.phase()) {
        (Action::Plan, Phase::Following) => plan::for_move(shared).await.map(drop),
        (Action::Plan, Phase::Moved) => plan::for_undo(shared).await,
        (Action::Move, Phase::Following) => attempt::take_over(shared).await,
        (Action::Move, Phase::Moved) => attempt::prove_move(shared).await,
        (Action::Undo, Phase::Moved) => attempt::hand_back(shared).await,
        (Action::FindClients, Phase::Following) => clients::find(shared, &*plan::session(shared).await?).await,
        (Action::FindClients, Phase::Moved) => {
            upkeep::check_old_etcd(shared, &state).await;
            Ok(())
        }
        (Action::FindClients, _) => {
            clients::warn_of_problems(shared);
            Ok(())
        }
        (Action::DropStandby, _) => upkeep::drop_standby(shared, &state).await,
        (Action::Finish, Phase::Moved) => upkeep::finish(shared, &state).await,
        (Action::Finish, _) => Err(Failed::blocked("etcd is still handling the writes. Run `tailwater move` first.")),
        _ => {
            Err(CallError::Unsent("the move entered a different phase before this request could run; try again".into())
                .into())
        }
    }
}
