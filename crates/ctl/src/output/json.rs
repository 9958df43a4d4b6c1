//! `--write-out=json`: uses the field names from the proto files, unquoted numbers, and base64 for bytes.
//!
//! This differs from protobuf's canonical JSON mapping, which a server's JSON gateway uses.

use std::sync::LazyLock;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, FieldDescriptor, ReflectMessage as _, Value};
use tailwater_client::api as pb;

use super::Answer;

static TYPES: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(tailwater_api::DESCRIPTORS).expect("the build has written it"));

pub(super) fn text(is_hex: bool, answer: &Answer) -> String {
    let header = |header: &Option<pb::ResponseHeader>| message("ResponseHeader", &header.unwrap_or_default());
    let mut text = match answer {
        Answer::Members(answer) if is_hex => members_with_hex(answer),
        Answer::Watch(answer) => {
            let events: Vec<_> =
                answer.events.iter().map(|event| any("mvccpb.Event", &event.encode_to_vec())).collect();
            object(&[
                ("Header", header(&answer.header)),
                // No header means that the watch never started, so the event list is null.
                ("Events", if answer.header.is_some() { array(&events) } else { list(&events) }),
                ("CompactRevision", answer.compact_revision.to_string()),
                ("Canceled", answer.canceled.to_string()),
                ("Created", answer.created.to_string()),
            ])
        }
        Answer::LeaseGranted(answer) => {
            let error = string(&answer.error);
            let fields = [("ID", answer.id.to_string()), ("TTL", answer.ttl.to_string()), ("Error", error)];
            behind(&header(&answer.header), &fields)
        }
        Answer::LeaseKeptAlive(answer) => {
            behind(&header(&answer.header), &[("ID", answer.id.to_string()), ("TTL", answer.ttl.to_string())])
        }
        Answer::LeaseTimeToLive { answer, .. } => {
            let keys: Vec<_> = answer.keys.iter().map(|key| string(&BASE64_STANDARD.encode(key))).collect();
            let fields = [
                ("id", answer.id.to_string()),
                ("ttl", answer.ttl.to_string()),
                ("granted-ttl", answer.granted_ttl.to_string()),
                ("keys", list(&keys)),
            ];
            behind(&header(&answer.header), &fields)
        }
        Answer::Leases(answer) => {
            let leases: Vec<_> = answer.leases.iter().map(|lease| object(&[("id", lease.id.to_string())])).collect();
            behind(&header(&answer.header), &[("leases", array(&leases))])
        }
        Answer::Health(endpoints) => {
            let endpoints = endpoints.iter().map(|of| {
                let mut fields = vec![
                    ("endpoint", string(&of.endpoint)),
                    ("health", of.is_healthy.to_string()),
                    ("took", string(&of.took)),
                ];
                if !of.error.is_empty() {
                    fields.push(("error", string(&of.error)));
                }
                object(&fields)
            });
            array(&endpoints.collect::<Vec<_>>())
        }
        Answer::Status(endpoints) => {
            let of = |(endpoint, answer): &(String, pb::StatusResponse)| {
                object(&[("Endpoint", string(endpoint)), ("Status", message("StatusResponse", answer))])
            };
            list(&endpoints.iter().map(of).collect::<Vec<_>>())
        }
        Answer::Hashes(endpoints) => {
            let of = |(endpoint, answer): &(String, pb::HashKvResponse)| {
                object(&[("Endpoint", string(endpoint)), ("HashKV", message("HashKVResponse", answer))])
            };
            list(&endpoints.iter().map(of).collect::<Vec<_>>())
        }
        answer => {
            let encoded = answer.message().expect("every other answer is one message");
            any(&format!("etcdserverpb.{}", encoded.name), &encoded.bytes)
        }
    };
    text.push('\n');
    text
}

fn message(name: &str, message: &impl Message) -> String {
    any(&format!("etcdserverpb.{name}"), &message.encode_to_vec())
}

/// Formats an encoded message of the named type.
fn any(name: &str, bytes: &[u8]) -> String {
    let descriptor = TYPES.get_message_by_name(name).expect("a type of the proto files");
    let message = DynamicMessage::decode(descriptor, bytes).expect("bytes that were just encoded as this type");
    dynamic(&message)
}

fn dynamic(message: &DynamicMessage) -> String {
    let mut fields = Vec::new();
    for field in message.descriptor().fields().filter(|field| message.has_field(field)) {
        let text = value(&field, &message.get_field(&field));
        // A oneof's field is nested in an object under the oneof's name.
        match field.containing_oneof() {
            Some(choice) => fields.push((capitalized(choice.name()), object(&[(field.name(), text)]))),
            None => fields.push((field.name().to_owned(), text)),
        }
    }
    object(&fields)
}

fn capitalized(name: &str) -> String {
    let mut letters = name.chars();
    letters.next().into_iter().flat_map(char::to_uppercase).chain(letters).collect()
}

fn value(field: &FieldDescriptor, of: &Value) -> String {
    match of {
        Value::Bool(value) => value.to_string(),
        Value::I32(value) | Value::EnumNumber(value) => value.to_string(),
        Value::I64(value) => value.to_string(),
        Value::U32(value) => value.to_string(),
        Value::U64(value) => value.to_string(),
        Value::F32(value) => value.to_string(),
        Value::F64(value) => value.to_string(),
        Value::String(value) => string(value),
        Value::Bytes(value) => string(&BASE64_STANDARD.encode(value)),
        Value::Message(value) => dynamic(value),
        Value::List(values) => array(&values.iter().map(|of| value(field, of)).collect::<Vec<_>>()),
        Value::Map(_) => unreachable!("{} is a map, which etcd's messages do not have", field.full_name()),
    }
}

/// Formats a string as Go does, with HTML-sensitive characters escaped.
fn string(text: &str) -> String {
    let quoted = serde_json::Value::from(text).to_string();
    let mut out = String::with_capacity(quoted.len());
    for c in quoted.chars() {
        match c {
            '<' => out.push_str("\\u003c"),
            '>' => out.push_str("\\u003e"),
            '&' => out.push_str("\\u0026"),
            '\u{2028}' => out.push_str("\\u2028"),
            '\u{2029}' => out.push_str("\\u2029"),
            c => out.push(c),
        }
    }
    out
}

fn array(items: &[String]) -> String {
    format!("[{}]", items.join(","))
}

/// Formats an array, or `null` if it is empty.
fn list(items: &[String]) -> String {
    if items.is_empty() { "null".to_owned() } else { array(items) }
}

fn object<N: AsRef<str>>(fields: &[(N, String)]) -> String {
    let fields: Vec<_> = fields.iter().map(|(name, value)| format!("\"{}\":{value}", name.as_ref())).collect();
    format!("{{{}}}", fields.join(","))
}

/// Appends `fields` to a JSON object.
fn behind(object_text: &str, fields: &[(&str, String)]) -> String {
    let more = object(fields);
    match &object_text[1..object_text.len() - 1] {
        "" => more,
        first => format!("{{{first},{}", &more[1..]),
    }
}

/// Formats the member list with hexadecimal IDs. Like etcdctl, it omits the learner flag.
fn members_with_hex(answer: &pb::MemberListResponse) -> String {
    let hex = |id: u64| format!("\"{id:x}\"");
    let urls = |urls: &[String]| list(&urls.iter().map(|url| string(url)).collect::<Vec<_>>());
    let header = answer.header.unwrap_or_default();
    let header = object(&[
        ("cluster_id", hex(header.cluster_id)),
        ("member_id", hex(header.member_id)),
        ("raft_term", header.raft_term.to_string()),
    ]);
    let members = answer.members.iter().map(|member| {
        object(&[
            ("ID", hex(member.id)),
            ("name", string(&member.name)),
            ("peerURLs", urls(&member.peer_ur_ls)),
            ("clientURLs", urls(&member.client_ur_ls)),
        ])
    });
    object(&[("header", header), ("members", array(&members.collect::<Vec<_>>()))])
}
