//! Worlds in which, during the storm, someone deletes random sets of objects and the members' clocks jump.
//!
//! Copies of the object store taken during the storm must be restorable exactly as `check` and `list` report.
//! `list` is exempt where `check` finds a replaced segment. Within 90 s of the last accident, the latest point must be
//! restorable without operator intervention. The writers must also detect a hung object store.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join3};
use tailwater_archive::{Archive, ArchiveError, Damage, Retention, Target};
use tailwater_model::Revision;
use tokio::time::sleep;

use super::cell;
use super::oracle::{compare, failed, restore};
use super::{ArchiveReport, World, model, storm};
use crate::Sink;
use crate::processes::MEMBERS;
use crate::stage::Stage;
use crate::violation::{Checked, Guarantee, check};

/// Time allowed for a repair. A writer reviews the archive once a minute, and may first have to take over from another
/// writer.
const REPAIR_WITHIN: Duration = Duration::from_secs(90);
/// Time allowed for a writer to report a problem, which it does once the lag reaches 30 s. An idle writer only detects
/// the lag when it sends a heartbeat.
const NOTICE_WITHIN: Duration = Duration::from_secs(55);
const EMPTY_SEGMENT_BYTES_MAX: usize = 600;
const COUNT_SECONDS: u64 = 10;
const WEEK: Duration = Duration::from_secs(7 * 24 * 3600);
const CLOCK_ERRORS_MS: [i64; 5] = [0, 7_200_000, -7_200_000, 365 * 86_400_000, -365 * 86_400_000];

/// Like [`super::run_archive`], but objects are also lost and clocks are wrong. In the report, `restored` counts the
/// trial restores from copies of the object store, and `gaps` counts the incomplete copies.
///
/// # Errors
/// Fails if the temporary directory or the runtime can't be created.
pub fn run_archive_accidents(seed: u64, sink: Option<Sink>) -> std::io::Result<ArchiveReport> {
    Stage::run(seed, sink, async |stage| {
        let mut world = World::new(stage);
        world.retention.age.get_or_insert(WEEK);
        world.store.list_truly();
        world.run(play).await
    })
}

async fn play(world: &Rc<World>) -> Checked {
    let acts = async {
        let ((), written, copies) = join3(storm(world), model::run_client(world), accidents(world)).await;
        written?;
        sleep(REPAIR_WITHIN).await;
        let repaired = copy(world);
        let last = world.history.borrow().last().map_or(0, |state| state.revision);
        check_repaired(world, &repaired, Revision(last)).await?;
        check_standbys(world).await?;
        check_full_store(world).await?;
        check_problems(world).await.map(|()| copies)
    };
    let copies = tokio::select! {
        biased;
        violation = cell::run(world) => return Err(violation),
        checked = acts => checked?,
    };
    for copy in &copies {
        check_claims(world, copy).await?;
    }
    Ok(())
}

fn copy(world: &World) -> Archive {
    Archive::new(Arc::new(world.store.copy()), world.keys.clone())
}

/// Returns the copies of the archive that were taken after each accident.
async fn accidents(world: &World) -> Vec<Archive> {
    let mut copies = Vec::new();
    while world.is_stormy.get() {
        sleep(world.millis(100, 8000)).await;
        world.report.borrow_mut().faults += 1;
        if world.chance(500) {
            let member = world.index(MEMBERS);
            let error_ms = CLOCK_ERRORS_MS[world.index(CLOCK_ERRORS_MS.len())];
            world.trace(|| format!("the clock of member {member} is {error_ms} ms ahead"));
            world.clock_errors[member].set(error_ms);
        } else {
            delete_some(world);
        }
        copies.push(copy(world));
    }
    copies
}

fn delete_some(world: &World) {
    let kind = ["", "", "life-", "segments", "segments", "parts", "bases", "lives"][world.index(8)];
    let mut names: Vec<String> = world.store.objects().keys().filter(|name| name.contains(kind)).cloned().collect();
    match world.index(5) {
        0 => names.retain(|_| world.chance(30)),
        1 => names.retain(|_| world.chance(400)),
        2 => names.truncate(world.index(names.len() + 1)),
        3 => names = names.split_off(names.len().saturating_sub(1 + world.index(5))),
        _ => {}
    }
    world.trace(|| format!("deleting {names:?}"));
    world.store.objects().retain(|name, _| !names.contains(name));
}

/// Restores the first and last revisions of the newest range that the archive lists. If verification finds no problems,
/// the last revision is restored by requesting the latest point.
async fn check_claims(world: &World, archive: &Archive) -> Checked {
    let verdict = archive.verify().await.map_err(|error| failed(&error))?;
    let incarnations = archive.summary().await.map_err(|error| failed(&error))?;
    world.trace(|| format!("{verdict:?}; {incarnations:?}"));
    let listed = incarnations
        .last()
        .and_then(|incarnation| incarnation.stretches.last())
        .map(|it| [it.first.revision, it.last.revision]);
    let mut claims: Vec<_> =
        listed.into_iter().flatten().map(|revision| (Target::Revision(revision), revision)).collect();
    if verdict.findings.is_empty() {
        check(listed.is_some(), Guarantee::Archived, || {
            format!("the check found no problem in an archive with {incarnations:?}")
        })?;
        claims[1].0 = Target::Latest;
    } else {
        world.report.borrow_mut().gaps += 1;
    }
    // Listing only looks at names, so it can't detect that a writer has replaced a deleted segment with a different
    // one.
    if verdict.findings.iter().any(|it| matches!(it, ArchiveError::Object { damage: Damage::Foreign, .. })) {
        return Ok(());
    }
    for (target, revision) in claims {
        compare(world, &restore(world, archive, target).await?.map_err(|error| failed(&error))?, revision, true)?;
        world.report.borrow_mut().restored += 1;
    }
    Ok(())
}

/// Checks that the archive's latest point restores correctly, and that pruning keeps that point and removes all damage.
async fn check_repaired(world: &World, archive: &Archive, last: Revision) -> Checked {
    world.report.borrow_mut().revisions = last.0.unsigned_abs();
    let Retention { age, bytes } = world.retention;
    let has_expired = world.store.objects().keys().any(|name| name.ends_with("kept"));
    check(!has_expired || (age, bytes) != (Some(WEEK), None), Guarantee::Archived, || {
        "history expired despite a retention of one week".into()
    })?;
    let is_right = async || {
        compare(world, &restore(world, archive, Target::Latest).await?.map_err(|error| failed(&error))?, last, false)
    };
    is_right().await?;
    let pruned = async {
        if let Some(expiry) = archive.plan_expiry(Retention { age: Some(Duration::ZERO), bytes: None }, None).await? {
            archive.expire(&expiry).await?;
        }
        archive.check().await?.pop().map_or(Ok(()), Err)
    };
    pruned.await.map_err(|error| failed(&error))?;
    is_right().await
}

/// Checks the waiting writers' request rate. While the client writes, each may send one request per second, and look
/// for a later incarnation every five seconds.
async fn check_standbys(world: &World) -> Checked {
    world.is_stormy.set(true);
    world.store.take_requests();
    let counting = async {
        sleep(Duration::from_secs(COUNT_SECONDS)).await;
        world.is_stormy.set(false);
        world.store.take_requests()
    };
    let (written, mut requests) = join(model::run_client(world), counting).await;
    requests.sort_unstable();
    // A compaction may leave a gap, after which the waiting writers send extra requests to inspect the archive.
    let is_cheap = world.compacts || requests[MEMBERS - 2] <= COUNT_SECONDS * 6 / 5 + 1;
    written.and(check(is_cheap, Guarantee::Archived, || format!("{requests:?} requests in {COUNT_SECONDS} s")))
}

/// Checks recovery from a full object store. Changes that didn't fit must be replaced by a new base once their
/// retention period has passed.
async fn check_full_store(world: &World) -> Checked {
    let Some(age) = world.retention.age.filter(|age| *age < WEEK) else { return Ok(()) };
    world.store.limit_segments(EMPTY_SEGMENT_BYTES_MAX);
    world.is_stormy.set(true);
    let stopping = async {
        sleep(Duration::from_secs(1)).await;
        world.is_stormy.set(false);
    };
    join(model::run_client(world), stopping).await.0?;
    sleep(age * 3 + REPAIR_WITHIN).await;
    let last = world.history.borrow().last().map_or(0, |state| state.revision);
    check_repaired(world, &copy(world), Revision(last)).await
}

/// Checks the writers' lag. Despite any clock jumps, it must be low now, and must grow once the object store hangs.
async fn check_problems(world: &World) -> Checked {
    let problems = || world.problems.borrow().clone();
    check(problems().iter().all(Option::is_none), Guarantee::Archived, || format!("{:?} remain", problems()))?;
    world.store.hang();
    sleep(NOTICE_WITHIN).await;
    check(problems().iter().all(Option::is_some), Guarantee::Archived, || {
        format!("while the store hangs, the writers report {:?}", problems())
    })
}
