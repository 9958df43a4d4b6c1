//! All jobs other than moves and undos. Each runs its checks before changing anything.

use std::time::Duration;

use tailwater_api::errors::WARNING_PREFIX;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::mirror::{Empty, Standby, State, step::Change};
use tokio::time::{Instant, sleep, timeout};

use super::plan::PATIENCE;
use super::{Failed, clients};
use crate::etcd::LONG_TIMEOUT;
use crate::etcd::connect::Endpoints;
use crate::mirror::Shared;
use crate::report::{Concern, Side};
use crate::source::guard;
use crate::{Trouble, fence, standby};

/// Delay between attempts to reach a standby that is still starting.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

pub(super) async fn set_standby(shared: &Shared, state: &State, urls: Vec<String>) -> Result<(), Failed> {
    let deadline = Instant::now() + PATIENCE;
    while let Err(trouble) = standby::check_new(shared, state, &urls).await {
        if Instant::now() >= deadline || matches!(trouble, Trouble::Unsuitable(_) | Trouble::OtherHistory(_)) {
            return Err(Failed::blocked(standby::describe(&trouble) + " Nothing was changed."));
        }
        sleep(RETRY_PAUSE).await;
    }
    Ok(shared.step(state, Change::Standby(Standby { urls })).await.map(drop)?)
}

pub(super) async fn drop_standby(shared: &Shared, state: &State) -> Result<(), Failed> {
    shared.jobs.commit()?;
    shared.step(state, Change::Standby(Standby::default())).await?;
    shared.set_problem(Side::Standby, None);
    shared.jobs.say(if state.standby_urls.is_empty() {
        "There is no standby.".into()
    } else {
        format!("The standby at {} no longer receives writes. Stop it.", state.standby_urls.join(","))
    });
    Ok(())
}

/// Reports whether the old etcd has taken writes since the move, and its other problems.
pub(super) async fn check_old_etcd(shared: &Shared, state: &State) {
    let written = async {
        let etcd = shared.connect_source(state).await?;
        guard::keep_fenced(shared, state, &etcd).await?;
        guard::report_writes(shared, state, &etcd).await
    };
    shared.jobs.say(match written.await {
        Ok(None) => "No client has written to the old etcd since the move.".into(),
        Ok(Some(keys)) => {
            format!("{WARNING_PREFIX}clients have written to the old etcd since the move, for example to {keys}.")
        }
        Err(trouble) => format!("Can't check whether the old etcd has taken writes since the move: {trouble}."),
    });
    clients::warn_of_problems(shared);
}

pub(super) async fn finish(shared: &Shared, state: &State) -> Result<(), Failed> {
    check_old_etcd(shared, state).await;
    shared.jobs.commit()?;
    shared.step(state, Change::Finish(Empty {})).await?;
    shared.jobs.say(
        "Stop the old etcd and the standby now, for good: nothing checks the old etcd's fence or leases any more. \
         Then remove --follow-etcd."
            .into(),
    );
    Ok(())
}

pub(super) async fn accept_new_etcd(shared: &Shared, state: &State) -> Result<(), Failed> {
    if state.moved_at > 0 {
        return Err(Failed::blocked(
            "The writes have already moved to this cluster, so it can no longer copy from etcd.",
        ));
    }
    if state.awaits_first_copy()
        || shared.connect_source(state).await.is_ok_and(|it| it.cluster_id == state.source_cluster_id)
    {
        shared.jobs.say("The mirror's etcd hasn't changed, so there is nothing to accept.".into());
        return Ok(());
    }
    let urls = Some(&shared.config.source_urls).filter(|urls| !urls.is_empty()).unwrap_or(&state.source_urls);
    let etcd = Endpoints::all(&*shared.config.dialer, urls).await.only_cluster()?;
    let id = etcd.cluster_id;
    if id == shared.config.cluster_id {
        return Err(Failed::blocked(format!("{} is this mirror itself. Correct --follow-etcd.", etcd.url)));
    }
    let alarms = etcd.poll_alarms().await?.0;
    fence::refuse_foreign(shared, &etcd, &alarms).await?;
    if alarms.iter().any(|alarm| fence::attempt_of(state, alarm).is_some()) {
        return Err(Failed::blocked(format!(
            "{} has outdated data from before a move. Correct --follow-etcd.",
            etcd.url
        )));
    }
    shared.jobs.commit()?;
    *shared.accepted.lock() = Some(id);
    if state.follows() {
        shared.step(state, Change::BeginCopy(Empty {})).await?;
    }
    shared.jobs.say(format!("Copying the cluster {id:x} at {}. `tailwater status` lists the kept data.", etcd.url));
    // Keep the job running until the copy completes, so that the command resubmits it if the leader changes.
    while timeout(PATIENCE, shared.until(|view| view.state.source_cluster_id == id)).await.is_err() {
        if let Some(problem) = shared.problem(Side::Source) {
            return Err(Failed::blocked(problem + "The leader will keep trying."));
        }
    }
    *shared.accepted.lock() = None;
    shared.set_concern(Concern::OtherCluster, None);
    Ok(())
}

/// Does nothing if the source no longer accepts writes.
pub(super) async fn defragment(shared: &Shared, state: &State) -> Result<(), Failed> {
    if state.moved_at > 0 {
        return Ok(());
    }
    let members = shared.connect_source(state).await?.members().await?;
    let found = Endpoints::all(&*shared.config.dialer, shared.source_urls(state)).await.usable;
    let mut missed = Vec::new();
    for member in members {
        match found.iter().find(|it| (it.etcd.cluster_id, it.member_id) == (state.source_cluster_id, member.id)) {
            Some(usable) => {
                let path = "/etcdserverpb.Maintenance/Defragment";
                let request = pb::DefragmentRequest {};
                usable.etcd.call_within::<pb::DefragmentResponse>(LONG_TIMEOUT, path, &request).await?;
                shared.jobs.say(format!("Defragmented the etcd at {}.", usable.etcd.url));
            }
            None => {
                missed.push(format!("The etcd's member {:x} can't be reached at any URL of --follow-etcd.", member.id))
            }
        }
    }
    if missed.is_empty() { Ok(()) } else { Err(Failed::Blocked(missed)) }
}
