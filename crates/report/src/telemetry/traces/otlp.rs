//! Sends spans to a collector with OpenTelemetry's protocol (OTLP) over gRPC.
//!
//! The messages below define only the fields that we set. Using the OpenTelemetry crates would mean compiling a whole
//! SDK for a single RPC.

use std::time::{Duration, SystemTime};

use http::uri::PathAndQuery;
use hyper_util::rt::TokioIo;
use prost::Message;
use tailwater_config::traces::TraceConfig;
use tailwater_model::readable;
use tailwater_service::server::tenants::CallRecord;
use tailwater_tls::Protocol;
use tokio::sync::mpsc;
use tonic::Code;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic_prost::ProstCodec;

use super::CallSpan;
use crate::health::{Condition, Health};

const EXPORT: &str = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
const BATCH_SPANS_MAX: usize = 2048;
/// How long to wait for more spans after sending a batch that wasn't full.
const BATCH_PAUSE: Duration = Duration::from_millis(200);
const SPAN_KIND_SERVER: i32 = 2;
const STATUS_ERROR: i32 = 2;
/// The status codes that OpenTelemetry treats as server errors rather than client errors.
const SERVER_ERRORS: [Code; 6] =
    [Code::Unknown, Code::DeadlineExceeded, Code::Unimplemented, Code::Internal, Code::Unavailable, Code::DataLoss];

/// Exports batches until the queue closes. A batch that fails is dropped; each outage is logged once.
pub(super) async fn export(config: TraceConfig, mut queue: mpsc::Receiver<Span>, health: Health) {
    let connector = tower::service_fn(move |_| {
        let target = config.target.clone();
        let tls = config.tls.clone();
        async move { target.dial_within(Some(&tls), Protocol::Http2, EXPORT_TIMEOUT).await.map(TokioIo::new) }
    });
    let mut client = Grpc::new(config.collector.timeout(EXPORT_TIMEOUT).connect_with_connector_lazy(connector));
    let mut resource = Resource { attributes: vec![Attribute::text("service.name", &config.service_name)] };
    if !config.instance_id.is_empty() {
        resource.attributes.push(Attribute::text("service.instance.id", &config.instance_id));
    }
    let mut spans = Vec::new();
    let mut is_failing = false;
    while queue.recv_many(&mut spans, BATCH_SPANS_MAX).await > 0 {
        let is_full = spans.len() == BATCH_SPANS_MAX;
        let scope_spans = ScopeSpans { spans: std::mem::take(&mut spans) };
        let resource_spans = ResourceSpans { resource: resource.clone(), scope_spans };
        let sent = send(&mut client, ExportRequest { resource_spans }).await;
        if let (Err(error), false) = (&sent, is_failing) {
            tracing::warn!(reason = format!("{error:#}"), "dropping spans; check --distributed-tracing-address");
        }
        health.set(Condition::SpansDropped, is_failing && sent.is_err());
        is_failing = sent.is_err();
        if !is_full {
            tokio::time::sleep(BATCH_PAUSE).await;
        }
    }
}

async fn send(client: &mut Grpc<Channel>, request: ExportRequest) -> anyhow::Result<()> {
    client.ready().await?;
    let codec = ProstCodec::<ExportRequest, ()>::default();
    client.unary(tonic::Request::new(request), PathAndQuery::from_static(EXPORT), codec).await?;
    Ok(())
}

#[derive(Message)]
struct ExportRequest {
    #[prost(message, required, tag = "1")]
    resource_spans: ResourceSpans,
}

#[derive(Message)]
struct ResourceSpans {
    #[prost(message, required, tag = "1")]
    resource: Resource,
    #[prost(message, required, tag = "2")]
    scope_spans: ScopeSpans,
}

#[derive(Clone, Message)]
struct Resource {
    #[prost(message, repeated, tag = "1")]
    attributes: Vec<Attribute>,
}

#[derive(Message)]
struct ScopeSpans {
    #[prost(message, repeated, tag = "2")]
    spans: Vec<Span>,
}

/// A finished span.
#[derive(Message)]
pub(super) struct Span {
    #[prost(bytes, tag = "1")]
    trace_id: Vec<u8>,
    #[prost(bytes, tag = "2")]
    span_id: Vec<u8>,
    #[prost(bytes, tag = "4")]
    parent_span_id: Vec<u8>,
    #[prost(string, tag = "5")]
    name: String,
    #[prost(int32, tag = "6")]
    kind: i32,
    #[prost(fixed64, tag = "7")]
    start_time_unix_nano: u64,
    #[prost(fixed64, tag = "8")]
    end_time_unix_nano: u64,
    #[prost(message, repeated, tag = "9")]
    attributes: Vec<Attribute>,
    #[prost(message, repeated, tag = "11")]
    events: Vec<Event>,
    #[prost(message, optional, tag = "15")]
    status: Option<Status>,
}

#[derive(Message)]
struct Event {
    #[prost(fixed64, tag = "1")]
    time_unix_nano: u64,
    #[prost(string, tag = "2")]
    name: String,
}

#[derive(Message)]
struct Status {
    #[prost(int32, tag = "3")]
    code: i32,
}

#[derive(Clone, Message)]
struct Attribute {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(message, required, tag = "2")]
    value: Value,
}

/// An attribute value. Exactly one field is set.
#[derive(Clone, Message)]
struct Value {
    #[prost(string, optional, tag = "1")]
    text: Option<String>,
    #[prost(int64, optional, tag = "3")]
    integer: Option<i64>,
}

impl Span {
    /// Builds the span for a call that has just ended, using the same names as etcd's spans.
    pub(super) fn ending_now(call: &CallSpan) -> Self {
        let (service, method) = call.name.split_once('/').unwrap_or_default();
        let record = call.traced.0.get();
        let event = |&(name, at): &(&str, Duration)| Event {
            time_unix_nano: unix_nanos(call.start_time + at),
            name: name.into(),
        };
        Self {
            trace_id: call.context.trace_id.get().to_be_bytes().into(),
            span_id: call.context.span_id.get().to_be_bytes().into(),
            parent_span_id: call.parent.map(|parent| parent.span_id.get().to_be_bytes().into()).unwrap_or_default(),
            name: call.name.clone(),
            kind: SPAN_KIND_SERVER,
            start_time_unix_nano: unix_nanos(call.start_time),
            end_time_unix_nano: unix_nanos(call.start_time + call.start.elapsed()),
            attributes: [
                Attribute::text("rpc.system", "grpc"),
                Attribute::text("rpc.service", service),
                Attribute::text("rpc.method", method),
                Attribute::integer("rpc.grpc.status_code", call.code as i64),
            ]
            .into_iter()
            .chain(record.into_iter().flat_map(|record| details(record, call.has_keys)))
            .collect(),
            events: record.iter().flat_map(|record| &record.stages).map(event).collect(),
            status: SERVER_ERRORS.contains(&call.code).then_some(Status { code: STATUS_ERROR }),
        }
    }
}

impl Attribute {
    fn text(key: &str, text: &str) -> Self {
        Self { key: key.into(), value: Value { text: Some(text.into()), integer: None } }
    }

    fn integer(key: &str, integer: i64) -> Self {
        Self { key: key.into(), value: Value { text: None, integer: Some(integer) } }
    }
}

/// The attributes for keys, `limit` and `rev` use the same names as in etcd.
fn details(call: &CallRecord, has_keys: bool) -> Vec<Attribute> {
    let (key, end) = call.keys.first().filter(|_| has_keys).map(|range| range.to_etcd()).unwrap_or_default();
    let texts = [
        ("client.address", call.remote.ip().to_string()),
        ("enduser.id", readable(call.client().as_bytes())),
        (if call.method.contains("Range") { "range_begin" } else { "key" }, readable(&key)),
        ("range_end", readable(&end)),
    ];
    let field = |name: &str| call.fields.iter().find(|it| it.0 == name).and_then(|it| it.1.parse().ok()).unwrap_or(0);
    let numbers = [
        ("limit", field("limit")),
        ("rev", field("revision")),
        ("response_revision", call.revision),
        ("request_size", call.request_bytes.cast_signed()),
        ("response_size", call.response_bytes.cast_signed()),
    ];
    let texts = texts.iter().filter(|(_, text)| !text.is_empty()).map(|(key, text)| Attribute::text(key, text));
    texts
        .chain(numbers.into_iter().filter(|it| it.1 != 0).map(|(key, number)| Attribute::integer(key, number)))
        .collect()
}

fn unix_nanos(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_nanos().try_into().unwrap_or(u64::MAX)
}
