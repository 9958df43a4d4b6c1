//! Looks for clients that still use the source directly. After a move, they would be unable to write and would read
//! stale data.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tailwater_api::errors::{self, WARNING_PREFIX};
use tokio::time::Instant;

use super::{Failed, plan};
use crate::CallError;
use crate::etcd::LEASE_CALLS_MAX;
use crate::mirror::Shared;
use crate::report::{NAMED_MAX, Side, quoted, some_of};
use crate::source::session::Session;
use crate::source::traffic::{WINDOW, Written};

/// Adds the source's current problems to the report as warnings, because a move or an undo can make them permanent.
pub(super) fn warn_of_problems(shared: &Shared) {
    for problem in &shared.problems_of(Side::Source) {
        shared.jobs.say(format!("{WARNING_PREFIX}{problem}"));
    }
}

/// Looks for direct clients, and adds the findings to the job's report.
pub(super) async fn find(shared: &Shared, session: &Session) -> Result<(), Failed> {
    warn_of_problems(shared);
    plan::catch_up(shared, session).await?;
    for prefix in shared.consensus.full_prefixes().await.iter().take(NAMED_MAX) {
        shared.jobs.say(format!(
            "{WARNING_PREFIX}the quota of {} is full. After the move, writes to that prefix will be rejected.",
            quoted(prefix)
        ));
    }
    let keys = written_keys(session).await?;
    let leases = renewed_leases(session).await?;
    let say = |line| shared.jobs.say(line);
    let window = session.traffic.lock().window().as_secs();
    let writes = if keys.is_empty() { recorded_put(shared) } else { Some(keys.join(", ")) };
    if let Some(writes) = &writes {
        say(format!("{WARNING_PREFIX}clients are writing directly to the etcd, most recently {writes}."));
    }
    if !leases.is_empty() {
        say(format!("{WARNING_PREFIX}clients are renewing leases directly at the etcd: {}.", some_of(&leases)));
    }
    if writes.is_none() && leases.is_empty() {
        say(format!("No client was seen writing or renewing a lease directly at the etcd in the last {window} s."));
    }
    let counts = watchers(shared).await;
    let members = session.etcd.members().await?.len();
    // One of the watchers is the mirror's own.
    let others = counts.iter().sum::<u64>().saturating_sub(1);
    let answered = counts.len();
    say(match others {
        0 if answered < members => {
            format!(
                "The etcd's watchers can't be counted: /metrics is reachable on only {answered} of {members} members."
            )
        }
        0 => "The etcd has no watchers other than this mirror.".into(),
        _ => format!(
            "{WARNING_PREFIX}the etcd has watchers other than this mirror: {others}. After the move they will \
             receive no events."
        ),
    });
    Ok(())
}

/// Describes a recent direct put that the state has recorded. That record outlasts a restart and a change of the leader.
fn recorded_put(shared: &Shared) -> Option<String> {
    let age = shared.unix_seconds().abs_diff(shared.state().direct_put_at);
    (age <= WINDOW.as_secs()).then(|| format!("{age} s ago"))
}

/// Describes the last few keys that were written directly.
async fn written_keys(session: &Session) -> Result<Vec<String>, CallError> {
    let (direct, mut keys, mut named) = (session.traffic.lock().direct_writes(), Vec::new(), Vec::new());
    let judge = |written: Written| async move {
        match written.is_expiry(&session.etcd).await {
            Err(error) if error.says(errors::COMPACTED) => Ok(None),
            is_expiry => Ok::<_, CallError>((!is_expiry?).then_some(written)),
        }
    };
    let mut judged = stream::iter(direct.into_iter().rev()).map(judge).buffered(LEASE_CALLS_MAX);
    while keys.len() < NAMED_MAX
        && let Some(written) = judged.try_next().await?
    {
        if let Some(Written { key, seen, .. }) = written.filter(|written| !keys.contains(&written.key)) {
            named.push(format!("{} ({} s ago)", quoted(&key), seen.elapsed().as_secs()));
            keys.push(key);
        }
    }
    Ok(named)
}

/// Describes the leases whose remaining TTL is longer than our own renewals can explain.
async fn renewed_leases(session: &Session) -> Result<Vec<String>, CallError> {
    let etcd = &session.etcd;
    let mut named = Vec::new();
    let look = |id| async move { Ok::<_, CallError>((Instant::now(), etcd.time_to_live(id, false).await?)) };
    let looks: Vec<_> = stream::iter(etcd.lease_ids().await?).map(look).buffered(LEASE_CALLS_MAX).try_collect().await?;
    for (asked, lease) in looks {
        let Some(lease) = lease.filter(|lease| (1..=lease.granted_ttl).contains(&lease.ttl)) else { continue };
        let renewed = asked.checked_sub(Duration::from_secs(lease.granted_ttl.abs_diff(lease.ttl)));
        if renewed.is_some_and(|at| session.traffic.lock().is_direct_renewal(lease.id, at)) {
            let keys = if named.len() < NAMED_MAX { etcd.time_to_live(lease.id, true).await? } else { None };
            let key = keys.and_then(|lease| lease.keys.into_iter().min()).map(|key| format!(" with {}", quoted(&key)));
            named.push(format!("{:016x}{}", lease.id, key.unwrap_or_default()));
        }
    }
    Ok(named)
}

/// Returns the watcher count of each member whose `/metrics` page can be fetched.
async fn watchers(shared: &Shared) -> Vec<u64> {
    let Some(fetch) = shared.fetch_metrics.get() else { return Vec::new() };
    let urls = shared.source_urls(&shared.state()).to_vec();
    let pages = join_all(urls.into_iter().map(fetch)).await;
    let count = |page: &String| {
        let value = |name| page.lines().find_map(|line| line.strip_prefix(name));
        let watchers: f64 = value("etcd_debugging_mvcc_watcher_total ")?.parse().ok()?;
        // etcd prints counts of a million or more in exponent notation. Return the server ID too, because two URLs may
        // lead to the same member.
        Some((value("etcd_server_id{")?.to_owned(), watchers.to_string().parse().ok()?))
    };
    pages.iter().flatten().filter_map(count).collect::<BTreeMap<_, _>>().into_values().collect()
}
