//! Runs the state machine in isolation, for benchmarks.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use tailwater_api::etcdserverpb::{self as pb, PutRequest, compare, request_op};
use tailwater_api::grpc::{self, FrameDecoder};
use tailwater_api::write::{self, Bootstrap};
use tailwater_api::{tail, write::command::Command};
use tailwater_eventlog::{KeyIndex, LogState};
use tailwater_model::{Event, Position, Revision, StorageError, Term};

use super::{Machine, Values};

/// Commands per batch.
const BATCH: u64 = 64;
/// The size of the HTTP/2 frames in which a request arrives.
const FRAME_BYTES: usize = 16 << 10;

/// A member that applies commands without writing to disk.
pub struct Applying {
    machine: Machine,
    row: Vec<u8>,
}

/// Empty storage, which is enough because a plain put reads nothing.
struct Nothing;

impl Values for Nothing {
    fn event(&self, _key: &[u8], _revision: Revision, _sub: u32) -> Result<Option<Arc<Event>>, StorageError> {
        Ok(None)
    }
}

impl Default for Applying {
    fn default() -> Self {
        let machine = Machine::load(KeyIndex::default(), LogState::default(), std::iter::empty()).expect("no rows");
        let mut applying = Self { machine, row: Vec::new() };
        let members = vec![tail::Member { id: 7, ..Default::default() }];
        applying.apply(Command::Bootstrap(Bootstrap { history_id: 5, cluster_id: 9, members, ..Default::default() }));
        applying
    }
}

impl Applying {
    /// Applies a put. When the batch is full, it is discarded instead of being written to disk.
    ///
    /// # Panics
    /// Panics if the machine rejects the put.
    pub fn put(&mut self, key: Bytes, value: Bytes) {
        self.apply(Command::Put(PutRequest { key, value, ..Default::default() }));
    }

    /// Returns the gRPC message for a txn that updates an existing key the way Kubernetes does.
    #[must_use]
    pub fn update_request(key: &Bytes, value: Bytes) -> Bytes {
        let operation = |request| vec![pb::RequestOp { request: Some(request) }];
        let exists = pb::Compare {
            key: key.clone(),
            result: compare::CompareResult::Greater.into(),
            target: compare::CompareTarget::Mod.into(),
            target_union: Some(compare::TargetUnion::ModRevision(0)),
            ..Default::default()
        };
        let put = PutRequest { key: key.clone(), value, ..Default::default() };
        let range = pb::RangeRequest { key: key.clone(), ..Default::default() };
        let txn = pb::TxnRequest {
            compare: vec![exists],
            success: operation(request_op::Request::RequestPut(put)),
            failure: operation(request_op::Request::RequestRange(range)),
        };
        let mut message = Vec::new();
        grpc::put_prefix(&mut message, txn.encoded_len());
        txn.encode_raw(&mut message);
        message.into()
    }

    /// Processes an update request from its HTTP/2 frames to its stored row: decodes the request, encodes and decodes
    /// its command, and applies it.
    ///
    /// # Panics
    /// Panics unless the txn writes one key.
    pub fn update(&mut self, mut request: Bytes) {
        let mut decoder = FrameDecoder::new(usize::MAX);
        let message = loop {
            decoder.push(request.split_to(request.len().min(FRAME_BYTES)));
            if let Some(message) = decoder.next_message().expect("a gRPC message") {
                break message;
            }
        };
        let command = Some(Command::Txn(pb::TxnRequest::decode(message).expect("a txn")));
        let encoded = Bytes::from(write::Command { command, ..Default::default() }.encode_to_vec());
        // Discard any output left over from earlier puts.
        self.machine.take_output();
        self.step(crate::entry::decode(&encoded).expect("just encoded").command);
        let [event] = &self.machine.take_output().write.events[..] else { panic!("the txn writes one key") };
        event.write_row(&mut self.row);
    }

    fn apply(&mut self, command: Command) {
        if self.step(Some(command)).0.is_multiple_of(BATCH) {
            self.machine.take_output();
        }
    }

    fn step(&mut self, command: Option<Command>) -> Position {
        let position = Position(self.machine.state().applied.0 + 1);
        self.machine.advance(position, Term(1));
        self.machine.apply(&Nothing, None, command, true).expect("a command that is let through");
        position
    }
}
