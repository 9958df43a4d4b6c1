//! Restores from the archive, and compares the result with the model.

use bytes::Bytes;
use tailwater_archive::{Archive, ArchiveError, Damage, Directory, Stretch, Target};
use tailwater_eventlog::{EventLog, EventLogConfig};
use tailwater_model::{KeyRange, Revision};

use super::World;
use super::model::{State, unreadable};
use crate::violation::{Checked, Guarantee, Violation, broken, check};

/// Number of random revisions that each world restores.
const RESTORES: usize = 25;

pub(super) fn failed(error: &ArchiveError) -> Violation {
    Violation { guarantee: Guarantee::Archived, what: error.to_string() }
}

pub(super) async fn judge(world: &World) -> Checked {
    let incarnations = world.archive.summary().await.map_err(|error| failed(&error))?;
    let [incarnation] = &incarnations[..] else {
        return broken(Guarantee::Archived, format!("expected one incarnation, found {incarnations:?}"));
    };
    let stretches = &incarnation.stretches;
    world.trace(|| format!("{stretches:?}"));
    let last = Revision(world.history.borrow().last().map_or(0, |state| state.revision));
    let is_complete =
        stretches.last().is_some_and(|it| it.last.revision == last) && (world.compacts || stretches.len() == 1);
    check(is_complete, Guarantee::Archived, || {
        format!("unexpected restorable ranges at revision {last}: {stretches:?}")
    })?;
    let damaged = world.archive.check().await.map_err(|error| failed(&error))?;
    damaged.first().map_or(Ok(()), |error| Err(failed(error)))?;
    {
        let mut report = world.report.borrow_mut();
        report.revisions = last.0.unsigned_abs();
        report.gaps = stretches.len() as u64 - 1;
        report.bases = stretches.iter().map(|stretch| stretch.bases).sum();
    }
    compare(
        world,
        &restore(world, &world.archive, Target::Latest).await?.map_err(|error| failed(&error))?,
        last,
        false,
    )?;
    while world.report.borrow().restored < RESTORES as u64 {
        let revision = Revision(1 + world.index(usize::try_from(last.0).expect("few revisions")) as i64);
        check_revision(world, stretches, revision).await?;
    }
    check_damage(world, last).await
}

async fn check_revision(world: &World, stretches: &[Stretch], revision: Revision) -> Checked {
    let holder = stretches.iter().position(|it| (it.first.revision..=it.last.revision).contains(&revision));
    match (restore(world, &world.archive, Target::Revision(revision)).await?, holder) {
        (Ok(state), Some(holder)) => {
            let is_before_gap = holder + 1 < stretches.len() && stretches[holder].last.revision == revision;
            compare(world, &state, revision, is_before_gap)?;
            let mut report = world.report.borrow_mut();
            report.restored += 1;
            report.with_leases_and_users += u64::from(state.has_leases_and_users());
            Ok(())
        }
        (Err(ArchiveError::Gap { .. } | ArchiveError::TooOld(_)), None) => Ok(()),
        (Err(error), _) => Err(failed(&error)),
        (Ok(_), None) => {
            broken(Guarantee::Archived, format!("revision {revision} was restored, but is outside {stretches:?}"))
        }
    }
}

/// Damages one segment. The archive must report that segment, and restore everything that doesn't depend on it.
async fn check_damage(world: &World, last: Revision) -> Checked {
    let mut names: Vec<String> =
        world.store.objects().keys().filter(|name| name.contains("/segments/")).cloned().collect();
    // Skip the last segment, because its loss can't be detected.
    names.pop();
    let name = names.swap_remove(world.index(names.len()));
    let mut object = world.store.objects().remove(&name).unwrap_or_default().to_vec();
    let at = 13 + world.index(object.len() - 13);
    let kind = world.index(4);
    let expected = match kind {
        0 => Damage::Missing,
        1 => Damage::Cut { found: at as u64, wanted: (at + object.split_off(at).len()) as u64 },
        2 => {
            object[at] ^= 1 << world.index(8);
            Damage::Changed("checksum mismatch")
        }
        _ => {
            object[4] = 2;
            Damage::Newer(2)
        }
    };
    if expected != Damage::Missing {
        world.store.objects().insert(name.clone(), Bytes::from(object));
    }
    let told = ArchiveError::Object { name, damage: expected }.to_string();
    world.trace(|| told.clone());
    let found = world.archive.check().await.map_err(|error| failed(&error))?;
    check(found.iter().all(|error| error.to_string() == told), Guarantee::Archived, || {
        format!("{told}, not {found:?}")
    })?;
    for _ in 0..4 {
        let revision = Revision(1 + world.index(usize::try_from(last.0).expect("few revisions")) as i64);
        match restore(world, &world.archive, Target::Revision(revision)).await? {
            Ok(state) => compare(world, &state, revision, true)?,
            Err(ArchiveError::Stopped { cause, reached, .. }) if cause.to_string() == told && found.len() == 1 => {
                let before = restore(world, &world.archive, Target::Revision(reached.revision)).await?;
                compare(world, &before.map_err(|error| failed(&error))?, reached.revision, true)?;
            }
            // The oldest base can't be restored exactly without this segment.
            Err(error) if error.to_string() == told && found.len() == 1 => {}
            Err(ArchiveError::Gap { .. } | ArchiveError::TooOld(_)) => {}
            Err(error) => return Err(failed(&error)),
        }
    }
    Ok(())
}

/// Restores into a store, and reads back the state that a member would see.
pub(super) async fn restore(world: &World, archive: &Archive, target: Target) -> Checked<Result<State, ArchiveError>> {
    let path = world.root.join("restored");
    let replayed = match archive.replay((None, target), &KeyRange::all(), || Directory::new(&path)).await {
        Ok(replayed) => replayed,
        Err(error) => return Ok(Err(error)),
    };
    replayed.finish(0, None).map_err(unreadable)?;
    let opened = EventLog::open(&EventLogConfig { path, memtable_bytes: 1 << 20, block_cache_bytes: 1 << 20 });
    opened.and_then(|(log, _)| State::read(&log)).map(Ok).map_err(unreadable)
}

/// Checks that `found` is the model's last state at `revision`. At the end of the archived history, an earlier state
/// with the same revision is also accepted.
pub(super) fn compare(world: &World, found: &State, revision: Revision, may_break_off: bool) -> Checked {
    let history = world.history.borrow();
    let states: Vec<&State> = history.iter().filter(|state| state.revision == revision.0).collect();
    let is_same = if may_break_off { states.contains(&found) } else { states.last() == Some(&found) };
    check(is_same, Guarantee::Archived, || {
        format!("revision {revision} was {:?}, but was restored as {found:?}", states.last())
    })
}
