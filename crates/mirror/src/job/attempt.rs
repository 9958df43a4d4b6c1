//! Runs move and undo attempts. Writes are paused during an attempt, so it is abandoned if it takes too long.

use std::time::Duration;

use tailwater_api::etcdserverpb::alarm_request::AlarmAction;
use tailwater_api::mirror::{Empty, Open, Phase, State, step::Change};
use tailwater_model::HistoryError;
use tokio::time::{Instant, timeout, timeout_at};

use super::Failed;
use super::plan::{self, PATIENCE};
use crate::mirror::Shared;
use crate::report::Side;
use crate::source::poll;
use crate::source::session::Session;
use crate::{Etcd, Trouble, fence, metrics};

/// How long an attempt may pause writes before its last step.
const ATTEMPT_MAX: Duration = Duration::from_millis(500);
/// An attempt starts only when the side that is taking over lags by no more than this.
const LAG_MAX: Duration = Duration::from_millis(50);

/// Fences the source, and takes over at its last revision.
pub(super) async fn take_over(shared: &Shared) -> Result<(), Failed> {
    let session = plan::for_move(shared).await?;
    // Planning may have taken minutes. Poll now, so that there is less to fetch while writes are paused.
    poll::once(shared, &session).await?;
    let deadline = Instant::now() + PATIENCE;
    while plan::catch_up(shared, &session).await?.1 > LAG_MAX {
        if Instant::now() >= deadline {
            return Err(Failed::Interrupted(format!(
                "this cluster is consistently more than {LAG_MAX:?} behind the etcd"
            )));
        }
    }
    shared.jobs.commit()?;
    let before = shared.state();
    let pause = Pause::begin();
    shared.step(&State { attempt: before.attempt, ..poll::session_state(&session) }, Change::Close(Empty {})).await?;
    let state = State { attempt: before.attempt + 1, ..(*before).clone() };
    let open = timeout_at(pause.deadline(), close(shared, &session, &state)).await.map_err(|_| too_slow())??;
    let revision = open.revision;
    shared.step(&state, Change::Open(open)).await?;
    shared.jobs.say(format!("This cluster took over at revision {revision}. Writes waited {} ms.", pause.end()));
    prove(shared, &session.etcd, revision).await
}

/// Raises the fence, and returns the source's final state once the cell has its last revision.
async fn close(shared: &Shared, session: &Session, state: &State) -> Result<Open, Failed> {
    let etcd = &session.etcd;
    etcd.alarm(AlarmAction::Activate, fence::current(state)).await?;
    // The revision is final only if it is read after the fence has been raised.
    let revision = session.revision().await?;
    let (_, known) = shared.consensus.lease_table().await?;
    let compacted = etcd.compacted(shared.view().log.compacted.0, revision);
    let (leases, compacted, alarms) = tokio::try_join!(biased; etcd.leases(&known), compacted, etcd.alarms())?;
    // If two mirrors both raise a fence and then list the alarms, at least one sees the other's fence.
    if alarms.iter().any(|alarm| fence::attempt_of(state, alarm).is_none()) {
        return Err(Failed::blocked(
            "Another alarm was raised on the source etcd during the move. If it is another mirror's fence, run the \
             move on only one mirror.",
        ));
    } else if !alarms.contains(&fence::current(state)) {
        return Err(Failed::Interrupted("the fence (etcd's CORRUPT alarm) was disarmed by someone else".into()));
    }
    shared.until(|view| view.log.revision.0 >= revision).await;
    shared.check_users_unchanged(etcd).await?;
    Ok(Open { revision, compacted, leases })
}

/// Reports on a move that an earlier job completed.
pub(super) async fn prove_move(shared: &Shared) -> Result<(), Failed> {
    let state = shared.state();
    shared.jobs.say(format!("This cluster took over at revision {}.", state.moved_at));
    match shared.connect_source(&state).await {
        Ok(etcd) => prove(shared, &etcd, state.moved_at).await,
        Err(trouble) => unproved(shared, &trouble),
    }
}

/// Compares both sides' data at the source's last revision. The fenced etcd no longer changes, so writes don't have to
/// wait for this.
async fn prove(shared: &Shared, etcd: &Etcd, revision: i64) -> Result<(), Failed> {
    match shared.compare_all(etcd, revision).await {
        Ok(proof) => {
            shared.jobs.say(format!("The data was equal at the move: {proof}."));
            Ok(())
        }
        Err(Trouble::OtherHistory(reason)) => Err(Failed::blocked(format!(
            "The move is done, but the old etcd's data differs: {reason}. Keep its data, and compare the two."
        ))),
        Err(trouble) => unproved(shared, &trouble),
    }
}

#[expect(clippy::unnecessary_wraps, reason = "the move is done, so this is a success")]
fn unproved(shared: &Shared, trouble: &Trouble) -> Result<(), Failed> {
    shared.jobs.say(match trouble {
        Trouble::History(HistoryError::Compacted(_)) => "That revision is compacted, so it can't be compared.".into(),
        _ => format!("The data at that revision can't be compared now: {trouble}."),
    });
    Ok(())
}

/// Stops the cell's writes, and starts following the standby once the feeder has brought it up to the last revision.
pub(super) async fn hand_back(shared: &Shared) -> Result<(), Failed> {
    plan::for_undo(shared).await?;
    if timeout(PATIENCE, standby_is_close(shared)).await.is_err() {
        let lag = shared.lag(Side::Standby).map_or("far".to_owned(), |lag| format!("{lag} revisions"));
        return Err(Failed::Interrupted(format!(
            "the standby is {lag} behind; reduce the write rate so that it can catch up"
        )));
    }
    shared.jobs.commit()?;
    let before = shared.state();
    let pause = Pause::begin();
    shared.step(&before, Change::BeginUndo(Empty {})).await?;
    let ended = shared.until(|view| view.state.phase() != Phase::Undoing);
    let revision = timeout_at(pause.deadline(), ended).await.map_err(|_| too_slow())?.log.revision;
    // Writes stay paused until the new source has been checked too.
    let mut sessions = shared.session.subscribe();
    timeout(PATIENCE, sessions.wait_for(Option::is_some)).await.map(drop).ok();
    shared.jobs.say(format!("The standby took over at revision {revision}. Writes waited {} ms.", pause.end()));
    shared
        .jobs
        .say("Stop the old etcd, whose fence is no longer checked, and set --follow-etcd to the standby.".into());
    Ok(())
}

/// Waits until the standby is close enough to catch up within [`LAG_MAX`].
async fn standby_is_close(shared: &Shared) {
    let mut fed = shared.fed.subscribe();
    loop {
        let revision = shared.revision();
        let begun = Instant::now();
        fed.wait_for(|fed| fed.as_ref().is_some_and(|fed| fed.revision >= revision)).await.map(drop).ok();
        if begun.elapsed() <= LAG_MAX {
            return;
        }
    }
}

fn too_slow() -> Failed {
    Failed::Interrupted(format!("the attempt took longer than {ATTEMPT_MAX:?}"))
}

/// Measures how long an attempt pauses writes. The metric is set regardless of how the attempt ends.
struct Pause(Instant);

impl Pause {
    fn begin() -> Self {
        tracing::info!("holding writes");
        Self(Instant::now())
    }

    fn deadline(&self) -> Instant {
        self.0 + ATTEMPT_MAX
    }

    /// Ends the pause, and returns its length in milliseconds.
    fn end(self) -> u128 {
        self.0.elapsed().as_millis()
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        ::metrics::gauge!(metrics::PAUSE_SECONDS).set(self.0.elapsed());
    }
}
