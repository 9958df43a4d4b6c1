//! Tracks one call from start to end, for metrics, `top`, the request log, the audit log and traces.
//!
//! Most calls are small, quick and not sampled. These only keep a reference to their request, and never get a
//! `CallRecord`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::HeaderValue;
use http::request::Parts;
use tailwater_model::Stage;
use tailwater_rpc::methods::{Kind, Method};
use tailwater_rpc::origin::{Origin, ShownCertificate, Via};
use tailwater_rpc::status::{Code, Fault};

use super::{AuditLevel, CallRecord, Traced};
use crate::answer::Answer;
use crate::auth::{AuditNotes, Credentials};
use crate::metrics::Meter;
use crate::server::ApiServer;

/// Requests and responses larger than this are always counted for `top`, not sampled. A long response is counted in
/// steps of this size.
const SMALL_BYTES_MAX: usize = 32 << 10;
/// A request larger than this is released before the response is sent, because the client may never read the response.
const KEPT_BYTES_MAX: usize = 8 << 10;

/// Tracks one call. If it is dropped before [`Observation::end`], the call counts as cancelled.
pub(crate) struct Observation {
    server: ApiServer,
    method: Method,
    pub(crate) credentials: Credentials,
    start: Instant,
    /// When the response became ready. From then on, the call is waiting for its client.
    answered: Option<Instant>,
    request: Bytes,
    sent_bytes: u64,
    /// The part of `sent_bytes` that has been counted for `top`.
    counted_bytes: u64,
    sent: Meter,
    wanted: Option<Box<Wanted>>,
    record: Option<Box<CallRecord>>,
    is_ended: bool,
}

/// Extra state for a call that is traced, or may be audited.
struct Wanted {
    traced: Option<Traced>,
    traceparent: Option<HeaderValue>,
    /// Whether the request has arrived and its method is audited.
    is_audited: bool,
    /// Whether the call was refused because it couldn't be written to the audit log.
    is_refused: bool,
}

impl Observation {
    /// Starts observing a call. The result is boxed, because it would otherwise be copied several times per call.
    #[inline]
    pub(crate) fn start(server: ApiServer, method: Method, head: &Parts, origin: Origin) -> Box<Self> {
        server.calls().started(method);
        let traced = head.extensions.get::<Traced>();
        let wanted = (traced.is_some() || server.tenants().auditor.get().is_some()).then(|| {
            Box::new(Wanted {
                traced: traced.cloned(),
                traceparent: head.headers.get("traceparent").cloned(),
                is_audited: false,
                is_refused: false,
            })
        });
        let mut observation = Box::write(
            Box::new_uninit(),
            Self {
                server,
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
        );
        if observation.wanted.is_some() && observation.server.tenants().auditor.get().is_some() {
            let certificate = ShownCertificate::of(head, origin).map(|certificate| certificate.0);
            observation.credentials.notes = Some(Arc::new(AuditNotes::new(certificate)));
        }
        observation
    }

    /// # Errors
    /// Fails if the call must not run, because it can't be written to the audit log.
    pub(crate) fn received(&mut self, request: Bytes) -> Result<(), Fault> {
        self.server.calls().received(self.method, request.len());
        if request.len() > SMALL_BYTES_MAX {
            self.credentials.stages.mark(Stage::Received, Instant::now());
        }
        self.request = request;
        match &mut self.wanted {
            Some(wanted) if self.server.is_audited(AuditLevel::of(self.method, self.request.len())) => {
                wanted.is_audited = true;
                // Record the user now, because the token may expire while a Lock call is waiting.
                if let Some(notes) = &self.credentials.notes {
                    notes.note_user(&self.server.user_of(&self.credentials));
                }
                self.check_audit(None)
            }
            _ => Ok(()),
        }
    }

    /// # Errors
    /// Fails if watcher creation can't be written to the audit log. A gateway then opens the watch stream on another
    /// node.
    pub(crate) fn opens_watch(&mut self) -> Result<(), Fault> {
        if self.credentials.origin.via == Via::Forwarded { self.check_audit(Some(AuditLevel::All)) } else { Ok(()) }
    }

    /// Whether the call was refused before it started, because it can't be written to the audit log.
    pub(crate) fn is_refused_for_audit(&self) -> bool {
        self.wanted.as_ref().is_some_and(|wanted| wanted.is_refused)
    }

    /// Fails if the call can't be audited. `level`, if set, overrides the call's own audit level.
    fn check_audit(&mut self, level: Option<AuditLevel>) -> Result<(), Fault> {
        let checked = self.server.check_audit(|| {
            let mut call = self.describe(None);
            call.level = level.or(call.level);
            call
        });
        if checked.is_err() {
            // Record the call now, without auditing it, so that refused calls don't add to the audit log's backlog.
            self.record = Some(Box::new(self.describe(None)));
            if let Some(wanted) = &mut self.wanted {
                wanted.is_refused = true;
            }
        }
        checked
    }

    pub(crate) fn request(&self) -> &Bytes {
        &self.request
    }

    /// Records that the response is ready. The call has taken effect, whether or not the client reads the response.
    #[inline]
    pub(crate) fn answered(&mut self, answer: Answer) -> Answer {
        self.answered = Some(Instant::now());
        let is_wanted = self.wanted.as_ref().is_some_and(|wanted| wanted.is_audited || wanted.traced.is_some());
        if is_wanted || self.request.len() > KEPT_BYTES_MAX {
            self.conclude(Some(answer.start()), None);
        }
        if answer.list_bytes() > 0 { self.server.hold(&self.credentials, answer) } else { answer }
    }

    /// Counts the messages and bytes in a chunk of the response.
    pub(crate) fn sent(&mut self, piece: &[u8]) {
        let (messages, payload_bytes) = self.sent.push(piece);
        self.sent_bytes += payload_bytes;
        self.server.calls().sent(self.method, messages, payload_bytes);
        let is_due = self.sent_bytes - self.counted_bytes > SMALL_BYTES_MAX as u64 && self.method.kind() != Kind::Unary;
        // A gateway's shared watch doesn't count as a client.
        if is_due && self.credentials.origin.via != Via::Node {
            let bytes = self.sent_bytes - std::mem::replace(&mut self.counted_bytes, self.sent_bytes);
            let record = self.record.take().unwrap_or_else(|| Box::new(self.describe(None)));
            self.server.tenants().activity.add(self.record.insert(record), 0, bytes);
        }
    }

    /// Ends the call. If it was refused, returns how long its answer should be [held back](super::repeats).
    pub(crate) fn end(&mut self, fault: Option<Fault>) -> Duration {
        self.is_ended = true;
        let took = self.start.elapsed();
        self.server.calls().ended(self.method, fault.as_ref().map_or(0, |fault| fault.status().0 as i32), took);
        let is_slow = self.method.kind() == Kind::Unary && took > self.server.config().slow_request;
        let is_small = self.record.is_none() && self.sent_bytes <= SMALL_BYTES_MAX as u64 && self.method.is_frequent();
        let calls = if is_small && !is_slow && fault.is_none() {
            self.server.tenants().activity.sample(&self.credentials)
        } else {
            1
        };
        // Skip successful health checks. Gateways use them to test their connections, and would otherwise count as
        // clients.
        let is_check = self.method == Method::HealthCheck && fault.is_none();
        if calls == 0 || self.credentials.origin.via == Via::Node || is_check {
            return Duration::ZERO;
        }
        self.report(fault, calls, took, is_slow)
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.start.elapsed()
    }

    pub(crate) fn is_ended(&self) -> bool {
        self.is_ended
    }

    #[cold]
    fn report(&mut self, fault: Option<Fault>, calls: u64, took: Duration, is_slow: bool) -> Duration {
        if self.record.is_none() {
            // Only a successful login identifies its user.
            self.conclude((fault.is_none() && self.method == Method::Authenticate).then(Bytes::new), fault.clone());
        }
        let tenants = self.server.tenants();
        let mut call = self.record.take().expect("it was concluded");
        call.fault = fault;
        call.response_bytes = self.sent_bytes;
        call.stages = self.credentials.stages.passed().map(|(name, at)| (name, at - self.start)).collect();
        tenants.activity.add(&call, calls, calls * (self.sent_bytes - self.counted_bytes));
        if is_slow || call.is_refused() {
            tenants.log.write(&call, self.answered.map(|at| at - self.start), took);
        }
        let pause = if call.is_refused() { tenants.repeats.pause(&call) } else { Duration::ZERO };
        if let Some(Traced(slot)) = self.wanted.take().and_then(|wanted| wanted.traced) {
            slot.get_or_init(|| *call);
        }
        pause
    }

    /// Builds the call's description once its outcome is known, and audits the call.
    fn conclude(&mut self, response: Option<Bytes>, fault: Option<Fault>) {
        let mut call = CallRecord { fault, ..self.describe(response) };
        // Only audit denied calls and those marked for auditing. Any other auditable call failed before it could run.
        if call.is_denied() || self.wanted.as_ref().is_some_and(|wanted| wanted.is_audited) {
            self.server.audit(&call);
        }
        call.shorten();
        self.record = Some(Box::new(call));
        self.request = Bytes::new();
    }

    fn describe(&self, response: Option<Bytes>) -> CallRecord {
        let Self { method, credentials, request, wanted, .. } = self;
        let noted = credentials.notes.as_ref().and_then(|notes| notes.user());
        let user = noted.unwrap_or_else(|| self.server.user_of(credentials));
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

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;
    use tailwater_model::{AuthFacts, Fact, Frame, Position, Revision};
    use tailwater_rpc::identity::PeerIdentity;

    use super::*;
    use crate::server::tenants::Auditor;
    use crate::server::tests::{Confirms, server_with_tail};

    #[derive(Default)]
    struct Users(Mutex<Vec<String>>);

    impl Auditor for Users {
        fn level(&self) -> AuditLevel {
            AuditLevel::Writes
        }

        fn wants(&self, _: &CallRecord) -> bool {
            true
        }

        fn is_blocked(&self) -> bool {
            false
        }

        fn write(&self, call: &CallRecord) {
            self.0.lock().push(call.user.clone());
        }
    }

    /// A node that is behind learns of the user only when it checks the call's rights.
    #[tokio::test]
    async fn a_line_has_the_user_that_was_known_only_during_the_call() {
        let (server, tail, _dir) = server_with_tail(Arc::new(Confirms(Arc::default()))).await;
        let users = Arc::new(Users::default());
        server.audit_with(users.clone());
        let set_auth = async |enabled, position| {
            let facts = vec![Fact::Auth(AuthFacts { enabled, ..AuthFacts::default() })];
            tail.publish(vec![Arc::new(Frame { position, revision: Revision(1), facts, ..Frame::default() })]);
            server.reach(position).await.expect("the fanout follows");
        };
        let (mut head, ()) = http::Request::new(()).into_parts();
        head.extensions.insert(PeerIdentity { common_name: Some("u".into()) });
        let mut call = Observation::start(server.clone(), Method::Put, &head, Origin::default());
        call.received(Bytes::new()).expect("the log works");
        set_auth(true, Position(11)).await;
        server.authorize(&call.credentials, |_, _| Ok(())).await.expect("nothing is checked");
        set_auth(false, Position(12)).await;
        call.answered(Answer::Done);
        assert_eq!(*users.0.lock(), ["u"]);
        server.fanout().stop();
    }
}
