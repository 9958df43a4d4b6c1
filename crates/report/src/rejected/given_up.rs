//! Reports that a fanout discarded its state because its source's history is different or has diverged.

use tailwater_fanout::ReadSnapshot;
use tailwater_model::{MemberId, Position};
use tailwater_transport::RejectedNode;

use super::{Known, OTHER_HISTORY, seconds_now};

/// How long a discarded state continues to be reported, in seconds. The fanout recovers quickly, but clients may still
/// hold data from the old state.
const TOLD_FOR: u64 = 3600;

/// Detects a discarded state by comparing successive snapshots of a fanout.
pub struct GivenUp {
    known: Known,
    id: MemberId,
    name: String,
    /// How many times the fanout has discarded its state, and its last position.
    seen: (u64, Position),
    last: Option<RejectedNode>,
}

impl GivenUp {
    /// Watches the fanout with this ID and name.
    pub fn new(known: Known, id: MemberId, name: String) -> Self {
        Self { known, id, name, seen: (0, Position(0)), last: None }
    }

    /// Checks the current snapshot. `source` is the node that the fanout reads from.
    pub fn look(&mut self, snapshot: &ReadSnapshot, source: MemberId) {
        let now = seconds_now();
        self.look_at(snapshot, source, now);
        self.known.note(self.last.iter().cloned().collect(), now);
    }

    fn look_at(&mut self, snapshot: &ReadSnapshot, source: MemberId, seconds: u64) {
        let log_history = snapshot.history_number;
        let position = snapshot.cursor.position;
        let (seen, before) = std::mem::replace(&mut self.seen, (log_history, position));
        if log_history > seen {
            let reason = "its source has another history, so it gave up its state and took over that of the source";
            self.last = Some(RejectedNode {
                id: self.id,
                name: self.name.clone(),
                kind: OTHER_HISTORY.into(),
                reason: reason.into(),
                position: before,
                other_goes_on: true,
                since: seconds,
                ..Default::default()
            });
        }
        self.last.take_if(|rejection| seconds.saturating_sub(rejection.since) >= TOLD_FOR);
        let Some(rejection) = &mut self.last else { return };
        if rejection.other_position == Position(0) && position != rejection.position {
            // This is the first state from the new history.
            rejection.other_id = source;
            rejection.other_position = position;
            let name = snapshot.members.iter().find(|member| member.id == source).map(|member| member.name.clone());
            rejection.other_name = name.unwrap_or_default();
        }
    }
}

#[cfg(test)]
mod tests {
    use tailwater_model::Cursor;

    use super::*;

    #[test]
    fn discarded_state_is_reported_for_an_hour() {
        let mut given_up = GivenUp::new(Known::default(), MemberId(5), "f1".into());
        let mut look = |log_history, position, seconds| {
            let cursor = Cursor { position: Position(position), ..Default::default() };
            let snapshot = ReadSnapshot { history_number: log_history, cursor, ..Default::default() };
            given_up.look_at(&snapshot, MemberId(7), seconds);
            let rejection = given_up.last.as_ref()?;
            Some((rejection.position.0, rejection.other_position.0, rejection.other_id.0))
        };
        assert_eq!((look(0, 0, 0), look(0, 90, 1)), (None, None));
        assert_eq!(look(1, 90, 2), Some((90, 0, 0)), "the next state is on its way");
        assert_eq!(look(1, 40, 3), Some((90, 40, 7)));
        assert_eq!(look(1, 95, 4), Some((90, 40, 7)));
        assert_eq!(look(1, 99, 3700), None);
    }
}
