//! `--write-out=fields`: one line per field.

use std::fmt::Display;

use tailwater_api::mvccpb::KeyValue;
use tailwater_client::api as pb;
use tailwater_client::api::response_op::Response;

use super::Answer;
use super::sink::Sink;
use crate::go::{Quoted, quote};

/// Writes a response. Returns `None`, and writes nothing, if etcdctl doesn't support the `fields` format for it.
pub(super) fn write(is_hex: bool, answer: &Answer, text: &mut Sink<'_>) -> Option<()> {
    Out { is_hex, text }.answer(answer)
}

struct Out<'a, 'b> {
    is_hex: bool,
    text: &'a mut Sink<'b>,
}

impl Out<'_, '_> {
    fn field(&mut self, name: impl Display, value: impl Display) {
        writeln!(self.text, "\"{name}\" : {value}");
    }

    /// Writes a member ID or cluster ID.
    fn id(&mut self, name: &str, id: u64) {
        if self.is_hex { self.field(name, format_args!("{id:x}")) } else { self.field(name, id) }
    }

    fn lease(&mut self, name: impl Display, id: i64) {
        if self.is_hex { self.field(name, format_args!("{id:016x}")) } else { self.field(name, id) }
    }

    fn header(&mut self, header: Option<&pb::ResponseHeader>) {
        let header = header.copied().unwrap_or_default();
        self.id("ClusterID", header.cluster_id);
        self.id("MemberID", header.member_id);
        if header.revision > 0 {
            self.field("Revision", header.revision);
        }
        self.field("RaftTerm", header.raft_term);
    }

    fn pair(&mut self, prefix: &str, pair: &KeyValue) {
        self.field(format_args!("{prefix}Key"), Quoted(&pair.key));
        self.field(format_args!("{prefix}CreateRevision"), pair.create_revision);
        self.field(format_args!("{prefix}ModRevision"), pair.mod_revision);
        self.field(format_args!("{prefix}Version"), pair.version);
        self.field(format_args!("{prefix}Value"), Quoted(&pair.value));
        self.lease(format_args!("{prefix}Lease"), pair.lease);
    }

    fn answer(&mut self, answer: &Answer) -> Option<()> {
        match answer {
            Answer::Get(answer) => self.get(answer),
            Answer::Put(answer) => self.put(answer),
            Answer::Delete(answer) => self.delete(answer),
            Answer::Txn(answer) => self.txn(answer),
            Answer::Watch(answer) => {
                self.header(answer.header.as_ref());
                for event in &answer.events {
                    self.field("Type", event.r#type().as_str_name());
                    if let Some(pair) = &event.prev_kv {
                        self.pair("Prev", pair);
                    }
                    if let Some(pair) = &event.kv {
                        self.pair("", pair);
                    }
                }
            }
            Answer::LeaseGranted(pb::LeaseGrantResponse { header, id, ttl, .. })
            | Answer::LeaseKeptAlive(pb::LeaseKeepAliveResponse { header, id, ttl }) => {
                self.header(header.as_ref());
                self.lease("ID", *id);
                self.field("TTL", ttl);
            }
            Answer::LeaseTimeToLive { answer, .. } => {
                self.header(answer.header.as_ref());
                self.lease("ID", answer.id);
                self.field("TTL", answer.ttl);
                self.field("GrantedTTL", answer.granted_ttl);
                for key in &answer.keys {
                    self.field("Key", quote(key));
                }
            }
            Answer::Leases(answer) => {
                self.header(answer.header.as_ref());
                for lease in &answer.leases {
                    self.lease("ID", lease.id);
                }
            }
            Answer::Members(answer) => self.members(answer),
            Answer::Health(endpoints) => {
                for of in endpoints {
                    self.field("Endpoint", quote(&of.endpoint));
                    self.field("Health", of.is_healthy);
                    self.field("Took", &of.took);
                    self.field("Error", &of.error);
                    self.text.put("\n");
                }
            }
            Answer::Status(endpoints) => {
                for (endpoint, answer) in endpoints {
                    self.status(endpoint, answer);
                }
            }
            Answer::Hashes(endpoints) => {
                for (endpoint, answer) in endpoints {
                    self.header(answer.header.as_ref());
                    self.field("Endpoint", quote(endpoint));
                    self.field("Hash", answer.hash);
                    self.field("HashRevision", answer.hash_revision);
                    self.text.put("\n");
                }
            }
            Answer::Alarms(answer) => {
                self.header(answer.header.as_ref());
                for alarm in &answer.alarms {
                    self.id("MemberID", alarm.member_id);
                    self.field("AlarmType", alarm.alarm().as_str_name());
                    self.text.put("\n");
                }
            }
            Answer::Role { answer, .. } => {
                self.header(answer.header.as_ref());
                for permission in &answer.perm {
                    // etcdctl prints an extra space here.
                    self.field("PermType", format_args!(" {}", permission.perm_type().as_str_name()));
                    self.field("Key", quote(&permission.key));
                    self.field("RangeEnd", quote(&permission.range_end));
                }
            }
            Answer::Roles(answer) => {
                self.header(answer.header.as_ref());
                let roles: String = answer.roles.iter().map(|role| format!(" {}", quote(role))).collect();
                writeln!(self.text, "\"Roles\" :{roles}");
            }
            Answer::Other(other) => self.header(Some(other.header.as_ref()?)),
        }
        Some(())
    }

    fn get(&mut self, answer: &pb::RangeResponse) {
        self.header(answer.header.as_ref());
        for pair in &answer.kvs {
            self.pair("", pair);
        }
        self.field("More", answer.more);
        self.field("Count", answer.count);
    }

    fn put(&mut self, answer: &pb::PutResponse) {
        self.header(answer.header.as_ref());
        if let Some(pair) = &answer.prev_kv {
            self.pair("Prev", pair);
        }
    }

    fn delete(&mut self, answer: &pb::DeleteRangeResponse) {
        self.header(answer.header.as_ref());
        self.field("Deleted", answer.deleted);
        for pair in &answer.prev_kvs {
            self.pair("Prev", pair);
        }
    }

    fn txn(&mut self, answer: &pb::TxnResponse) {
        self.header(answer.header.as_ref());
        self.field("Succeeded", answer.succeeded);
        for answer in answer.responses.iter().filter_map(|op| op.response.as_ref()) {
            match answer {
                Response::ResponseRange(answer) => self.get(answer),
                Response::ResponsePut(answer) => self.put(answer),
                Response::ResponseDeleteRange(answer) => self.delete(answer),
                Response::ResponseTxn(answer) => self.txn(answer),
            }
        }
    }

    fn members(&mut self, answer: &pb::MemberListResponse) {
        self.header(answer.header.as_ref());
        for member in &answer.members {
            self.id("ID", member.id);
            self.field("Name", quote(&member.name));
            for url in &member.peer_ur_ls {
                self.field("PeerURL", quote(url));
            }
            for url in &member.client_ur_ls {
                self.field("ClientURL", quote(url));
            }
            self.field("IsLearner", member.is_learner);
            self.text.put("\n");
        }
    }

    fn status(&mut self, endpoint: &str, answer: &pb::StatusResponse) {
        let downgrade = answer.downgrade_info.clone().unwrap_or_default();
        self.header(answer.header.as_ref());
        self.field("Version", quote(&answer.version));
        self.field("StorageVersion", quote(&answer.storage_version));
        self.field("DBSize", answer.db_size);
        self.field("DBSizeInUse", answer.db_size_in_use);
        self.field("DBSizeQuota", answer.db_size_quota);
        self.field("Leader", answer.leader);
        self.field("IsLearner", answer.is_learner);
        self.field("RaftIndex", answer.raft_index);
        self.field("RaftAppliedIndex", answer.raft_applied_index);
        self.field("Errors", format_args!("[{}]", answer.errors.join(" ")));
        self.field("Endpoint", quote(endpoint));
        self.field("DowngradeTargetVersion", quote(&downgrade.target_version));
        self.field("DowngradeEnabled", downgrade.enabled);
        self.text.put("\n");
    }
}
