//! Reports the leader's commit index to every member. Raft doesn't do this: its heartbeats cover only the entries that
//! the follower has acknowledged, so a follower that receives no entries would appear to be up to date.
//!
//! The report is carried in heartbeat fields that raft doesn't use.
//!
//! | field | holds |
//! |---|---|
//! | `index` | the leader's commit index |
//! | `commit_term` | [`UpstreamLag::age`] in milliseconds; all ones if unknown |
//! | `request_snapshot` | [`UpstreamLag::stalled`] in milliseconds |
//! | `reject` | [`UpstreamLag::is_unreachable`] |

use std::time::Duration;

use raft::eraftpb::{Message, MessageType};
use tailwater_model::{Position, Term};

use super::driver::Driver;
use crate::status::{LeaderReport, UpstreamLag};

fn is_heartbeat(message: &Message) -> bool {
    message.msg_type() == MessageType::MsgHeartbeat
}

fn milliseconds(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

impl Driver {
    fn own_lag(&self) -> UpstreamLag {
        let lag = *self.shared.upstream_lag.lock();
        UpstreamLag { age: lag.age.filter(|_| self.core.knows_all_commits()), ..lag }
    }

    /// Adds this leader's report to its heartbeats.
    pub(super) fn write_report(&self, messages: &mut [Message]) {
        for heartbeat in messages.iter_mut().filter(|message| is_heartbeat(message)) {
            let lag = self.own_lag();
            heartbeat.index = self.core.committed();
            heartbeat.commit_term = lag.age.map_or(u64::MAX, milliseconds);
            heartbeat.request_snapshot = milliseconds(lag.stalled);
            heartbeat.reject = lag.is_unreachable;
        }
    }

    /// Reads the report from a message if it is a heartbeat from the current term or a later one.
    pub(super) fn read_report(&mut self, message: &Message) {
        if is_heartbeat(message) && message.term >= self.core.standing().term.0 {
            let upstream = UpstreamLag {
                age: (message.commit_term != u64::MAX).then(|| Duration::from_millis(message.commit_term)),
                stalled: Duration::from_millis(message.request_snapshot),
                is_unreachable: message.reject,
            };
            self.publish_report(Term(message.term), message.index.max(message.commit), upstream);
        }
    }

    /// Generates the report locally if this member is the leader, or if its leader has gone silent.
    pub(super) fn report_to_self(&mut self) {
        let standing = self.core.standing();
        if standing.is_leader {
            self.publish_report(standing.term, self.core.committed(), self.own_lag());
        } else if self.core.has_silent_leader() {
            self.publish_report(standing.term, 0, UpstreamLag { is_unreachable: true, ..UpstreamLag::default() });
        }
    }

    fn publish_report(&mut self, term: Term, committed: u64, upstream: UpstreamLag) {
        self.is_upstream_unreachable = upstream.is_unreachable;
        let mut report = self.shared.leader_report.lock();
        *report = LeaderReport { number: report.number + 1, term, committed: Position(committed), upstream };
    }
}
