//! The checks that run before a move or an undo. They only report their findings, and don't change anything.

use std::sync::Arc;
use std::time::Duration;

use tailwater_api::etcdserverpb::{self as pb, AlarmType};
use tailwater_api::mirror::Lease;
use tailwater_model::{AlarmKind, Fact};
use tokio::time::{Instant, sleep, timeout};

use super::{Failed, clients};
use crate::mirror::Shared;
use crate::report::Side;
use crate::source::poll;
use crate::source::session::Session;
use crate::standby::Fed;
use crate::{CallError, Etcd, Trouble, standby};

/// How long a job waits for a connection to an etcd, or for a follower to catch up.
pub(super) const PATIENCE: Duration = Duration::from_secs(15);
/// etcd's default quota. etcd 3.5 doesn't report its own.
const QUOTA_BYTES_USUAL: i64 = 2 << 30;
/// The minimum free space required on the source. In etcd 3.5, a request that exceeds the quota raises NOSPACE, which
/// replaces the fence. This margin is larger than etcd's recommended maximum request size.
const ROOM_BYTES_MIN: i64 = 12 << 20;
/// How long to wait before a move after seeing another mirror's fence. If that mirror has taken over and its fence is
/// disarmed, it raises the fence again within this time, even if it must elect a leader first.
const RIVAL_WAIT: Duration = Duration::from_secs(10);
/// How long to measure the standby's write rate.
const MEASURED_FOR: Duration = Duration::from_secs(1);
/// The measured rate is divided by this factor before it is reported, because real writes are more expensive and the
/// standby needs headroom to catch up.
const PROMISED_PART: u32 = 3;

/// Checks that the cell can take over from the source, and returns the session that was checked.
pub(super) async fn for_move(shared: &Shared) -> Result<Arc<Session>, Failed> {
    let say = |line| shared.jobs.say(line);
    let session = session(shared).await?;
    let etcd = &session.etcd;
    poll::once(shared, &session).await?;
    let status = etcd.status().await?;
    let (_, leases) = shared.consensus.lease_table().await?;
    let version = status.version.escape_debug();
    let size = mebibytes(status.db_size);
    say(format!("The source is etcd {version} at {}, with {size} and {} leases.", etcd.url, leases.len()));
    let obstacles = obstacles(shared, &status);
    if !obstacles.is_empty() {
        return Err(Failed::Blocked(obstacles));
    }
    if status.db_size_quota == 0 {
        say(format!(
            "This etcd doesn't report its quota. At least {} of the quota must be free.",
            mebibytes(ROOM_BYTES_MIN)
        ));
    }
    shared.match_users_for_move(&session).await?;
    clients::find(shared, &session).await?;
    let (revision, lag) = catch_up(shared, &session).await?;
    match shared.compare_all(etcd, revision).await {
        Err(Trouble::OtherHistory(reason)) => {
            // End the session. The next one repeats the comparison, finds the same difference, and starts a new copy.
            session.ended.cancel();
            return Err(Failed::blocked(format!("The etcd will be copied again, because {reason}.")));
        }
        proof => say(format!("The data is equal: {}.", proof?)),
    }
    let pause = lag + expected_work(shared, etcd, &leases).await?;
    say(format!(
        "The move fences the etcd with a CORRUPT alarm. Writes should wait about {} ms.",
        pause.as_millis() + 1
    ));
    if shared.state().standby_urls.is_empty() {
        say("There is no standby, so `tailwater move --undo` will need one first.".into())
    } else {
        measure_standby(shared, &standby(shared).await?).await?
    }
    Ok(session)
}

/// Waits for a connection to the source.
pub(super) async fn session(shared: &Shared) -> Result<Arc<Session>, Failed> {
    let mut sessions = shared.session.subscribe();
    let found = timeout(PATIENCE, sessions.wait_for(Option::is_some)).await.ok().and_then(|found| found.ok()?.clone());
    found.ok_or_else(|| problem(shared, Side::Source))
}

/// Checks that the standby can take over from the cell.
pub(super) async fn for_undo(shared: &Shared) -> Result<(), Failed> {
    if shared.state().standby_urls.is_empty() {
        return Err(Failed::blocked(
            "There is no standby. Restore a snapshot into a new etcd, and specify it with --standby.",
        ));
    }
    let fed = standby(shared).await?;
    clients::warn_of_problems(shared);
    shared.check_users_for_undo(&fed.etcd).await?;
    match shared.compare_all(&fed.etcd, fed.revision).await {
        Err(trouble @ Trouble::OtherHistory(_)) => return Err(Failed::blocked(standby::describe(&trouble))),
        proof => shared.jobs.say(format!("The standby's data is equal: {}.", proof?)),
    }
    measure_standby(shared, &fed).await
}

fn obstacles(shared: &Shared, source: &pb::StatusResponse) -> Vec<String> {
    let mut found = Vec::new();
    for alarm in shared.own_alarms() {
        found.push(format!("A {} alarm is raised. See `etcdctl alarm list`.", alarm.alarm().as_str_name()));
    }
    if shared.saw_foreign_fence.lock().is_some_and(|seen| seen.elapsed() < RIVAL_WAIT) {
        found.push(format!(
            "Another mirror has fenced the etcd within the last {RIVAL_WAIT:?}. Run the move on only one of them."
        ));
    }
    let quota = if source.db_size_quota == 0 { QUOTA_BYTES_USUAL } else { source.db_size_quota };
    if (0..ROOM_BYTES_MIN).contains(&(quota - source.db_size)) {
        found.push("The etcd has almost reached its quota. Compact and defragment it, or raise the quota.".into());
    }
    let bytes = shared.consensus.status().disk_bytes;
    let quota = shared.config.quota_bytes;
    if quota > 0 && bytes >= quota {
        found.push("The data exceeds this cluster's quota. Raise --quota-backend-bytes on its members.".into());
    }
    found
}

/// Waits until the cell has reached the source's current revision. Returns that revision and the time taken.
pub(super) async fn catch_up(shared: &Shared, session: &Session) -> Result<(i64, Duration), Failed> {
    let revision = poll::current_revision(shared, session).await?;
    let begun = Instant::now();
    let reached = timeout(PATIENCE, shared.until(|view| view.log.revision.0 >= revision)).await;
    reached.map_err(|_| Failed::Interrupted("this cluster is far behind the etcd".into()))?;
    Ok((revision, begun.elapsed()))
}

/// Times the calls that an attempt makes while writes are paused. The attempt's two raft entries are estimated as two
/// barriers plus two writes to the etcd, which cost about the same.
async fn expected_work(shared: &Shared, etcd: &Etcd, leases: &[Lease]) -> Result<Duration, Failed> {
    let begun = Instant::now();
    for _ in 0..2 {
        shared.consensus.barrier().await?;
        etcd.write_nothing().await?;
    }
    etcd.write_nothing().await?;
    etcd.revision().await?;
    etcd.leases(leases).await?;
    Ok(begun.elapsed())
}

/// Waits until replication to the standby is running.
async fn standby(shared: &Shared) -> Result<Fed, Failed> {
    let mut fed = shared.fed.subscribe();
    let urls = shared.state().standby_urls.clone();
    let found =
        timeout(PATIENCE, fed.wait_for(|fed| fed.as_ref().is_some_and(|fed| urls.contains(&fed.etcd.url)))).await;
    found.ok().and_then(|found| found.ok()?.clone()).ok_or_else(|| problem(shared, Side::Standby))
}

async fn measure_standby(shared: &Shared, fed: &Fed) -> Result<(), Failed> {
    let rate = writes_per_second(&fed.etcd).await? / PROMISED_PART;
    // Allow some time, because an earlier problem isn't cleared until the standby has caught up.
    let deadline = Instant::now() + PATIENCE;
    while let Some(problem) = shared.problem(Side::Standby) {
        if Instant::now() >= deadline {
            return Err(Failed::blocked(problem));
        }
        sleep(MEASURED_FOR / 10).await;
    }
    shared.jobs.say(format!("The standby at {} can follow {rate} writes a second.", fed.etcd.url));
    Ok(())
}

async fn writes_per_second(etcd: &Etcd) -> Result<u32, CallError> {
    let end = Instant::now() + MEASURED_FOR;
    let mut writes = 0;
    while Instant::now() < end {
        etcd.write_nothing().await?;
        writes += 1;
    }
    Ok(writes)
}

fn problem(shared: &Shared, side: Side) -> Failed {
    shared.problem(side).map_or_else(|| Failed::Interrupted("the etcd is not connected yet".into()), Failed::blocked)
}

fn mebibytes(bytes: i64) -> String {
    format!("{} MiB", bytes.unsigned_abs().div_ceil(1 << 20))
}

impl Shared {
    /// Returns the alarms that are raised in the cell, including those that came from the source.
    pub(crate) fn own_alarms(&self) -> Vec<pb::AlarmMember> {
        let facts = self.history().tail.snapshot().1.into_iter();
        let alarms = facts.flat_map(|fact| if let Fact::Alarms(alarms) = fact { alarms } else { Vec::new() });
        let kind = |kind| if kind == AlarmKind::Corrupt { AlarmType::Corrupt } else { AlarmType::Nospace };
        alarms.map(|alarm| pb::AlarmMember { member_id: alarm.member.0, alarm: kind(alarm.kind) as i32 }).collect()
    }
}
