//! Writes the messages that carry keys. Scripts ask for these most, and they can be large, so they are written without
//! a copy and without loading the descriptors. The text is what `reflected` would write.
//!
//! Each function names all fields of its message, so a new field in the proto files is a compile error here.

use std::fmt::Display;

use tailwater_api::mvccpb::{Event, KeyValue};
use tailwater_client::api as pb;
use tailwater_client::api::response_op::Response;

use super::writer::Json;

pub(super) fn range(json: &mut Json<'_, '_>, answer: &pb::RangeResponse) {
    let pb::RangeResponse { header, kvs, more, count } = answer;
    json.object(|json| {
        optional(json, "header", header.as_ref(), response_header);
        repeated(json, "kvs", kvs, pair);
        scalar(json, "more", *more);
        scalar(json, "count", *count);
    });
}

pub(super) fn put(json: &mut Json<'_, '_>, answer: &pb::PutResponse) {
    let pb::PutResponse { header, prev_kv } = answer;
    json.object(|json| {
        optional(json, "header", header.as_ref(), response_header);
        optional(json, "prev_kv", prev_kv.as_ref(), pair);
    });
}

pub(super) fn delete(json: &mut Json<'_, '_>, answer: &pb::DeleteRangeResponse) {
    let pb::DeleteRangeResponse { header, deleted, prev_kvs } = answer;
    json.object(|json| {
        optional(json, "header", header.as_ref(), response_header);
        scalar(json, "deleted", *deleted);
        repeated(json, "prev_kvs", prev_kvs, pair);
    });
}

pub(super) fn txn(json: &mut Json<'_, '_>, answer: &pb::TxnResponse) {
    let pb::TxnResponse { header, succeeded, responses } = answer;
    json.object(|json| {
        optional(json, "header", header.as_ref(), response_header);
        scalar(json, "succeeded", *succeeded);
        repeated(json, "responses", responses, operation);
    });
}

fn operation(json: &mut Json<'_, '_>, operation: &pb::ResponseOp) {
    let pb::ResponseOp { response } = operation;
    json.object(|json| optional(json, "Response", response.as_ref(), choice));
}

fn choice(json: &mut Json<'_, '_>, response: &Response) {
    json.object(|json| match response {
        Response::ResponseRange(answer) => range(json.name("response_range"), answer),
        Response::ResponsePut(answer) => put(json.name("response_put"), answer),
        Response::ResponseDeleteRange(answer) => delete(json.name("response_delete_range"), answer),
        Response::ResponseTxn(answer) => txn(json.name("response_txn"), answer),
    });
}

pub(super) fn event(json: &mut Json<'_, '_>, event: &Event) {
    let Event { r#type, kv, prev_kv } = event;
    json.object(|json| {
        scalar(json, "type", *r#type);
        optional(json, "kv", kv.as_ref(), pair);
        optional(json, "prev_kv", prev_kv.as_ref(), pair);
    });
}

fn pair(json: &mut Json<'_, '_>, pair: &KeyValue) {
    let KeyValue { key, create_revision, mod_revision, version, value, lease } = pair;
    json.object(|json| {
        bytes(json, "key", key);
        scalar(json, "create_revision", *create_revision);
        scalar(json, "mod_revision", *mod_revision);
        scalar(json, "version", *version);
        bytes(json, "value", value);
        scalar(json, "lease", *lease);
    });
}

pub(super) fn response_header(json: &mut Json<'_, '_>, header: &pb::ResponseHeader) {
    json.object(|json| header_fields(json, *header));
}

pub(super) fn header_fields(json: &mut Json<'_, '_>, header: pb::ResponseHeader) {
    let pb::ResponseHeader { cluster_id, member_id, revision, raft_term } = header;
    scalar(json, "cluster_id", cluster_id);
    scalar(json, "member_id", member_id);
    scalar(json, "revision", revision);
    scalar(json, "raft_term", raft_term);
}

fn scalar<T: Default + Display + PartialEq>(json: &mut Json<'_, '_>, name: &str, value: T) {
    if value != T::default() {
        json.name(name).plain(value);
    }
}

fn bytes(json: &mut Json<'_, '_>, name: &str, value: &[u8]) {
    if !value.is_empty() {
        json.name(name).bytes(value);
    }
}

fn optional<T>(json: &mut Json<'_, '_>, name: &str, message: Option<&T>, write: fn(&mut Json<'_, '_>, &T)) {
    if let Some(message) = message {
        write(json.name(name), message);
    }
}

fn repeated<T>(json: &mut Json<'_, '_>, name: &str, messages: &[T], write: fn(&mut Json<'_, '_>, &T)) {
    if !messages.is_empty() {
        json.name(name).array(messages, write);
    }
}
