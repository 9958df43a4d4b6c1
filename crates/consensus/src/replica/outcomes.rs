//! The answers of the latest writes that had a request ID, with which a leader settles writes.
//!
//! Every member keeps them, only in memory. A command that has changed nothing isn't kept, because it may run again.
//!
//! Invariant: every command with an ID that has changed something after `complete_after` is in `writes`.

use std::collections::VecDeque;

use tailwater_api::etcdserverpb::{self as pb, request_op::Request, response_op::Response};
use tailwater_api::write::{RequestId, command::Command};
use tailwater_model::{Cursor, MemberId, Position, Revision, Term};
use tailwater_plane::settling::Settled;
use tailwater_state::{Answer, Applied};

/// Room for 131,072 puts.
const OUTCOME_BYTES_MAX: usize = (1 << 17) * size_of::<Write>();

pub(crate) struct Outcomes {
    /// In the order of the log.
    writes: VecDeque<Write>,
    complete_after: Position,
    bytes: usize,
    pub(crate) bytes_max: usize,
}

struct Write {
    position: Position,
    term: Term,
    sender: u64,
    number: u64,
    answer: Kept,
}

/// An answer. The two usual ones need no allocation.
enum Kept {
    Put(i64),
    TxnWithOnePut {
        succeeded: bool,
        revision: i64,
    },
    Other(Box<Answer>),
    /// The answer has stored values, which followers don't read.
    Missing,
}

/// What must be noted about a command before it is applied.
pub(super) struct Applying {
    id: RequestId,
    revision: Revision,
    /// What the command reads if it succeeds, and if it is a txn whose comparison fails.
    reads: [Reads; 2],
}

/// Where the answer to a branch may have stored values.
#[derive(Default)]
struct Reads {
    /// In the results of its own operations.
    itself: bool,
    /// In both branches of each txn that it contains.
    nested: Vec<[Reads; 2]>,
}

impl Applying {
    /// `revision` is that of the state before the command.
    pub(super) fn new(id: RequestId, command: &Command, revision: Revision) -> Self {
        let plain = |itself| [Reads { itself, nested: Vec::new() }, Reads::default()];
        let reads = match command {
            Command::Put(put) => plain(put.prev_kv),
            Command::DeleteRange(delete) => plain(delete.prev_kv),
            Command::Txn(txn) => Reads::of_txn(txn),
            _ => plain(false),
        };
        Self { id, revision, reads }
    }
}

impl Reads {
    fn of_txn(txn: &pb::TxnRequest) -> [Self; 2] {
        [Self::of_branch(&txn.success), Self::of_branch(&txn.failure)]
    }

    fn of_branch(branch: &[pb::RequestOp]) -> Self {
        let mut reads = Self::default();
        for request in branch.iter().filter_map(|operation| operation.request.as_ref()) {
            match request {
                Request::RequestRange(_) => reads.itself = true,
                Request::RequestPut(put) => reads.itself |= put.prev_kv,
                Request::RequestDeleteRange(delete) => reads.itself |= delete.prev_kv,
                Request::RequestTxn(inner) => reads.nested.push(Self::of_txn(inner)),
            }
        }
        reads
    }
}

impl Outcomes {
    pub(super) fn new(applied: Position) -> Self {
        Self { writes: VecDeque::new(), complete_after: applied, bytes: 0, bytes_max: OUTCOME_BYTES_MAX }
    }

    /// Records that the state has reached `position` without applying the entries.
    pub(super) fn skip_to(&mut self, position: Position) {
        self.complete_after = position;
    }

    /// Records a command that has succeeded, and has left the state at `now`.
    pub(super) fn add(&mut self, command: &Applying, answer: &Answer, now: Cursor) {
        let is_about_keys = matches!(answer, Answer::Put(_) | Answer::DeleteRange(_) | Answer::Txn(_));
        if is_about_keys && now.revision == command.revision {
            return;
        }
        let reads = match answer {
            Answer::Txn(txn) => has_read(&command.reads, txn),
            _ => command.reads[0].itself,
        };
        let answer = if reads { Kept::Missing } else { Kept::of(answer, now.revision.0) };
        self.bytes += answer.bytes();
        while self.bytes > self.bytes_max
            && let Some(oldest) = self.writes.pop_front()
        {
            self.bytes -= oldest.answer.bytes();
            self.complete_after = self.complete_after.max(oldest.position);
        }
        let RequestId { sender, number, .. } = command.id;
        self.writes.push_back(Write { position: now.position, term: now.term, sender, number, answer });
    }

    /// Tells what became of a command, for the state at `now`. `latest` is the last position that it can have, and
    /// `leader` the leader of `now.term`, if those are known. Returns `None` if the command may still be applied.
    pub(super) fn settle(
        &self,
        id: RequestId,
        latest: Option<Position>,
        now: Cursor,
        leader: Option<MemberId>,
    ) -> Option<Settled> {
        if id.history != now.history.0 {
            return Some(Settled::Unknown);
        }
        let first = self.writes.partition_point(|write| write.position.0 <= id.position);
        let mut candidates = self.writes.range(first..).take_while(|write| write.term.0 <= id.term);
        if let Some(write) = candidates.find(|write| (write.sender, write.number) == (id.sender, id.number)) {
            let applied = write.answer.whole().map(|answer| Applied { position: write.position, answer });
            return Some(applied.map_or(Settled::Unknown, Settled::Applied));
        }
        // A term has only one leader.
        if now.term.0 == id.term && leader.is_some_and(|leader| leader.0 != id.leader) {
            return Some(Settled::NoEffect);
        }
        let is_complete = self.complete_after.0 <= id.position;
        let is_over = now.term.0 > id.term || latest.is_some_and(|latest| latest <= now.position);
        is_over.then_some(if is_complete { Settled::NoEffect } else { Settled::Unknown })
    }
}

impl Kept {
    fn of(answer: &Answer, revision: i64) -> Self {
        match answer {
            Answer::Put(_) => Self::Put(revision),
            Answer::Txn(pb::TxnResponse { succeeded, responses, .. })
                if matches!(responses[..], [pb::ResponseOp { response: Some(Response::ResponsePut(_)) }]) =>
            {
                Self::TxnWithOnePut { succeeded: *succeeded, revision }
            }
            other => Self::Other(Box::new(other.clone())),
        }
    }

    fn whole(&self) -> Option<Answer> {
        let header = |revision| Some(pb::ResponseHeader { revision, ..Default::default() });
        let put = |revision| pb::PutResponse { header: header(revision), prev_kv: None };
        match *self {
            Self::Put(revision) => Some(Answer::Put(put(revision))),
            Self::TxnWithOnePut { succeeded, revision } => {
                let responses = vec![pb::ResponseOp { response: Some(Response::ResponsePut(put(revision))) }];
                Some(Answer::Txn(pb::TxnResponse { header: header(revision), succeeded, responses }))
            }
            Self::Other(ref answer) => Some(Answer::clone(answer)),
            Self::Missing => None,
        }
    }

    /// The memory of a write with this answer.
    fn bytes(&self) -> usize {
        let Self::Other(answer) = self else { return size_of::<Write>() };
        let operations = if let Answer::Txn(txn) = &**answer { operations(txn) } else { 0 };
        size_of::<Write>() + size_of::<Answer>() + operations * size_of::<pb::ResponseOp>()
    }
}

/// Whether any branch that a txn has taken reads stored values.
fn has_read([success, failure]: &[Reads; 2], txn: &pb::TxnResponse) -> bool {
    let taken = if txn.succeeded { success } else { failure };
    let answers = txn.responses.iter().filter_map(|operation| match &operation.response {
        Some(Response::ResponseTxn(inner)) => Some(inner),
        _ => None,
    });
    taken.itself || taken.nested.iter().zip(answers).any(|(reads, inner)| has_read(reads, inner))
}

fn operations(txn: &pb::TxnResponse) -> usize {
    let count = |operation: &pb::ResponseOp| match &operation.response {
        Some(Response::ResponseTxn(inner)) => 1 + operations(inner),
        _ => 1,
    };
    txn.responses.iter().map(count).sum()
}

#[cfg(test)]
mod tests {
    use tailwater_model::HistoryId;

    use super::*;

    const ID: RequestId = RequestId { sender: 9, number: 1, leader: 1, term: 5, history: 7, position: 10 };

    fn at(position: u64, term: u64) -> Cursor {
        Cursor { history: HistoryId(7), revision: Revision(3), position: Position(position), term: Term(term) }
    }

    fn put(outcomes: &mut Outcomes, number: u64, prev_kv: bool) {
        let command = Command::Put(pb::PutRequest { prev_kv, ..Default::default() });
        let applying = Applying::new(RequestId { number, ..ID }, &command, Revision(2));
        outcomes.add(&applying, &Answer::Put(pb::PutResponse::default()), at(10 + number, 5));
    }

    #[test]
    fn a_missing_write_had_no_effect_only_once_nobody_can_propose_it() {
        let outcomes = Outcomes::new(Position(10));
        assert!(outcomes.settle(ID, None, at(20, 5), Some(MemberId(1))).is_none());
        let refused_at = |position| outcomes.settle(ID, Some(Position(position)), at(20, 5), Some(MemberId(1)));
        assert!(refused_at(21).is_none());
        assert!(matches!(refused_at(20), Some(Settled::NoEffect)));
        assert!(outcomes.settle(ID, None, at(20, 4), Some(MemberId(2))).is_none());
        assert!(matches!(outcomes.settle(ID, None, at(20, 5), Some(MemberId(2))), Some(Settled::NoEffect)));
        assert!(matches!(outcomes.settle(ID, None, at(20, 6), None), Some(Settled::NoEffect)));
        assert!(matches!(
            outcomes.settle(RequestId { history: 8, ..ID }, None, at(20, 6), None),
            Some(Settled::Unknown)
        ));
    }

    #[test]
    fn a_start_a_copy_an_eviction_and_a_previous_value_leave_the_outcome_unknown() {
        let mut copied = Outcomes::new(Position(0));
        copied.skip_to(Position(11));
        let mut evicted = Outcomes { bytes_max: size_of::<Write>(), ..Outcomes::new(Position(0)) };
        put(&mut evicted, 1, false);
        assert!(matches!(evicted.settle(ID, None, at(20, 6), None), Some(Settled::Applied(_))));
        put(&mut evicted, 2, false);
        let mut read = Outcomes::new(Position(0));
        put(&mut read, 1, true);
        for outcomes in [Outcomes::new(Position(11)), copied, evicted, read] {
            assert!(matches!(outcomes.settle(ID, None, at(20, 6), None), Some(Settled::Unknown)));
        }
    }

    #[test]
    fn only_the_branches_that_a_nested_txn_has_taken_can_leave_its_outcome_unknown() {
        let operation = |request| pb::RequestOp { request: Some(request) };
        let put = operation(Request::RequestPut(pb::PutRequest::default()));
        let failure = vec![operation(Request::RequestRange(pb::RangeRequest::default()))];
        let inner = operation(Request::RequestTxn(pb::TxnRequest { failure, ..Default::default() }));
        let command = Command::Txn(pb::TxnRequest { success: vec![put, inner], ..Default::default() });
        for succeeded in [true, false] {
            // A follower's answer leaves out the results of ranges.
            let inner = Response::ResponseTxn(pb::TxnResponse { succeeded, ..Default::default() });
            let responses = [Response::ResponsePut(pb::PutResponse::default()), inner];
            let responses = responses.map(|response| pb::ResponseOp { response: Some(response) }).into();
            let answer = Answer::Txn(pb::TxnResponse { header: None, succeeded: true, responses });
            let mut outcomes = Outcomes::new(Position(10));
            outcomes.add(&Applying::new(ID, &command, Revision(2)), &answer, at(11, 5));
            assert_eq!(matches!(outcomes.settle(ID, None, at(20, 6), None), Some(Settled::Applied(_))), succeeded);
        }
    }
}
