//! `--write-out=simple`: raw keys and values, and short messages.

use std::fmt::Display;

use tailwater_client::KeyRange;
use tailwater_client::api as pb;
use tailwater_client::api::response_op::Response;

use super::rows::{self, Row};
use super::sink::Sink;
use super::{Answer, Printer};

pub(super) fn write(printer: &Printer, answer: &Answer, text: &mut Sink<'_>) {
    Out { printer, text }.answer(answer);
}

struct Out<'a, 'b> {
    printer: &'a Printer,
    text: &'a mut Sink<'b>,
}

impl Out<'_, '_> {
    fn line(&mut self, line: impl Display) {
        writeln!(self.text, "{line}");
    }

    fn rows(&mut self, rows: &[Row]) {
        for row in rows {
            self.line(row.join(", "));
        }
    }

    fn bytes(&mut self, bytes: &[u8]) {
        if self.printer.is_hex {
            for byte in bytes {
                write!(self.text, "\\x{byte:02x}");
            }
        } else {
            self.text.put(bytes);
        }
        self.text.put("\n");
    }

    fn pairs<'b>(&mut self, pairs: impl IntoIterator<Item = &'b tailwater_api::mvccpb::KeyValue>) {
        for pair in pairs {
            if !self.printer.is_value_only {
                self.bytes(&pair.key);
            }
            self.bytes(&pair.value);
        }
    }

    fn answer(&mut self, answer: &Answer) {
        match answer {
            Answer::Get(answer) => self.pairs(&answer.kvs),
            Answer::Put(answer) => self.put(answer),
            Answer::Delete(answer) => self.delete(answer),
            Answer::Txn(answer) => self.txn(answer),
            Answer::Watch(answer) => {
                for event in &answer.events {
                    self.line(event.r#type().as_str_name());
                    self.pairs(&event.prev_kv);
                    self.pairs(&event.kv);
                }
            }
            Answer::LeaseGranted(pb::LeaseGrantResponse { id, ttl, .. }) => {
                self.line(format_args!("lease {id:016x} granted with TTL({ttl}s)"));
            }
            Answer::LeaseKeptAlive(pb::LeaseKeepAliveResponse { id, ttl, .. }) => {
                self.line(format_args!("lease {id:016x} keepalived with TTL({ttl})"));
            }
            Answer::LeaseTimeToLive { answer, has_keys } => self.time_to_live(answer, *has_keys),
            Answer::Leases(answer) => {
                self.line(format_args!("found {} leases", answer.leases.len()));
                for lease in &answer.leases {
                    self.line(format_args!("{:016x}", lease.id));
                }
            }
            Answer::Members(answer) => self.rows(&rows::members(answer).1),
            Answer::Status(endpoints) => self.rows(&rows::status(endpoints).1),
            Answer::Hashes(endpoints) => self.rows(&rows::hashes(endpoints).1),
            Answer::Health(endpoints) => {
                // Unhealthy endpoints are reported on standard error.
                for of in endpoints.iter().filter(|of| of.error.is_empty()) {
                    let endpoint = &of.endpoint;
                    let took = &of.took;
                    self.line(format_args!("{endpoint} is healthy: successfully committed proposal: took = {took}"));
                }
            }
            Answer::Alarms(answer) => {
                for alarm in &answer.alarms {
                    self.line(format_args!("memberID:{} alarm:{} ", alarm.member_id, alarm.alarm().as_str_name()));
                }
            }
            Answer::Role { name, answer } => self.role(name, answer),
            Answer::Roles(answer) => {
                for role in &answer.roles {
                    self.line(role);
                }
            }
            Answer::Other(other) => self.text.put(&other.text),
        }
    }

    fn put(&mut self, answer: &pb::PutResponse) {
        self.line("OK");
        self.pairs(&answer.prev_kv);
    }

    fn delete(&mut self, answer: &pb::DeleteRangeResponse) {
        self.line(answer.deleted);
        self.pairs(&answer.prev_kvs);
    }

    fn txn(&mut self, answer: &pb::TxnResponse) {
        self.line(if answer.succeeded { "SUCCESS" } else { "FAILURE" });
        for answer in answer.responses.iter().filter_map(|op| op.response.as_ref()) {
            self.line("");
            match answer {
                Response::ResponseRange(answer) => self.pairs(&answer.kvs),
                Response::ResponsePut(answer) => self.put(answer),
                Response::ResponseDeleteRange(answer) => self.delete(answer),
                Response::ResponseTxn(answer) => self.txn(answer),
            }
        }
    }

    fn time_to_live(&mut self, answer: &pb::LeaseTimeToLiveResponse, has_keys: bool) {
        let pb::LeaseTimeToLiveResponse { id, ttl, granted_ttl, keys, .. } = answer;
        if *granted_ttl == 0 && *ttl == -1 {
            return self.line(format_args!("lease {id:016x} already expired"));
        }
        write!(self.text, "lease {id:016x} granted with TTL({granted_ttl}s), remaining({ttl}s)");
        if has_keys {
            self.text.put(", attached keys([");
            self.text.put(keys.join(&b" "[..]));
            self.text.put("])");
        }
        self.line("");
    }

    fn role(&mut self, name: &str, answer: &pb::AuthRoleGetResponse) {
        use tailwater_api::authpb::permission::Type;
        self.line(format_args!("Role {name}"));
        if name == "root" && answer.perm.is_empty() {
            self.line("KV Read:\n\t[, <open ended>\nKV Write:\n\t[, <open ended>");
            return;
        }
        for (title, kind) in [("KV Read:", Type::Read), ("KV Write:", Type::Write)] {
            self.line(title);
            for permission in &answer.perm {
                if permission.perm_type() == kind || permission.perm_type() == Type::Readwrite {
                    let range = range(&permission.key, &permission.range_end);
                    self.text.put("\t");
                    self.text.put(range);
                    self.text.put("\n");
                }
            }
        }
    }
}

/// Formats a permission's key range.
fn range(key: &[u8], end: &[u8]) -> Vec<u8> {
    if end.is_empty() {
        return key.to_vec();
    }
    let mut text = match end {
        [0] => [b"[", key, b", <open ended>"].concat(),
        _ => [b"[", key, b", ", end, b")"].concat(),
    };
    let between = KeyRange::between(key.to_vec(), end.to_vec());
    if !key.is_empty() && KeyRange::prefix(key.to_vec()) == between {
        text.extend([b" (prefix ", key, b")"].concat());
    }
    text
}
