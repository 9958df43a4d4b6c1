#![allow(clippy::unwrap_used)]

use tailwater_api::etcdserverpb::request_op::Request;
use tailwater_api::write::{Applied, WriteRequest, WriteRequests, WriteResponse, WriteResponses};
use tailwater_api::write::{applied, write_request, write_response};

use super::*;
use crate::TXN_LEVELS_MAX;
use crate::machine::fuzzing::nested_txn;

fn command(levels: usize) -> write::Command {
    let caller = Some(Caller { user: "somebody".into(), auth_revision: 3, is_restoring: false });
    write::Command {
        request_id: None,
        proposal_id: 1,
        proposer_id: 2,
        caller,
        floor: 3,
        command: Some(Command::Txn(nested_txn(levels))),
    }
}

fn entry(data: Vec<u8>) -> Entry {
    Entry { index: 12, term: 3, data, ..Default::default() }
}

#[test]
fn the_deepest_txn_passes_every_decoder_on_its_way() {
    let command = command(TXN_LEVELS_MAX);
    assert!(is_readable(command.command.as_ref().unwrap()));
    let batch = CommandBatch { commands: vec![command.clone()] };
    assert_eq!(CommandBatch::decode(batch.encode_to_vec().as_slice()).unwrap(), batch);
    let request = WriteRequest { request_id: 1, request: Some(write_request::Request::Propose(command)), flow: 0 };
    let requests = WriteRequests { requests: vec![request], ..Default::default() };
    assert_eq!(WriteRequests::decode(requests.encode_to_vec().as_slice()).unwrap(), requests);

    let kv = tailwater_api::mvccpb::KeyValue { key: "nested".into(), ..Default::default() };
    let put = pb::PutResponse { header: Some(pb::ResponseHeader::default()), prev_kv: Some(kv) };
    let txn = |response| pb::TxnResponse {
        header: Some(pb::ResponseHeader::default()),
        succeeded: true,
        responses: vec![pb::ResponseOp { response: Some(response) }],
    };
    let innermost = txn(pb::response_op::Response::ResponsePut(put));
    let answer = (1..TXN_LEVELS_MAX).fold(innermost, |inner, _| txn(pb::response_op::Response::ResponseTxn(inner)));
    let applied = Applied { position: 1, answer: Some(applied::Answer::Txn(answer)), ..Default::default() };
    let response = WriteResponse { request_id: 1, response: Some(write_response::Response::Applied(applied)) };
    let responses = WriteResponses { responses: vec![response] };
    assert_eq!(WriteResponses::decode(responses.encode_to_vec().as_slice()).unwrap(), responses);
}

#[test]
fn undecodable_commands_are_detected() {
    for (levels, readable) in [(1, true), (49, true), (50, false), (200, false)] {
        assert_eq!(is_readable(&Command::Txn(nested_txn(levels))), readable, "{levels} levels");
    }
}

#[test]
fn whatever_a_released_gateway_accepted_can_be_read() {
    // An API server decodes non-empty txns up to 50 levels deep.
    for levels in [1, 40, 49, 50] {
        let command = command(levels);
        assert_eq!(commands(&entry(one_command(&command))).unwrap(), [command], "{levels} levels");
    }
    // An empty txn can be one level deeper.
    let empty = (1..51).fold(pb::TxnRequest::default(), |inner, _| pb::TxnRequest {
        success: vec![pb::RequestOp { request: Some(Request::RequestTxn(inner)) }],
        ..Default::default()
    });
    pb::TxnRequest::decode(empty.encode_to_vec().as_slice()).unwrap();
    let command = write::Command { command: Some(Command::Txn(empty)), ..Default::default() };
    assert_eq!(commands(&entry(one_command(&command))).unwrap(), [command]);
}

#[test]
fn an_unreadable_command_names_its_entry_and_leaves_the_others_readable() {
    let good = command(1);
    let mut data = vec![ENTRY_FORMAT];
    let batch = EncodedCommands { commands: vec![good.encode_to_vec().into(), Bytes::from_static(b"\xff")] };
    batch.encode(&mut data).unwrap();
    let entry = entry(data);
    let error = commands(&entry).unwrap_err().to_string();
    assert!(error.starts_with("entry 12 of the raft log (term 3) can't be applied: "), "{error}");
    let (readable, errors) = readable_commands(&entry);
    assert_eq!((readable, errors.len()), (vec![good], 1));
}

#[test]
fn the_first_key_is_found_without_decoding() {
    let put = pb::PutRequest { key: "key".into(), value: "value".into(), ..Default::default() };
    let compare = vec![pb::Compare { key: "key".into(), target: 2, ..Default::default() }];
    for command in [Command::Put(put), Command::Txn(pb::TxnRequest { compare, ..Default::default() })] {
        let (caller, command) = (Some(Caller::default()), Some(command));
        let encoded = write::Command { request_id: None, proposal_id: 1, proposer_id: 2, caller, floor: 3, command }
            .encode_to_vec();
        assert_eq!(first_key(&encoded), Some(&b"key"[..]));
        assert!((0..encoded.len()).all(|len| first_key(&encoded[..len]).is_none()));
    }
}
