//! Finds the revision that a write has made, while its answer passes in pieces.
//!
//! Any amount of values may precede the result that shows a change. They are skipped, and nothing is buffered.

use tailwater_api::grpc::PREFIX_BYTES;
use tailwater_api::wire;
use tailwater_rpc::methods::Method;

// Field numbers in etcd's responses.
const HEADER: u64 = 1;
const HEADER_REVISION: u64 = 3;
const DELETED: u64 = 2;
const TXN_RESPONSES: u64 = 3;
const OPERATION_PUT: u64 = 2;
const OPERATION_DELETE: u64 = 3;
const OPERATION_TXN: u64 = 4;

/// Reads a framed answer. All its fields are a tag and a varint, which is either the value or its length.
pub(super) struct AnswerScan {
    root: Part,
    /// The nested messages around the current field, each with the offset of its end.
    inside: Vec<(Part, u64)>,
    /// The offsets of the next piece, and of the next byte that isn't skipped.
    received: u64,
    next: u64,
    /// The incomplete varint, and its number of bits.
    varint: (u64, u32),
    tag: Option<u64>,
    revision: Option<i64>,
    has_written: bool,
}

/// A kind of message.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    Put,
    Delete,
    Txn,
    Operation,
    Header,
}

impl AnswerScan {
    pub(super) fn new(method: Method) -> Self {
        let root = match method {
            Method::Put => Part::Put,
            Method::DeleteRange => Part::Delete,
            _ => Part::Txn,
        };
        Self {
            root,
            inside: Vec::new(),
            received: 0,
            next: PREFIX_BYTES as u64,
            varint: (0, 0),
            tag: None,
            revision: None,
            has_written: root == Part::Put,
        }
    }

    /// Takes the next piece. Returns the write's revision, once the answer has shown that it changed a key.
    pub(super) fn read(&mut self, piece: &[u8]) -> Option<i64> {
        let start = self.received;
        self.received += piece.len() as u64;
        while !(self.has_written && self.revision.is_some()) {
            let byte = *piece.get(usize::try_from(self.next - start).ok()?)?;
            self.next += 1;
            self.on_byte(byte);
        }
        self.revision
    }

    fn on_byte(&mut self, byte: u8) {
        let (low, bits) = std::mem::take(&mut self.varint);
        let number = low | u64::from(byte & 0x7f).unbounded_shl(bits);
        if byte >= 0x80 {
            self.varint = (number, bits.saturating_add(7));
        } else if let Some(tag) = self.tag.take() {
            self.on_field(tag, number);
        } else {
            self.tag = Some(number);
        }
    }

    fn on_field(&mut self, tag: u64, number: u64) {
        while self.inside.pop_if(|(_, end)| *end < self.next).is_some() {}
        let part = self.inside.last().map_or(self.root, |(part, _)| *part);
        let end = self.next.saturating_add(number);
        match (part, tag >> 3) {
            (_, HEADER) if self.inside.is_empty() => self.inside.push((Part::Header, end)),
            (Part::Header, HEADER_REVISION) => self.revision = i64::try_from(number).ok().filter(|it| *it > 0),
            (Part::Delete, DELETED) => self.has_written |= number > 0,
            (Part::Txn, TXN_RESPONSES) => self.inside.push((Part::Operation, end)),
            (Part::Operation, OPERATION_PUT) => {
                self.has_written = true;
                self.next = end;
            }
            (Part::Operation, OPERATION_DELETE) => self.inside.push((Part::Delete, end)),
            (Part::Operation, OPERATION_TXN) => self.inside.push((Part::Txn, end)),
            _ if tag & 7 == u64::from(wire::BYTES) => self.next = end,
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use prost::Message as _;
    use tailwater_api::etcdserverpb as pb;
    use tailwater_api::etcdserverpb::response_op::Response;
    use tailwater_api::mvccpb::KeyValue;
    use tailwater_rpc::call::with_prefix;

    use super::*;

    fn txn(revision: i64, results: Vec<(Response, bool)>) -> (pb::TxnResponse, bool) {
        let has_written = results.iter().any(|(_, has_written)| *has_written);
        let responses = results.into_iter().map(|(it, _)| pb::ResponseOp { response: Some(it) }).collect();
        let header = Some(pb::ResponseHeader { cluster_id: u64::MAX, revision, ..Default::default() });
        (pb::TxnResponse { header, succeeded: true, responses }, has_written)
    }

    /// The result of an operation, and whether it has written.
    fn result() -> impl Strategy<Value = (Response, bool)> {
        let plain = (0..8, prop::collection::vec(any::<u8>(), 0..300)).prop_map(|(kind, value)| {
            let kv = KeyValue { value: value.into(), ..Default::default() };
            let delete = |deleted, prev_kvs| pb::DeleteRangeResponse { header: None, deleted, prev_kvs };
            match kind {
                0 => (Response::ResponsePut(pb::PutResponse { header: None, prev_kv: Some(kv) }), true),
                1 => (Response::ResponseDeleteRange(delete(1, vec![kv])), true),
                2 | 3 => (Response::ResponseDeleteRange(delete(0, Vec::new())), false),
                _ => (Response::ResponseRange(pb::RangeResponse { kvs: vec![kv], ..Default::default() }), false),
            }
        });
        plain.prop_recursive(3, 12, 3, |inner| {
            let nested = prop::collection::vec(inner, 0..3).prop_map(|results| txn(1, results));
            nested.prop_map(|(txn, has_written)| (Response::ResponseTxn(txn), has_written))
        })
    }

    proptest! {
        #[test]
        fn a_txn_has_a_new_revision_if_any_result_shows_a_change(
            results in prop::collection::vec(result(), 0..4),
            piece_bytes in 1..200_usize,
        ) {
            let (answer, has_written) = txn(300, results);
            let mut scan = AnswerScan::new(Method::Txn);
            let found = with_prefix(&answer.encode_to_vec()).chunks(piece_bytes).find_map(|piece| scan.read(piece));
            prop_assert_eq!(found, has_written.then_some(300));
        }

        #[test]
        fn random_bytes_cause_no_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let mut scan = AnswerScan::new(Method::Txn);
            for piece in bytes.chunks(7) {
                scan.read(piece);
            }
        }
    }
}
