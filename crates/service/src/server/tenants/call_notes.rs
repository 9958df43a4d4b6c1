//! Takes a gateway's [notes](tailwater_rpc::call_notes), so that its lock and election calls are audited, logged and
//! counted as if this node had served them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::Response;
use http::request::Parts;
use tailwater_api::grpc;
use tailwater_rpc::call::{decode, refusal, requires_leader};
use tailwater_rpc::call_notes::{ADDED_BYTES_MAX, CallEnd, CallNote, Noted};
use tailwater_rpc::methods::{Kind, Method};
use tailwater_rpc::origin::ShownCertificate;
use tailwater_rpc::sender::Sender;
use tailwater_rpc::status::{Code, Fault};

use super::{AUDIT_LOG_TARGET, CallRecord};
use crate::answer::{framed, streaming};
use crate::auth::Credentials;
use crate::server::ApiServer;

/// The call that a note is about.
struct NotedCall<'a> {
    server: &'a ApiServer,
    method: Method,
    sender: Sender,
    head: Parts,
    credentials: Credentials,
    request: Bytes,
}

/// Serves one note from a proven node.
pub async fn take_note(server: &ApiServer, sender: Sender, head: Parts, body: Body) -> Response<Body> {
    match take(server, sender, head, body).await {
        Ok(user) => streaming(futures_util::stream::iter([Ok(framed(&Noted { user }))])),
        Err(fault) => refusal(&fault),
    }
}

async fn take(server: &ApiServer, sender: Sender, head: Parts, body: Body) -> Result<String, Fault> {
    let bytes_max = server.config().message_bytes_max().saturating_add(ADDED_BYTES_MAX);
    let CallNote { method, request, end } = decode(grpc::collect_unary(body, bytes_max).await?)?;
    let method = Method::find(&method).ok().filter(|method| method.uses_queue());
    let method =
        method.ok_or_else(|| Fault::Other(Code::Unimplemented, "tailwater: no notes for this method".into()))?;
    let credentials = Credentials::with_origin(&head, sender.origin);
    let call = NotedCall { server, method, sender, head, credentials, request };
    match end {
        Some(end) => Ok(call.end(end)),
        None => call.begin().await,
    }
}

/// Writes the line of a call to a gateway's ordinary log, because no replica has taken its last note.
pub fn log_untaken_note(method: Method, by: &Credentials, remote: SocketAddr, request: &Bytes, end: &CallEnd) {
    let call = ended(CallRecord::new(method, by, end.user.clone(), request.len()), method, request, end);
    let fields = serde_json::json!({
        "user": call.user,
        "certificate": call.certificate,
        "remote": remote.to_string(),
        "method": call.method.rsplit('.').next(),
        "request": BTreeMap::from_iter(call.fields.clone()),
        "outcome": call.outcome(),
        "code": call.code(),
        "revision": call.revision,
    });
    tracing::warn!(target: AUDIT_LOG_TARGET, fields = fields.to_string().as_str(), "audit");
}

/// Adds the request and the outcome to a call's description.
fn ended(mut call: CallRecord, method: Method, request: &Bytes, end: &CallEnd) -> CallRecord {
    call.fault = (end.code != 0).then(|| Fault::Other(Code::from_number(end.code), end.text.clone()));
    call.response_bytes = end.response_bytes;
    call.read(method, request.clone(), call.fault.is_none().then(|| end.response_start.clone()));
    call
}

impl NotedCall<'_> {
    /// Returns the user, unless this node would refuse the call. The calls that it makes check the user's rights.
    async fn begin(&self) -> Result<String, Fault> {
        let Self { server, sender, head, credentials, .. } = self;
        if self.request.len() > server.config().message_bytes_max() {
            return Err(Fault::RequestTooLarge);
        }
        if requires_leader(&head.headers) {
            server.await_leader().await?;
        }
        if let Some(place) = sender.position {
            server.reach_place(place, sender.may_refuse).await?;
        }
        server.learn(credentials).await?;
        let user = server.user_of(credentials);
        server.check_audit(|| self.describe(user.clone()))?;
        Ok(user)
    }

    /// Records the call, also while the audit log is blocked, because the call has run. Returns the user.
    fn end(&self, end: CallEnd) -> String {
        let Self { server, method, request, .. } = self;
        let took = Duration::from_micros(end.took_micros);
        let call = ended(self.describe(end.user.clone()), *method, request, &end);
        server.audit(&call);
        server.calls().started(*method);
        server.calls().received(*method, request.len());
        server.calls().sent(*method, u64::from(end.response_bytes > 0), end.response_bytes);
        server.calls().ended(*method, Code::from_number(end.code) as i32, took);
        server.tenants().activity.add(&call, 1, end.response_bytes);
        if call.is_refused() || method.kind() == Kind::Unary && took > server.config().slow_request {
            server.tenants().log.write(&call, None, took);
        }
        call.user
    }

    fn describe(&self, user: String) -> CallRecord {
        let certificate = ShownCertificate::of(&self.head, self.credentials.origin);
        CallRecord {
            shown_certificate: certificate.map(|certificate| certificate.0),
            traceparent: self.head.headers.get("traceparent").cloned(),
            ..CallRecord::new(self.method, &self.credentials, user, self.request.len())
        }
    }
}
