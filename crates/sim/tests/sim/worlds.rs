//! Runs worlds of one cell with its fanouts.

use tailwater_sim::{Bug, WorldConfig, run};

use crate::fresh_seeds;
use crate::planted::assert_found;

/// Operations per world, sized for debug builds.
const OPERATIONS: u64 = 300;

/// Each planted bug must be found within this many seeds.
const SEEDS_OF_A_BUG: u64 = 300;

pub(crate) fn config(seed: u64) -> WorldConfig {
    WorldConfig { seed, operations: OPERATIONS, bug: None }
}

#[test]
fn the_same_seed_gives_the_same_history() {
    for seed in [1, 2] {
        let (first, second) = (run(config(seed), None).unwrap(), run(config(seed), None).unwrap());
        assert_eq!(first, second, "seed {seed}");
        assert_eq!(first.violation, None, "seed {seed}");
    }
}

#[test]
fn all_guarantees_hold() {
    let (mut follow_ups, mut resumed, mut questions) = (0, 0, 0);
    for seed in (1..=10).chain(fresh_seeds(3, 200)) {
        let report = run(config(seed), None).unwrap();
        assert_eq!(report.violation, None, "make sim SEED={seed} OPERATIONS={OPERATIONS}");
        assert!(report.answered > 0 && report.revisions > 0, "seed {seed}: {report:?}");
        follow_ups += report.follow_ups;
        resumed += report.resumed;
        questions += report.questions;
    }
    assert!(questions > 0, "no read has gone through a follower");
    assert!(follow_ups > 0 && resumed > 0, "{follow_ups} follow-ups, and {resumed} quiet watches resumed");
}

/// Returns a seed that finds `bug`.
fn stored_seed(bug: Bug) -> u64 {
    match bug {
        Bug::AnswerBeforeQuorum => 37,
        Bug::VoteAfterCutLog => 4,
        Bug::StaleRead => 2,
        Bug::ProgressTooEarly => 8,
        Bug::ProgressTooLow => 1,
        Bug::ProposedTwice => 3,
        Bug::ResumesBehind => 1,
        Bug::StateBeforeNumbers => 1,
        Bug::FrameLost => 1,
        Bug::TermUsedTwice => 1,
        Bug::CursorWithoutTerm => 1,
        Bug::LossUntold => 4,
        Bug::EmptiedVotes => 8,
        Bug::NotCompared => 1,
        Bug::Outvoted => 1,
        Bug::CommitForgotten => 1,
        Bug::SlowLeader => 4,
        Bug::AddVoterFirst => 6,
        Bug::PromoteEarly => 8,
        Bug::FoundWhenSilent => 1,
        Bug::StateStaysNew => 1,
        Bug::NoProof => 8,
        Bug::LeaderMeansFresh => 5,
        Bug::HeartbeatMeansFresh => 9,
        Bug::FollowUpAhead => 28,
        Bug::DeletesForgotten => 4,
        Bug::ResumesByKey => 5,
        Bug::LeaseEndsEarly => 4,
        Bug::LeaderToldOnce => 1,
        Bug::WrongPrevious => 2,
        Bug::ReadJoinsQuestion => 1,
        Bug::TwoOfFiveConfirm => 15,
        Bug::NewLeaderConfirms => 1,
        Bug::RoleCopyConfirms => 9,
    }
}

#[test]
fn planted_bugs_are_found() {
    assert_found(&Bug::ALL, stored_seed, SEEDS_OF_A_BUG, |bug, seed| {
        // A state is copied only when the log was trimmed meanwhile.
        let operations = if bug == Bug::StateBeforeNumbers { 2 * OPERATIONS } else { OPERATIONS };
        run(WorldConfig { bug: Some(bug), seed, operations }, None).unwrap().violation
    });
}

/// Without a compaction, a wrong proof cancels nothing: the watcher only lacks the events.
#[test]
fn a_proof_that_overlooks_a_deleted_key_is_found() {
    assert_found(&[Bug::DeletesForgotten], stored_seed, SEEDS_OF_A_BUG, |bug, seed| {
        let found = run(WorldConfig { bug: Some(bug), ..config(seed) }, None).unwrap().violation;
        found.filter(|violation| violation.to_string().contains("put and deleted again"))
    });
}
