//! Follows one call from start to end: for metrics, `top`, the log of requests, the audit log and traces.
//!
//! Most calls are small, quick and not sampled. They only keep a reference to their request, and are never described.

use std::time::{Duration, Instant};

use bytes::Bytes;
use http::HeaderValue;
use http::request::Parts;
use tailwater_model::Stage;

use super::{AuditLevel, CallRecord, Traced};
use crate::Gateway;
use crate::metrics::Meter;
use crate::service::auth::Credentials;
use crate::service::body::Answer;
use crate::wire::methods::{Kind, Method};
use crate::wire::origin::{Origin, Via};
use crate::wire::status::{Code, Fault};

/// Larger requests and responses are always counted for `top`. A long response is counted in steps of this size.
const SMALL_BYTES_MAX: usize = 32 << 10;
/// A larger request is released before the response is sent, because the client may never read that.
const KEPT_BYTES_MAX: usize = 8 << 10;

/// If it is dropped before [`Observation::end`], the call counts as cancelled.
pub(crate) struct Observation {
    gateway: Gateway,
    method: Method,
    pub(crate) credentials: Credentials,
    start: Instant,
    /// When the response was ready. From then on the call waits for its client.
    answered: Option<Instant>,
    request: Bytes,
    sent_bytes: u64,
    /// The part of `sent_bytes` that `top` has.
    counted_bytes: u64,
    sent: Meter,
    wanted: Option<Box<Wanted>>,
    record: Option<Box<CallRecord>>,
    is_ended: bool,
}

/// For a call that is traced, or may be audited.
struct Wanted {
    traced: Option<Traced>,
    traceparent: Option<HeaderValue>,
    /// As of the call's start, because the call may end its own login.
    user: Option<String>,
}

impl Observation {
    /// Boxed, because a call would otherwise copy it several times.
    #[inline]
    pub(crate) fn start(gateway: Gateway, method: Method, head: &Parts, origin: Origin) -> Box<Self> {
        gateway.calls().started(method);
        let traced = head.extensions.get::<Traced>();
        let wanted = (traced.is_some() || gateway.tenants().auditor.get().is_some()).then(|| {
            Box::new(Wanted {
                traced: traced.cloned(),
                traceparent: head.headers.get("traceparent").cloned(),
                user: None,
            })
        });
        Box::write(
            Box::new_uninit(),
            Self {
                gateway,
                method,
                credentials: Credentials::with_origin(head, origin),
                start: Instant::now(),
                answered: None,
                request: Bytes::new(),
                sent_bytes: 0,
                counted_bytes: 0,
                sent: Meter::default(),
                wanted,
                record: None,
                is_ended: false,
            },
        )
    }

    /// # Errors
    /// Fails if the call must not run, because the audit log can't take its line.
    pub(crate) fn received(&mut self, request: Bytes) -> Result<(), Fault> {
        self.gateway.calls().received(self.method, request.len());
        if request.len() > SMALL_BYTES_MAX {
            self.credentials.stages.mark(Stage::Received, Instant::now());
        }
        self.request = request;
        match &mut self.wanted {
            Some(wanted) if self.gateway.is_audited(AuditLevel::of(self.method, self.request.len())) => {
                wanted.user = Some(self.gateway.user_of(&self.credentials));
                // A call that is refused here must not add to the lines that wait.
                let checked = self.gateway.check_audit(|| self.describe(None));
                checked.inspect_err(|_| self.record = Some(Box::new(self.describe(None))))
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn request(&self) -> &Bytes {
        &self.request
    }

    /// The call has had its effect, whether or not its client reads the response.
    #[inline]
    pub(crate) fn answered(&mut self, answer: Answer) -> Answer {
        self.answered = Some(Instant::now());
        let is_wanted = self.wanted.as_ref().is_some_and(|wanted| wanted.user.is_some() || wanted.traced.is_some());
        if is_wanted || self.request.len() > KEPT_BYTES_MAX {
            self.conclude(Some(answer.start()), None);
        }
        if answer.list_bytes() > 0 { self.gateway.hold(&self.credentials, answer) } else { answer }
    }

    /// Counts the messages and bytes in a chunk of the response.
    pub(crate) fn sent(&mut self, piece: &[u8]) {
        let (messages, payload_bytes) = self.sent.push(piece);
        self.sent_bytes += payload_bytes;
        self.gateway.calls().sent(self.method, messages, payload_bytes);
        if self.sent_bytes - self.counted_bytes > SMALL_BYTES_MAX as u64 && self.method.kind() != Kind::Unary {
            let bytes = self.sent_bytes - std::mem::replace(&mut self.counted_bytes, self.sent_bytes);
            let record = self.record.take().unwrap_or_else(|| Box::new(self.describe(None)));
            self.gateway.tenants().activity.add(self.record.insert(record), 0, bytes);
        }
    }

    pub(crate) fn end(&mut self, fault: Option<Fault>) {
        self.is_ended = true;
        let took = self.start.elapsed();
        self.gateway.calls().ended(self.method, fault.as_ref().map_or(0, |fault| fault.status().0 as i32), took);
        let is_slow = self.method.kind() == Kind::Unary && took > self.gateway.config().slow_request;
        let is_small = self.record.is_none() && self.sent_bytes <= SMALL_BYTES_MAX as u64 && self.method.is_frequent();
        let calls = if is_small && !is_slow && fault.is_none() { self.gateway.tenants().activity.sample() } else { 1 };
        // Gateways check their connections with health checks, and so would count as clients.
        let is_check = self.method == Method::HealthCheck && fault.is_none();
        if calls > 0 && self.credentials.origin.via != Via::Node && !is_check {
            self.report(fault, calls, took, is_slow);
        }
    }

    pub(crate) fn is_ended(&self) -> bool {
        self.is_ended
    }

    #[cold]
    fn report(&mut self, fault: Option<Fault>, calls: u64, took: Duration, is_slow: bool) {
        if self.record.is_none() {
            // Only a successful login names its user.
            self.conclude((fault.is_none() && self.method == Method::Authenticate).then(Bytes::new), fault.clone());
        }
        let (tenants, mut call) = (self.gateway.tenants(), self.record.take().expect("it was concluded"));
        (call.fault, call.response_bytes) = (fault, self.sent_bytes);
        call.stages = self.credentials.stages.passed().map(|(name, at)| (name, at - self.start)).collect();
        tenants.activity.add(&call, calls, calls * (self.sent_bytes - self.counted_bytes));
        if is_slow || call.is_refused() {
            tenants.log.write(&call, self.answered.map(|at| at - self.start), took);
        }
        if let Some(Traced(slot)) = self.wanted.take().and_then(|wanted| wanted.traced) {
            slot.get_or_init(|| *call);
        }
    }

    /// Describes the call once its outcome is known, and audits it.
    fn conclude(&mut self, response: Option<Bytes>, fault: Option<Fault>) {
        let mut call = CallRecord { fault, ..self.describe(response) };
        // Any other call has failed before it could run.
        if call.is_denied() || self.wanted.as_ref().is_some_and(|wanted| wanted.user.is_some()) {
            self.gateway.audit(&call);
        }
        call.shorten();
        (self.record, self.request) = (Some(Box::new(call)), Bytes::new());
    }

    fn describe(&self, response: Option<Bytes>) -> CallRecord {
        let Self { method, credentials, request, wanted, .. } = self;
        let user = wanted.as_ref().and_then(|it| it.user.clone()).unwrap_or_else(|| self.gateway.user_of(credentials));
        let mut call = CallRecord::new(*method, credentials, user, request.len());
        call.traceparent = wanted.as_ref().and_then(|wanted| wanted.traceparent.clone());
        call.read(*method, request.clone(), response);
        call
    }
}

impl Drop for Observation {
    fn drop(&mut self) {
        if !self.is_ended {
            self.end(Some(Fault::Other(Code::Canceled, "context canceled".into())));
        }
    }
}
