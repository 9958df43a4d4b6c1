//! `--write-out=json`: uses the field names from the proto files, unquoted numbers, and base64 for bytes.
//!
//! This differs from protobuf's canonical JSON mapping, which a server's JSON gateway uses.

mod keys;
mod reflected;
mod writer;

use tailwater_client::api as pb;

use self::writer::Json;
use super::sink::Sink;
use super::{Answer, Encoded, Health};

pub(super) fn write(is_hex: bool, answer: &Answer, out: &mut Sink<'_>) {
    value(&mut Json::new(out), is_hex, answer);
    out.put("\n");
}

fn value(json: &mut Json<'_, '_>, is_hex: bool, answer: &Answer) {
    match answer {
        Answer::Get(answer) => keys::range(json, answer),
        Answer::Put(answer) => keys::put(json, answer),
        Answer::Delete(answer) => keys::delete(json, answer),
        Answer::Txn(answer) => keys::txn(json, answer),
        Answer::Watch(answer) => watch(json, answer),
        Answer::LeaseGranted(answer) => json.object(|json| {
            keys::header_fields(json, answer.header.unwrap_or_default());
            json.name("ID").plain(answer.id);
            json.name("TTL").plain(answer.ttl);
            json.name("Error").string(&answer.error);
        }),
        Answer::LeaseKeptAlive(answer) => json.object(|json| {
            keys::header_fields(json, answer.header.unwrap_or_default());
            json.name("ID").plain(answer.id);
            json.name("TTL").plain(answer.ttl);
        }),
        Answer::LeaseTimeToLive { answer, .. } => json.object(|json| {
            keys::header_fields(json, answer.header.unwrap_or_default());
            json.name("id").plain(answer.id);
            json.name("ttl").plain(answer.ttl);
            json.name("granted-ttl").plain(answer.granted_ttl);
            json.name("keys").array_or_null(&answer.keys, |json, key| json.bytes(key));
        }),
        Answer::Leases(answer) => json.object(|json| {
            keys::header_fields(json, answer.header.unwrap_or_default());
            json.name("leases").array(&answer.leases, lease);
        }),
        Answer::Members(answer) if is_hex => members_with_hex(json, answer),
        Answer::Health(endpoints) => json.array(endpoints, health),
        Answer::Status(endpoints) => json.array_or_null(endpoints, |json, (endpoint, answer)| {
            of_endpoint(json, endpoint, "Status", &Encoded::new("StatusResponse", answer));
        }),
        Answer::Hashes(endpoints) => json.array_or_null(endpoints, |json, (endpoint, answer)| {
            of_endpoint(json, endpoint, "HashKV", &Encoded::new("HashKVResponse", answer));
        }),
        answer => reflected::write(json, &answer.message().expect("every other answer is one message")),
    }
}

fn watch(json: &mut Json<'_, '_>, answer: &pb::WatchResponse) {
    json.object(|json| {
        keys::response_header(json.name("Header"), &answer.header.unwrap_or_default());
        if answer.header.is_some() {
            json.name("Events").array(&answer.events, keys::event);
        } else {
            // No header means that the watch never started, so the event list is null.
            json.name("Events").array_or_null(&answer.events, keys::event);
        }
        json.name("CompactRevision").plain(answer.compact_revision);
        json.name("Canceled").plain(answer.canceled);
        json.name("Created").plain(answer.created);
    });
}

fn lease(json: &mut Json<'_, '_>, lease: &pb::LeaseStatus) {
    json.object(|json| json.name("id").plain(lease.id));
}

fn health(json: &mut Json<'_, '_>, of: &Health) {
    json.object(|json| {
        json.name("endpoint").string(&of.endpoint);
        json.name("health").plain(of.is_healthy);
        json.name("took").string(&of.took);
        if !of.error.is_empty() {
            json.name("error").string(&of.error);
        }
    });
}

fn of_endpoint(json: &mut Json<'_, '_>, endpoint: &str, name: &str, answer: &Encoded) {
    json.object(|json| {
        json.name("Endpoint").string(endpoint);
        reflected::write(json.name(name), answer);
    });
}

/// Writes the member list with hexadecimal IDs.
fn members_with_hex(json: &mut Json<'_, '_>, answer: &pb::MemberListResponse) {
    let header = answer.header.unwrap_or_default();
    json.object(|json| {
        json.name("header").object(|json| {
            json.name("cluster_id").string(&format!("{:x}", header.cluster_id));
            json.name("member_id").string(&format!("{:x}", header.member_id));
            json.name("raft_term").plain(header.raft_term);
        });
        json.name("members").array(&answer.members, member_with_hex);
    });
}

/// Omits the learner flag, like etcdctl.
fn member_with_hex(json: &mut Json<'_, '_>, member: &pb::Member) {
    json.object(|json| {
        json.name("ID").string(&format!("{:x}", member.id));
        json.name("name").string(&member.name);
        json.name("peerURLs").array_or_null(&member.peer_ur_ls, |json, url| json.string(url));
        json.name("clientURLs").array_or_null(&member.client_ur_ls, |json, url| json.string(url));
    });
}
