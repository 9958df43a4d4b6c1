//! The fence: a CORRUPT alarm in the source. It stops every write, compaction and lease expiry there, lets reads go on,
//! and survives restarts. It is an entry in etcd's own log, so the revision after it is final.
//!
//! The alarm's member ID is a *mark* that differs with each attempt. A late call that lifts an old fence therefore
//! can't lift the current one.

use tailwater_api::etcdserverpb::{AlarmMember, AlarmType};
use tailwater_api::mirror::{Phase, State};

/// The fence of the state's attempt.
pub(crate) fn current(state: &State) -> AlarmMember {
    AlarmMember { member_id: state.mark_base.wrapping_add(state.attempt), alarm: AlarmType::Corrupt as i32 }
}

/// Returns the attempt that raised `alarm`, or `None` if the alarm is not one of this cell's fences.
pub(crate) fn attempt_of(state: &State, alarm: &AlarmMember) -> Option<u64> {
    let attempt = alarm.member_id.wrapping_sub(state.mark_base);
    // A former leader must recognize the fences of attempts that it hasn't heard of.
    (alarm.alarm == AlarmType::Corrupt as i32 && (1..=u64::from(u32::MAX)).contains(&attempt)).then_some(attempt)
}

/// Whether `alarm` is the fence of an attempt that was abandoned. The answer is safe even if `state` is outdated.
pub(crate) fn is_abandoned(state: &State, alarm: &AlarmMember) -> bool {
    attempt_of(state, alarm).is_some_and(|attempt| match state.phase() {
        Phase::Following => attempt <= state.attempt,
        Phase::Closing => attempt < state.attempt,
        _ => false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_fences_of_abandoned_attempts_may_be_lifted() {
        let state =
            |phase: Phase, attempt| State { phase: phase as i32, attempt, mark_base: u64::MAX, ..Default::default() };
        let fence = current(&state(Phase::Closing, 2));
        let lifts = |phase, attempt| is_abandoned(&state(phase, attempt), &fence);
        assert!(lifts(Phase::Following, 2) && lifts(Phase::Closing, 3));
        assert!(!lifts(Phase::Following, 1) && !lifts(Phase::Closing, 2) && !lifts(Phase::Moved, 3));
        let real = AlarmMember { member_id: 0x8e9e_05c5_2164_694d, ..fence };
        let no_space = AlarmMember { alarm: AlarmType::Nospace as i32, ..fence };
        assert!([real, no_space].iter().all(|alarm| attempt_of(&state(Phase::Following, 9), alarm).is_none()));
    }
}
