//! Distributed tracing, as in etcd: one server span for each sampled gRPC call.
//!
//! A client's `traceparent` header determines whether its call is sampled, so this server's spans become part of
//! kube-apiserver's traces. Calls without the header are sampled at the configured rate. Spans wait in a bounded queue
//! and are dropped when it is full, so a slow collector never delays a call. Spans never contain values, and contain
//! keys only if that is enabled.

mod context;
mod otlp;

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::{Instant, SystemTime};

use axum::body::Body;
use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use hyper::body::{Frame, SizeHint};
use tailwater_config::traces::{MILLION, TraceConfig};
use tailwater_service::server::tenants::Traced;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tonic::Code;

use self::context::TraceContext;
use crate::health::Health;

/// Maximum number of spans queued for the collector.
const QUEUE_SPANS_MAX: usize = 8192;
/// Maximum length of a span name, in characters. The name comes from the request path, which the client controls.
const NAME_CHARS_MAX: usize = 128;

/// Starts spans. Clones share one queue to the collector.
#[derive(Clone)]
pub struct Tracer {
    queue: mpsc::Sender<otlp::Span>,
    has_keys: bool,
    samples_per_million: u32,
}

impl Tracer {
    /// Starts the task that exports spans on `runtime`. The task ends after the last tracer is dropped.
    pub fn start(config: &TraceConfig, health: &Health, runtime: &Handle) -> Self {
        let (queue, spans) = mpsc::channel(QUEUE_SPANS_MAX);
        runtime.spawn(otlp::export(config.clone(), spans, health.clone()));
        Self { queue, has_keys: config.has_keys, samples_per_million: config.samples_per_million }
    }

    /// Starts a span if the call is sampled. Also writes the span's context to the request headers, so that the span
    /// becomes the parent if the request is forwarded to another node.
    pub fn sample(&self, request: &mut Request<Body>) -> Option<Box<CallSpan>> {
        let parent = TraceContext::read(request.headers());
        if !parent.map_or_else(|| rand::random_ratio(self.samples_per_million, MILLION), |parent| parent.is_sampled) {
            return None;
        }
        let context = TraceContext {
            trace_id: parent.map_or_else(rand::random, |parent| parent.trace_id),
            span_id: rand::random(),
            is_sampled: true,
        };
        context.write(request.headers_mut());
        Some(Box::new(CallSpan {
            traced: request.extensions_mut().get_or_insert_default::<Traced>().clone(),
            has_keys: self.has_keys,
            context,
            parent,
            name: request.uri().path().chars().skip(1).take(NAME_CHARS_MAX).collect(),
            start_time: SystemTime::now(),
            start: Instant::now(),
            code: Code::Cancelled,
            queue: self.queue.clone(),
        }))
    }
}

/// The span of a running call. Dropping it ends the span.
pub struct CallSpan {
    /// Stays empty on a node that only forwards the call.
    traced: Traced,
    has_keys: bool,
    context: TraceContext,
    parent: Option<TraceContext>,
    /// The span name, in the form `package.Service/Method`.
    name: String,
    start_time: SystemTime,
    start: Instant,
    /// The call's status code. It is `Cancelled` until the response provides a status.
    code: Code,
    queue: mpsc::Sender<otlp::Span>,
}

impl CallSpan {
    /// Keeps the span open until the response has been sent.
    pub fn end_with(mut self: Box<Self>, response: Response<Body>) -> Response<Body> {
        self.read_status(response.headers());
        response.map(|body| Body::new(TracedBody { body, span: self }))
    }

    fn read_status(&mut self, headers: &HeaderMap) {
        if let Some(status) = headers.get("grpc-status") {
            self.code = Code::from_bytes(status.as_bytes());
        }
    }
}

impl Drop for CallSpan {
    fn drop(&mut self) {
        if let Ok(slot) = self.queue.try_reserve() {
            slot.send(otlp::Span::ending_now(self));
        }
    }
}

struct TracedBody {
    body: Body,
    span: Box<CallSpan>,
}

impl hyper::body::Body for TracedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if let Some(Ok(frame)) = &frame
            && let Some(trailers) = frame.trailers_ref()
        {
            self.span.read_status(trailers);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_drops_spans() {
        let (queue, spans) = mpsc::channel(2);
        let tracer = Tracer { queue, has_keys: false, samples_per_million: MILLION };
        for _ in 0..5 {
            assert!(tracer.sample(&mut Request::default()).is_some());
        }
        assert_eq!(spans.len(), 2);
    }
}
