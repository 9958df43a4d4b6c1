//! Read-only transactions. They are evaluated at a single revision, without a raft entry.

use bytes::BytesMut;
use prost::Message;
use tailwater_api::write::Caller;
use tailwater_api::{etcdserverpb as pb, grpc, wire};
use tailwater_fanout::RangeQuery;
use tailwater_model::{KeyRange, Keys, Revision, Stage};
use tailwater_rpc::status::Fault;
use tailwater_state::Auth;

use crate::answer::range::RangeMessage;
use crate::answer::{Answer, check_len};
use crate::auth::Credentials;
use crate::server::ApiServer;
use crate::txn::{check_revision, holds_for, is_serializable, named_revision, ranges, revision_of};

/// Maximum number of attempts per txn. If the revision being read is compacted, the txn is retried at a newer revision.
const ATTEMPTS_MAX: usize = 8;
/// Once a txn's lists hold this much, the others are measured before they are read, in case the answer is too large.
const UNMEASURED_BYTES_MAX: usize = 8 << 20;

impl ApiServer {
    /// Serves a read-only txn. All reads use the same current revision, which is reported in the header.
    pub(crate) async fn read_txn(&self, credentials: &Credentials, request: &pb::TxnRequest) -> Result<Answer, Fault> {
        self.settle_keys(is_serializable(request), named_revision(request), Keys::Txn(request)).await?;
        credentials.stages.mark(Stage::Barrier, std::time::Instant::now());
        let may = |rules: &Auth, caller: &Caller| rules.check_txn(caller, request, &|_| None);
        let (_, view) = self.authorize_settled(credentials, may).await?;
        let mut attempts = 0;
        loop {
            attempts += 1;
            let snapshot = self.fanout().snapshot();
            self.remember();
            let answer = self.read_txn_at(credentials, request, snapshot.cursor.revision, snapshot.compacted).await;
            let overtaken = self.fanout().snapshot().compacted > snapshot.cursor.revision;
            if answer.as_ref().is_err_and(|fault| *fault == Fault::Compacted) && overtaken && attempts < ATTEMPTS_MAX {
                continue;
            }
            self.recheck(&view, credentials, may)?;
            self.check_cell(Keys::Txn(request), Some(snapshot.cursor.revision))?;
            return answer;
        }
    }

    async fn read_txn_at(
        &self,
        by: &Credentials,
        request: &pb::TxnRequest,
        revision: Revision,
        compacted: Revision,
    ) -> Result<Answer, Fault> {
        let (succeeded, branch) = self.branch(by, request, revision).await?;
        for range in ranges(branch.iter()) {
            check_revision(range.revision, revision, compacted)?;
        }
        let mut responses = Vec::with_capacity(branch.len());
        let mut held = 0;
        let mut is_measured = false;
        for (number, range) in ranges(branch.iter()).enumerate() {
            if held > UNMEASURED_BYTES_MAX && !is_measured {
                let mut bytes: usize = responses.iter().map(RangeMessage::encoded_len).sum();
                for later in ranges(branch[number..].iter()) {
                    bytes += self.measure(by, later, revision_of(later, revision), held).await?.1;
                    check_len(bytes)?;
                }
                is_measured = true;
            }
            let at = revision_of(range, revision);
            let answer = self.read(by, range, Some(at), held).await?;
            held += answer.permit.bytes();
            let header = pb::ResponseHeader { revision: revision.0, ..Default::default() };
            responses.push(RangeMessage::new(header, answer, range.keys_only));
        }
        encode(&self.header(revision), succeeded, responses)
    }

    /// Evaluates the comparisons at a revision. Returns whether they all hold, along with the chosen branch.
    pub(crate) async fn branch<'a>(
        &self,
        by: &Credentials,
        request: &'a pb::TxnRequest,
        revision: Revision,
    ) -> Result<(bool, &'a [pb::RequestOp]), Fault> {
        for compare in &request.compare {
            if !self.holds(by, compare, revision).await? {
                return Ok((false, &request.failure));
            }
        }
        Ok((true, &request.success))
    }

    async fn holds(&self, by: &Credentials, compare: &pb::Compare, revision: Revision) -> Result<bool, Fault> {
        let range = KeyRange::from_etcd(compare.key.clone(), compare.range_end.clone());
        let keys_only = compare.target != pb::compare::CompareTarget::Value as i32;
        let query = || RangeQuery { keys_only, ..RangeQuery::first(range.clone(), Some(revision), 0) };
        let answer = self.range_in_turn(by, query, 0).await?;
        Ok(holds_for(compare, answer.events.iter().map(|event| event.compared())))
    }
}

/// Encodes a `TxnResponse{header = 1, succeeded = 2, responses = 3}` in which each response is a
/// `ResponseOp{response_range = 1}`.
fn encode(header: &pb::ResponseHeader, succeeded: bool, ranges: Vec<RangeMessage>) -> Result<Answer, Fault> {
    if ranges.is_empty() {
        return Answer::message(&pb::TxnResponse { header: Some(*header), succeeded, responses: Vec::new() });
    }
    let lens: Vec<usize> = ranges.iter().map(RangeMessage::encoded_len).collect();
    let header_len = header.encoded_len();
    let responses: usize = lens.iter().map(|len| wire::bytes_field_len(3, wire::bytes_field_len(1, *len))).sum();
    let len = wire::bytes_field_len(1, header_len) + wire::uint_field_len(2, u64::from(succeeded)) + responses;
    check_len(len)?;
    let mut lead = BytesMut::new();
    grpc::put_prefix(&mut lead, len);
    wire::put_bytes_header(&mut lead, 1, header_len);
    header.encode(&mut lead).expect("the buffer grows");
    wire::put_uint_field(&mut lead, 2, u64::from(succeeded));
    let lists = ranges.into_iter().zip(lens).map(|(range, len)| {
        wire::put_bytes_header(&mut lead, 3, wire::bytes_field_len(1, len));
        wire::put_bytes_header(&mut lead, 1, len);
        range.into_chunks_behind(lead.split())
    });
    Ok(Answer::Lists(lists.collect()))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tailwater_fanout::RangeAnswer;

    use super::*;

    #[test]
    fn bytes_equal_the_generated_encoding() {
        let header = pb::ResponseHeader { cluster_id: 1, member_id: 2, revision: 300, raft_term: 4 };
        let inner = pb::ResponseHeader { revision: 300, ..Default::default() };
        let empty = |count| RangeAnswer {
            header_revision: Revision(300),
            events: vec![],
            more: false,
            count,
            permit: Arc::default(),
        };
        let range = |count| pb::RangeResponse { header: Some(inner), kvs: vec![], more: false, count };
        let op = |count| pb::ResponseOp { response: Some(pb::response_op::Response::ResponseRange(range(count))) };
        for succeeded in [false, true] {
            let expected = pb::TxnResponse { header: Some(header), succeeded, responses: vec![op(0), op(200)] };
            let ranges = vec![RangeMessage::new(inner, empty(0), false), RangeMessage::new(inner, empty(200), true)];
            let Ok(Answer::Lists(lists)) = encode(&header, succeeded, ranges) else { panic!("two lists") };
            let pieces = lists.into_iter().flat_map(|mut list| std::iter::from_fn(move || list.next_chunk()));
            let encoded: Vec<u8> = pieces.flatten().collect();
            assert_eq!(encoded[grpc::PREFIX_BYTES..], expected.encode_to_vec());
        }
    }
}
