//! Describes a call for logs, traces and `top`. A description never contains a value, a password or a token.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use http::HeaderValue;
use prost::Message as _;
use prost_reflect::{DynamicMessage, FieldDescriptor, ReflectMessage as _, Value};
use tailwater_api::etcdserverpb as pb;
use tailwater_api::etcdserverpb::request_op::Request;
use tailwater_api::etcdserverpb::response_op::Response;
use tailwater_model::{KeyRange, readable};
use tailwater_rpc::descriptors::DESCRIPTORS;
use tailwater_rpc::methods::Method;
use tailwater_rpc::status::{Fault, code_name};

use super::AuditLevel;
use crate::auth::Credentials;

/// The request fields that are shown, in addition to numbers and flags. Any other text field may contain a secret.
const SHOWN_TEXTS: [&str; 11] =
    ["name", "user", "role", "key", "range_end", "prefix", "start", "end", "peerURLs", "peer_urls", "version"];
const TEXT_BYTES_MAX: usize = 1024;
const FIELDS_MAX: usize = 32;

/// Who made a call, what it asked for, and how it ended.
#[derive(Clone, Debug)]
pub struct CallRecord {
    /// The gRPC path.
    pub method: &'static str,
    /// The lowest level at which the call is audited.
    pub level: Option<AuditLevel>,
    /// The client's address.
    pub remote: SocketAddr,
    /// The authenticated user; empty if there is none.
    pub user: String,
    /// The common name of the client's certificate; empty if there is none.
    pub certificate: String,
    /// Like `certificate`, but for a JSON call or a later step of a waiting call, which no certificate authenticates.
    /// Only set on a node with an audit log.
    pub shown_certificate: Option<Arc<str>>,
    /// The keys that were read or written. Includes the keys of both branches of a txn if it isn't known which one ran.
    pub keys: Vec<KeyRange>,
    /// For a txn, the operation on each of `keys`. Empty for other calls.
    pub operations: Vec<Operation>,
    /// The keys that a txn only compared, as opposed to those that it wrote.
    pub compared: Vec<KeyRange>,
    /// Other fields of the request, as readable text.
    pub fields: Vec<(String, String)>,
    /// The error, if the call failed.
    pub fault: Option<Fault>,
    /// The revision in the response, or 0.
    pub revision: i64,
    /// The size of the request.
    pub request_bytes: u64,
    /// The size of the response.
    pub response_bytes: u64,
    /// Each stage, with the time from the start of the call to the end of that stage.
    pub stages: Vec<(&'static str, Duration)>,
    /// The `traceparent` header, if the node has an audit log.
    pub traceparent: Option<HeaderValue>,
    /// Whether the client passed the permission check. Only known on a node with an audit log.
    pub is_authorized: bool,
}

/// What a txn does to a key or range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// The txn gets or compares it.
    Read,
    /// The txn puts it.
    Put,
    /// The txn deletes it.
    Delete,
}

/// A request extension that receives the call's description when the call ends.
#[derive(Clone, Debug, Default)]
pub struct Traced(pub Arc<OnceLock<CallRecord>>);

/// The first field of every etcd response.
#[derive(prost::Message)]
struct Headed {
    #[prost(message, optional, tag = "1")]
    header: Option<pb::ResponseHeader>,
}

impl CallRecord {
    pub(super) fn new(method: Method, by: &Credentials, user: String, request_bytes: usize) -> Self {
        Self {
            method: method.path(),
            level: AuditLevel::of(method, request_bytes),
            remote: (by.origin.ip(), by.origin.peer.port()).into(),
            user,
            certificate: by.common_name().unwrap_or_default().to_owned(),
            shown_certificate: by.notes.as_ref().and_then(|notes| notes.certificate.clone()),
            keys: Vec::new(),
            operations: Vec::new(),
            compared: Vec::new(),
            fields: Vec::new(),
            fault: None,
            revision: 0,
            request_bytes: request_bytes as u64,
            response_bytes: 0,
            stages: Vec::new(),
            traceparent: None,
            is_authorized: by.notes.as_ref().is_some_and(|notes| notes.is_authorized()),
        }
    }

    /// Returns the user name, falling back to the name in the certificate. Empty if there is neither.
    #[must_use]
    pub fn client(&self) -> &str {
        if self.user.is_empty() { &self.certificate } else { &self.user }
    }

    /// The name of the gRPC status code.
    #[must_use]
    pub fn code(&self) -> &'static str {
        code_name(self.fault.as_ref().map_or(0, |fault| fault.status().0 as i32))
    }

    /// Whether the call read a range of keys.
    pub(super) fn is_list(&self) -> bool {
        let reads_keys = [Method::Range, Method::RangeStream, Method::Txn].iter().any(|it| it.path() == self.method);
        let is_range = self.keys.first().is_some_and(|range| !matches!(range, KeyRange::Key(_)));
        self.level == Some(AuditLevel::All) && reads_keys && is_range
    }

    pub(super) fn is_login(&self) -> bool {
        self.method == Method::Authenticate.path()
    }

    /// Fills in the details from a request and the start of its response. Returns `None` if the request is malformed.
    pub(super) fn read(&mut self, method: Method, request: Bytes, response: Option<Bytes>) -> Option<()> {
        if method.is_of_etcd() {
            self.revision =
                response.clone().and_then(|start| begun::<Headed>(start).header).map_or(0, |it| it.revision);
        }
        match method {
            Method::Range | Method::RangeStream => {
                let range = pb::RangeRequest::decode(request).ok()?;
                let numbers = [("limit", range.limit), ("revision", range.revision)].into_iter().filter(|it| it.1 != 0);
                self.fields.extend(numbers.map(|(name, number)| (name.into(), number.to_string())));
                self.add_keys(Request::RequestRange(range), None);
            }
            Method::Put => self.add_keys(Request::RequestPut(pb::PutRequest::decode(request).ok()?), None),
            Method::DeleteRange => {
                self.add_keys(Request::RequestDeleteRange(pb::DeleteRangeRequest::decode(request).ok()?), None)
            }
            Method::Txn => {
                let txn = pb::TxnRequest::decode(request).ok()?;
                let response = response.map(begun::<pb::TxnResponse>);
                self.level = if crate::txn::is_read_only(&txn) { Some(AuditLevel::All) } else { self.level };
                self.fields.extend(response.as_ref().map(|it| ("succeeded".into(), it.succeeded.to_string())));
                self.add_keys(Request::RequestTxn(txn), response.as_ref());
            }
            // Return early, so that most nodes never have to load the descriptors.
            _ if self.level.is_none() || request.is_empty() => {}
            _ => {
                let input = DESCRIPTORS
                    .get_service_by_name(method.service())?
                    .methods()
                    .find(|it| it.name() == method.name())?
                    .input();
                let message = DynamicMessage::decode(input, request).ok()?;
                self.add_fields("", &message);
                if self.is_login() && response.is_some() {
                    message.get_field_by_name("name")?.as_str()?.clone_into(&mut self.user);
                } else if method == Method::LeaseGrant && !message.has_field_by_name("ID") {
                    self.fields.push(("ID".into(), format!("{:x}", begun::<pb::LeaseGrantResponse>(response?).id)));
                }
            }
        }
        Some(())
    }

    /// Keeps only the start of the first key, so that a call with a slow client doesn't keep its request in memory.
    pub(super) fn shorten(&mut self) {
        let cut = |key: Bytes| Bytes::copy_from_slice(&key[..key.len().min(TEXT_BYTES_MAX)]);
        let first = self.keys.first().map(KeyRange::to_etcd);
        (self.compared, self.operations) = Default::default();
        self.keys = first.map(|(key, end)| KeyRange::from_etcd(cut(key), cut(end))).into_iter().collect();
    }

    fn add_keys(&mut self, request: Request, response: Option<&pb::TxnResponse>) {
        let txn = match request {
            Request::RequestRange(range) => {
                return self.add_key(KeyRange::from_etcd(range.key, range.range_end), Operation::Read);
            }
            Request::RequestPut(put) => {
                let has_lease = put.lease != 0 && self.fields.len() < FIELDS_MAX;
                self.fields.extend(has_lease.then(|| ("lease".into(), format!("{:x}", put.lease))));
                return self.add_key(KeyRange::Key(put.key), Operation::Put);
            }
            Request::RequestDeleteRange(delete) => {
                return self.add_key(KeyRange::from_etcd(delete.key, delete.range_end), Operation::Delete);
            }
            Request::RequestTxn(txn) => txn,
        };
        let branches = [(true, txn.success), (false, txn.failure)].into_iter();
        let ran = branches.filter(|(succeeded, _)| response.is_none_or(|it| it.succeeded == *succeeded));
        for (at, operation) in ran.flat_map(|(_, operations)| operations).enumerate() {
            let nested = match response.and_then(|it| it.responses.get(at)?.response.as_ref()) {
                Some(Response::ResponseTxn(nested)) => Some(nested),
                _ => None,
            };
            if let Some(request) = operation.request {
                self.add_keys(request, nested);
            }
        }
        // A comparison counts as a read of its key. Some txns consist only of comparisons.
        let compared = txn.compare.into_iter().map(|it| KeyRange::from_etcd(it.key, it.range_end));
        if self.level == Some(AuditLevel::All) || self.keys.is_empty() {
            for range in compared {
                self.add_key(range, Operation::Read);
            }
        } else {
            self.compared.extend(compared.filter(|range| self.keys.first() != Some(range)));
        }
    }

    /// Adds a key. A read is omitted if it directly precedes or follows another operation on the same key.
    fn add_key(&mut self, range: KeyRange, operation: Operation) {
        match self.operations.last_mut().filter(|_| self.keys.last() == Some(&range)) {
            Some(last) if *last == Operation::Read => *last = operation,
            Some(last) if operation == *last || operation == Operation::Read => {}
            _ => {
                self.keys.push(range);
                self.operations.extend((self.method == Method::Txn.path()).then_some(operation));
            }
        }
    }

    /// Adds the fields that are set. Enums are always added, because their default value is meaningful too (for
    /// example, read permission).
    fn add_fields(&mut self, path: &str, message: &DynamicMessage) {
        for field in message.descriptor().fields().filter(|it| message.has_field(it) || it.kind().as_enum().is_some()) {
            self.add_field(path, &field, &message.get_field(&field));
        }
    }

    fn add_field(&mut self, path: &str, field: &FieldDescriptor, value: &Value) {
        let name = format!("{path}{}", field.name());
        let is_shown = SHOWN_TEXTS.contains(&field.name());
        let text = |bytes: &[u8]| readable(&bytes[..bytes.len().min(TEXT_BYTES_MAX)]);
        let text = match value {
            _ if self.fields.len() >= FIELDS_MAX => return,
            Value::Message(inner) => return self.add_fields(&format!("{name}."), inner),
            Value::List(values) => {
                for value in values.iter().take(FIELDS_MAX) {
                    self.add_field(path, field, value);
                }
                return;
            }
            Value::String(string) if is_shown => text(string.as_bytes()),
            Value::Bytes(bytes) if is_shown => text(bytes),
            Value::EnumNumber(number) => field
                .kind()
                .as_enum()
                .and_then(|it| it.get_value(*number))
                .map_or(number.to_string(), |it| it.name().into()),
            // Tools show member and lease IDs in hexadecimal.
            Value::U64(id) if name.ends_with("ID") => format!("{id:x}"),
            Value::I64(id) if name == "ID" || name.ends_with("lease") => format!("{id:x}"),
            Value::U64(number) => number.to_string(),
            Value::I64(number) => number.to_string(),
            Value::Bool(flag) => flag.to_string(),
            _ => return,
        };
        self.fields.push((name, text));
    }
}

/// Decodes as many fields as possible from the start of a message.
fn begun<M: prost::Message + Default>(start: Bytes) -> M {
    let mut message = M::default();
    message.merge(start).ok();
    message
}
