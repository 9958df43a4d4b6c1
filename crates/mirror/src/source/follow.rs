//! Replicates the source's revisions to the cell.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tailwater_api::mirror::{Records, State, step::Change};
use tailwater_api::mvccpb::Event;
use tailwater_plane::ProposeError;
use tokio::time::{Instant, sleep_until};

use super::session::Session;
use super::{lag, poll};
use crate::etcd::Waited;
use crate::etcd::watch::Watch;
use crate::mirror::{Published, Shared};
use crate::report::Side;
use crate::{CallError, Trouble};

/// How long the watch may be silent while the source is known to be ahead. etcd can take several seconds to encode a
/// huge revision, and reopening the watch would make it start over.
pub(super) const PATIENCE: Duration = Duration::from_secs(4);
/// How often a silent watch is checked.
const LOOK: Duration = Duration::from_millis(500);
/// The timeout for a silent watch doubles up to this limit, because an etcd can take seconds to start a watch that is
/// far behind.
const PATIENCE_MAX: Duration = Duration::from_secs(64);

/// Delay from the start of a session to the full comparison, so that pending writes are served first.
const COMPARISON_DELAY: Duration = Duration::from_secs(2);
/// A comparison reads the entire source, so the time from the start of one to the start of the next is at least this
/// multiple of its duration.
const COMPARISON_SPACING: u32 = 50;

/// Opens a session and follows the source until an error occurs.
pub(super) async fn run(shared: &Shared, state: &State, patience: &mut Duration) -> Result<Infallible, Trouble> {
    let etcd = shared.connect_source(state).await?;
    let session = Arc::new(Session::new(etcd, state.epoch));
    let own = shared.revision();
    // Check the alarms first: if another move has fenced this etcd, its revision must not be treated as current.
    poll::alarms(shared, &session).await?;
    let current = poll::current_revision(shared, &session).await?;
    // An earlier session may have forwarded the writes that the cell lacks.
    session.traffic.lock().begin_after(if state.has_forwarded { current } else { own });
    let watch = match shared.compare_record(&session.etcd, own).await? {
        Some(watch) => watch,
        None => session.etcd.watch(own + 1).await?,
    };
    shared.confirm_auth(&session).await?;
    tracing::info!(url = session.etcd.url, revision = own, "following etcd");
    // A new connection doesn't prove that changes are arriving again.
    let is_stalled = session.known() > own && shared.lag.lock().is_stalled();
    let stall =
        "The etcd is responding, but its changes are not arriving. Check the network path to it for a wrong MTU.";
    shared.set_problem(Side::Source, is_stalled.then(|| stall.to_owned()));
    let _published = Published::new(&shared.session, session.clone());
    let _ends = session.ended.clone().drop_guard();
    tokio::select! {
        biased;
        () = session.ended.cancelled() => Err(CallError::Unanswered("the connection to etcd failed".into()).into()),
        ended = repeat(shared, state, &session, watch, patience) => ended,
        ended = poll::run(shared, &session) => ended,
        trouble = verify(shared, &session) => Err(trouble),
        never = lag::probe(shared, &session) => match never {},
    }
}

/// Compares all data once, and returns only if there is a mismatch. Comparing the newest record is not enough, because
/// a restored source may happen to have an identical one, such as a client's heartbeat write.
async fn verify(shared: &Shared, session: &Session) -> Trouble {
    loop {
        let allowed = *shared.next_comparison.lock();
        sleep_until(allowed.max(Instant::now() + COMPARISON_DELAY)).await;
        let begun = Instant::now();
        // Set a provisional time now, in case the session ends before the comparison does.
        *shared.next_comparison.lock() = begun + PATIENCE_MAX;
        let compared = shared.compare_all(&session.etcd, shared.revision()).await;
        *shared.next_comparison.lock() = begun + begun.elapsed() * COMPARISON_SPACING;
        match compared {
            Ok(_) => return std::future::pending().await,
            Err(trouble @ Trouble::OtherHistory(_)) => return trouble,
            Err(_) => {}
        }
    }
}

/// Proposes the watch's records. Records that arrive during one step are batched into the next step.
async fn repeat(
    shared: &Shared,
    state: &State,
    session: &Session,
    mut watch: Watch,
    patience: &mut Duration,
) -> Result<Infallible, Trouble> {
    let mut silent = Duration::ZERO;
    loop {
        let is_behind = session.known() > shared.revision();
        let received = watch.received;
        let waited = session.etcd.wait(LOOK, watch.next()).await;
        let is_late = matches!(waited, Waited::Silent) && is_behind && watch.received == received;
        silent = if is_late { silent + LOOK } else { Duration::ZERO };
        let events = match waited {
            Waited::Done(events) => events?,
            Waited::Receiving => {
                shared.lag.lock().on_progress();
                continue;
            }
            Waited::Silent if silent >= *patience => {
                *patience = (*patience * 2).min(PATIENCE_MAX);
                return Err(Trouble::Hanging);
            }
            Waited::Silent => continue,
        };
        let last = events.last().expect("a batch has a record").revision();
        if last <= shared.revision() {
            continue;
        }
        session.learn(last);
        let records = observe(shared, session, events);
        shared.auth.until_current().await;
        shared.set_problem(Side::Source, None);
        shared.lag.lock().on_progress();
        match shared.step(state, Change::Records(records)).await {
            // Fall back to a new copy, which can split an oversized record into chunks.
            Err(ProposeError::TooLarge) => {
                return Err(Trouble::OtherHistory(format!("its revision {last} is too large for one proposal")));
            }
            // Applying a huge record can take longer than the request timeout.
            Err(ProposeError::Timeout) => {
                shared.settle().await;
                if shared.revision() < last {
                    return Err(ProposeError::Timeout.into());
                }
            }
            stepped => drop(stepped?),
        }
        let reached = shared.revision();
        if reached < last {
            return Err(Trouble::OtherHistory(format!(
                "its revision {} is inconsistent with this cluster's keys",
                reached + 1
            )));
        }
        if reached >= session.known() {
            *patience = PATIENCE;
        }
    }
}

/// Returns the step for `events`. It carries what is known about their writers, so that a later leader knows it too.
fn observe(shared: &Shared, session: &Session, events: Vec<Event>) -> Records {
    let mut traffic = session.traffic.lock();
    traffic.on_events(&events);
    let direct_put_at = if traffic.take_direct_put() { shared.unix_seconds() } else { 0 };
    Records { events, direct_put_at, has_forwarded: traffic.has_forwarded() }
}
