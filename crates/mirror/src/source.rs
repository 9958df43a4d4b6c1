//! The leader's tasks for the source, which depend on the phase.

mod copy;
pub(crate) mod endpoints;
mod follow;
pub(crate) mod guard;
pub(crate) mod lag;
pub(crate) mod poll;
mod renewals;
pub(crate) mod session;
pub(crate) mod traffic;

use std::convert::Infallible;
use std::time::Duration;

use tailwater_api::mirror::{Empty, Phase, State, step::Change};
use tokio::time::{Instant, sleep_until};

use crate::Trouble;
use crate::mirror::Shared;
use crate::report::{Concern, Side};

/// Minimum time between attempts to follow the source. Writes are paused in the meantime.
const FOLLOW_PAUSE: Duration = Duration::from_millis(100);
/// Minimum time between attempts to copy the source, or to follow a source that needs an operator's attention.
const COPY_PAUSE: Duration = Duration::from_secs(1);

pub(crate) async fn run(shared: &Shared) -> Infallible {
    let mut patience = follow::PATIENCE;
    loop {
        let state = shared.state();
        let begun = Instant::now();
        let changed = shared.until(|view| duty(&view.state) != duty(&state));
        let trouble = match duty(&state).1 {
            Phase::Copying => copy::run(shared).await.err(),
            Phase::Following => tokio::select! {
                biased;
                _ = changed => None,
                Err(trouble) = follow::run(shared, &state, &mut patience) => Some(trouble),
            },
            Phase::Moved => tokio::select! {
                biased;
                _ = changed => None,
                never = guard::run(shared, &state) => match never {},
            },
            _ => std::future::pending().await,
        };
        let Some(trouble) = trouble else {
            shared.set_problem(Side::Source, None);
            for concern in [Concern::Renewals, Concern::Unchecked] {
                shared.set_concern(concern, None);
            }
            continue;
        };
        shared.set_problem(Side::Source, Some(format!("The etcd can't be followed: {trouble}.")));
        if state.follows() && matches!(trouble, Trouble::OtherHistory(_)) {
            // If this fails, the next attempt detects the same mismatch.
            if shared.step(&state, Change::BeginCopy(Empty {})).await.is_ok() {
                let text =
                    format!("A new copy of the etcd was needed: {trouble}. `tailwater status` lists the kept data.");
                shared.set_concern(Concern::Copied, Some(text));
            }
        }
        let is_urgent = state.follows() && !matches!(trouble, Trouble::Unsuitable(_));
        sleep_until(begun + if is_urgent { FOLLOW_PAUSE } else { COPY_PAUSE }).await;
        // A step that timed out may still take effect.
        shared.settle().await;
    }
}

/// Returns the parts of the state that determine the leader's task for the source. Starting an attempt doesn't change
/// the result, so it doesn't interrupt that task.
fn duty(state: &State) -> (u64, Phase) {
    let phase = match state.phase() {
        Phase::Closing => Phase::Following,
        Phase::Undoing => Phase::Moved,
        phase => phase,
    };
    (state.epoch, phase)
}
