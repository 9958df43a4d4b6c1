//! A proxy that replaces each revision of a cluster of several cells by its rank, in gRPC and in JSON. So a suite that
//! expects etcd's numbers compares their order. It also shows the member that a client talks to in every header.
//!
//! To know a rank, the proxy closes the revision in all cells. That would hide a node that forgets a floor. The
//! simulator and the suite `cells` look for that, without a proxy.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use anyhow::Context as _;
use bytes::{Bytes, BytesMut};
use futures_util::stream;
use http::{Request, Response};
use http_body_util::{BodyExt as _, StreamBody, combinators::BoxBody};
use hyper::body::{Frame, Incoming};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message as _;
use prost_reflect::{DynamicMessage, MessageDescriptor, MethodDescriptor, Value};
use regex::bytes::{Captures, Regex};
use tailwater_api::etcdserverpb::{self as pb, watch_request::RequestUnion};
use tailwater_api::grpc;
use tailwater_tls::{Arrival as _, ClientTls, Door, Protocol, ServerTls, Target, TlsConfig};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt as _;

use super::ledger::Ledger;

/// The names of the fields that hold revisions, in both spellings of JSON.
const FIELDS: &str = "rev|revision|((min|max)_)?(create|mod|compact|hash|start)_revision|((min|max)(Create|Mod)|create|mod|start)Revision";
static FIELD: LazyLock<Regex> = LazyLock::new(|| Regex::new(&format!("^({FIELDS})$")).expect("a valid pattern"));
static JSON_FIELD: LazyLock<Regex> = LazyLock::new(|| {
    let number = r"[1-9][0-9]*(\.0)?(e1)?";
    Regex::new(&format!(r#"(?<before>"(?<name>{FIELDS})":\s*"?)(?<number>{number})(?<after>["\s,}}])"#))
        .expect("a valid pattern")
});

type Body = BoxBody<Bytes, anyhow::Error>;

/// A running proxy; it ends when dropped.
#[derive(Debug)]
pub struct Renumbering {
    url: String,
    task: JoinHandle<()>,
}

#[derive(Debug)]
struct Shared {
    upstream: Target,
    tls: ClientTls,
    channel: Channel,
    member_id: u64,
    ledger: Ledger,
}

impl Renumbering {
    /// Serves at `address`, and forwards to `upstream`, a member of the home with the peer URL `home_peer`. With a
    /// certificate in `tls`, the proxy serves TLS too.
    ///
    /// # Errors
    /// When the address is taken, or the cells don't answer.
    pub async fn start(address: &str, upstream: &str, home_peer: &str, tls: TlsConfig) -> anyhow::Result<Self> {
        let door = if tls.has_certificate() { Door::either(ServerTls::new(&tls)?) } else { Door::plain() };
        let tls = ClientTls::new(TlsConfig { is_self_signed: true, ..tls });
        let channel = channel(upstream, &tls)?;
        let ledger = Ledger::start(upstream, home_peer, &tls).await?;
        let status =
            pb::maintenance_client::MaintenanceClient::new(channel.clone()).status(pb::StatusRequest {}).await?;
        let member_id = status.into_inner().header.context("a status without header")?.member_id;
        let upstream = Target::of(upstream).context("not a URL")?;
        let shared = Arc::new(Shared { upstream, tls, channel, member_id, ledger });
        let listener = TcpListener::bind(address).await?;
        let url = format!("http://{}", listener.local_addr()?);
        let task = tokio::spawn(async move { listen(listener, &door, &shared).await.expect("the port stays free") });
        Ok(Self { url, task })
    }

    /// The URL for clients.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }
}

impl Drop for Renumbering {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Accepts clients. While the member is stopped, the port is closed, as the member's own would be.
async fn listen(mut listener: TcpListener, door: &Door, shared: &Arc<Shared>) -> std::io::Result<()> {
    let address = listener.local_addr()?;
    let is_stopped = async || shared.upstream.dial(Some(&shared.tls), Protocol::Http2).await.is_err();
    loop {
        let (socket, remote) = listener.accept().await?;
        if is_stopped().await {
            drop((listener, socket));
            while is_stopped().await {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            listener = TcpListener::bind(address).await?;
            continue;
        }
        let (shared, door) = (shared.clone(), door.clone());
        let service = hyper::service::service_fn(move |request| forward(shared.clone(), request));
        tokio::spawn(async move {
            let socket = socket.enter(&door, remote).await.map_err(|_| "the handshake failed")?.stream;
            let mut server = hyper_util::server::conn::auto::Builder::new(TokioExecutor::new());
            server.http2().max_concurrent_streams(None);
            server.serve_connection(TokioIo::new(socket), service).await
        });
    }
}

/// Returns a connection to a client URL, which opens with the first call.
pub(super) fn channel(url: &str, tls: &ClientTls) -> anyhow::Result<Channel> {
    let (target, tls) = (Target::of(url).context("not a URL")?, tls.clone());
    // With a small window, a client that doesn't read still holds up the server.
    let endpoint = Endpoint::from_shared(target.origin())?.initial_stream_window_size(64 << 10);
    let connector = tower::service_fn(move |_| {
        let (target, tls) = (target.clone(), tls.clone());
        async move { target.dial(Some(&tls), Protocol::Http2).await.map(TokioIo::new) }
    });
    Ok(endpoint.initial_connection_window_size(1 << 30).connect_with_connector_lazy(connector))
}

async fn forward(shared: Arc<Shared>, request: Request<Incoming>) -> anyhow::Result<Response<Body>> {
    let ((mut head, body), starts) = (request.into_parts(), Arc::default());
    let is_grpc = head.version == http::Version::HTTP_2;
    let method = crate::methods::find(head.uri.path());
    let translator = |is_request| Translator {
        shared: shared.clone(),
        is_grpc,
        method: method.clone(),
        is_request,
        starts: Arc::clone(&starts),
    };
    head.headers.remove(http::header::CONTENT_LENGTH);
    let request = Request::from_parts(head, translator(true).body(body));
    let mut response = if is_grpc {
        let response = shared.channel.clone().oneshot(request.map(tonic::body::Body::new)).await?;
        response.map(|body| translator(false).body(body))
    } else {
        let socket = shared.upstream.dial(Some(&shared.tls), Protocol::Http1).await?;
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(socket)).await?;
        tokio::spawn(connection);
        let (head, body) = request.into_parts();
        let request = Request::from_parts(head, http_body_util::Full::new(body.collect().await?.to_bytes()));
        sender.send_request(request).await?.map(|body| translator(false).body(body))
    };
    response.headers_mut().remove(http::header::CONTENT_LENGTH);
    if response.headers().contains_key("grpc-status") {
        *response.body_mut() = Body::default();
    }
    Ok(response)
}

/// The first rank that each watcher of a stream wants.
#[derive(Default)]
struct Starts {
    asked: VecDeque<i64>,
    by_id: BTreeMap<i64, i64>,
}

/// Translates one direction of one call.
struct Translator {
    shared: Arc<Shared>,
    is_grpc: bool,
    method: Option<MethodDescriptor>,
    is_request: bool,
    starts: Arc<Mutex<Starts>>,
}

impl Translator {
    fn body(
        self,
        body: impl hyper::body::Body<Data = Bytes, Error: Into<anyhow::Error>> + Unpin + Send + 'static,
    ) -> Body {
        let (sender, mut frames) = tokio::sync::mpsc::channel(1);
        tokio::spawn(async move {
            tokio::select! {
                passed = self.pass(body, &sender) => if let Err(error) = passed {
                    drop(sender.send(Err(error)).await);
                },
                () = sender.closed() => {}
            }
        });
        Body::new(StreamBody::new(stream::poll_fn(move |cx| frames.poll_recv(cx))))
    }

    /// Passes on a body, one message or line at a time.
    async fn pass(
        &self,
        mut body: impl hyper::body::Body<Data = Bytes, Error: Into<anyhow::Error>> + Unpin,
        sender: &tokio::sync::mpsc::Sender<anyhow::Result<Frame<Bytes>>>,
    ) -> anyhow::Result<()> {
        let mut held = BytesMut::new();
        while let Some(frame) = body.frame().await.map(|frame| frame.map_err(Into::into)) {
            match frame?.into_data() {
                Ok(data) => held.extend_from_slice(&data),
                Err(trailers) => return Ok(sender.send(Ok(trailers)).await?),
            }
            while let Some(len) = self.unit_len(&held) {
                sender.send(Ok(Frame::data(self.translate(held.split_to(len).freeze()).await?))).await?;
            }
        }
        if !held.is_empty() {
            let rest = if self.is_grpc { held.freeze() } else { self.translate(held.freeze()).await? };
            sender.send(Ok(Frame::data(rest))).await?;
        }
        Ok(())
    }

    fn unit_len(&self, held: &[u8]) -> Option<usize> {
        match (self.is_grpc, self.is_request) {
            (true, _) => Some(grpc::PREFIX_BYTES + grpc::message_len(*held.first_chunk()?).ok()?)
                .filter(|len| *len <= held.len()),
            (false, true) => None,
            (false, false) => Some(held.iter().position(|byte| *byte == b'\n')? + 1),
        }
    }

    async fn translate(&self, unit: Bytes) -> anyhow::Result<Bytes> {
        let (ledger, mut highest) = (&self.shared.ledger, 0);
        self.rewrite(&unit, &mut |_, revision| {
            highest = revision.max(highest);
            revision
        });
        if highest > 1 {
            ledger.settle((!self.is_request).then_some(highest)).await?;
        }
        let translated = self.rewrite(&unit, &mut |name, number| match self.is_request {
            true if name.starts_with("start") => ledger.start_revision(number),
            true => ledger.revision(number),
            false => ledger.rank(number),
        });
        Ok(if self.method.as_ref().is_some_and(|it| it.name() == "Watch") {
            self.filter(&unit, translated)
        } else {
            translated
        })
    }

    /// Passes each revision through `change`. What can't be decoded stays as it is.
    fn rewrite(&self, unit: &Bytes, change: &mut dyn FnMut(&str, i64) -> i64) -> Bytes {
        if !self.is_grpc {
            let replace = |found: &Captures<'_>| {
                let text = |name: &str| String::from_utf8_lossy(&found[name]).into_owned();
                let number = text("number").replace(".0", "").replace("e1", "0");
                let number = number.parse().map_or(number, |number| change(&text("name"), number).to_string());
                text("before") + &number + &text("after")
            };
            return JSON_FIELD.replace_all(unit, replace).into_owned().into();
        }
        let kind = |method: &MethodDescriptor| -> MessageDescriptor {
            if self.is_request { method.input() } else { method.output() }
        };
        let decoded =
            self.method.as_ref().map(|method| DynamicMessage::decode(kind(method), &unit[grpc::PREFIX_BYTES..]));
        let Some(Ok(mut message)) = decoded else { return unit.clone() };
        self.visit(&mut message, change);
        framed(&message)
    }

    fn visit(&self, message: &mut DynamicMessage, change: &mut dyn FnMut(&str, i64) -> i64) {
        for (field, value) in message.fields_mut() {
            match value {
                Value::I64(number) if FIELD.is_match(field.name().as_bytes()) => {
                    *number = change(field.name(), *number)
                }
                Value::U64(id) if field.name() == "member_id" && self.shared.ledger.strangers.contains(id) => {
                    *id = self.shared.member_id
                }
                Value::Message(inner) => self.visit(inner, change),
                Value::List(items) => {
                    items.iter_mut().filter_map(Value::as_message_mut).for_each(|item| self.visit(item, change))
                }
                _ => {}
            }
        }
    }

    /// Drops the events that come before a watcher's start, which was in the future.
    fn filter(&self, original: &Bytes, translated: Bytes) -> Bytes {
        let mut starts = self.starts.lock().expect("no holder panics");
        if self.is_request {
            let request = pb::WatchRequest::decode(&original[grpc::PREFIX_BYTES..]).unwrap_or_default();
            if let Some(RequestUnion::CreateRequest(create)) = request.request_union {
                starts.asked.push_back(create.start_revision);
            }
            return translated;
        }
        let mut response =
            pb::WatchResponse::decode(&translated[grpc::PREFIX_BYTES..]).expect("a node sends whole messages");
        if response.created {
            let start = starts.asked.pop_front().unwrap_or(0);
            starts.by_id.extend((!response.canceled).then_some((response.watch_id, start)));
        }
        let (start, had_events) =
            (starts.by_id.get(&response.watch_id).copied().unwrap_or(0), !response.events.is_empty());
        response.events.retain(|event| event.kv.as_ref().is_some_and(|kv| kv.mod_revision >= start));
        if had_events && response.events.is_empty() { Bytes::new() } else { framed(&response) }
    }
}

fn framed(message: &impl prost::Message) -> Bytes {
    let mut out = BytesMut::new();
    grpc::put_prefix(&mut out, message.encoded_len());
    message.encode(&mut out).expect("the buffer grows");
    out.freeze()
}
