//! gRPC calls to the nodes' client ports. A call runs in the process that serves it, and each message is delayed.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::{BufMut as _, Bytes, BytesMut};
use futures_util::future::{BoxFuture, Either, select};
use futures_util::{StreamExt as _, stream};
use http::request::Parts;
use http::{HeaderValue, Request, Response, header};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use prost::Message;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::etcdserverpb::watch_request::RequestUnion;
use tailwater_api::grpc::{self, FrameDecoder, RequestStream};
use tailwater_rpc::batch;
use tailwater_rpc::identity::PeerIdentity;
use tailwater_rpc::marks::PROGRESS_ON_CLOSE;
use tailwater_rpc::origin::peer_of;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};

use super::World;
use super::links::StreamEnd;
use super::nodes::Door;
use super::tokens::ROOT;

pub(super) const PUT: &str = "/etcdserverpb.KV/Put";
pub(super) const RANGE: &str = "/etcdserverpb.KV/Range";
pub(super) const REPAIR: &str = "/tailwater.cells.v1.Repairs/Repair";
pub(super) const TXN: &str = "/etcdserverpb.KV/Txn";
pub(super) const WATCH: &str = "/etcdserverpb.Watch/Watch";
/// How long a client waits for a response.
const PATIENCE: Duration = Duration::from_secs(3);
/// A watch stream drops further requests while this many are queued. Only progress requests ever queue up.
const REQUESTS_MAX: usize = 64;
const UNAVAILABLE: i32 = 14;
/// The request header that carries a client's address. Shared watch streams don't have it.
const REMOTE: &str = "tailwater-remote";
/// The first ID used for swapped watches.
pub(super) const FIRST_SWAPPED: i64 = 1 << 48;

/// Decodes only the header field, which comes first in all of etcd's responses.
#[derive(Message)]
struct Headed {
    #[prost(message, optional, tag = "1")]
    header: Option<pb::ResponseHeader>,
}

/// A client's watch stream.
pub(super) struct WatchStream {
    requests: mpsc::Sender<Bytes>,
    responses: RequestStream<Body>,
}

impl WatchStream {
    pub(super) fn send(&self, request: RequestUnion) {
        drop(self.requests.try_send(framed(&pb::WatchRequest { request_union: Some(request) }.encode_to_vec())));
    }

    /// Returns `None` once the stream has ended. Cancel safe.
    pub(super) async fn next(&mut self) -> Option<pb::WatchResponse> {
        Some(Message::decode(self.responses.message().await.ok()??).expect("a node sends whole messages"))
    }
}

impl World {
    /// Simulates the latency of one message. During the storm, a few messages take much longer.
    pub(super) async fn delay(&self) {
        sleep(if self.is_stormy() && self.chance(20) { self.millis(5, 80) } else { self.millis(0, 1) }).await;
    }

    /// Makes a call as a client. On failure, returns the status message.
    pub(super) async fn call<A: Message + Default>(
        self: &Arc<Self>,
        node: usize,
        path: &'static str,
        request: &impl Message,
    ) -> Result<A, String> {
        let calling = async {
            let earlier = self.term_so_far(node);
            let (head, body) =
                self.serve(node, call_of(path, framed(&request.encode_to_vec()).into()), false).await.into_parts();
            let text = head.headers.get("grpc-message").map(|text| grpc::percent_decode(text.as_bytes()));
            let answer = RequestStream::new(body, usize::MAX).message().await.ok().flatten();
            let answer = answer.ok_or(text.unwrap_or_default())?;
            if path.starts_with("/etcdserverpb.") {
                let header = Headed::decode(answer.clone()).expect("a node sends whole messages").header;
                self.told_term(earlier, header.unwrap_or_default().raft_term);
            }
            Ok(A::decode(answer).expect("a node sends whole messages"))
        };
        timeout(PATIENCE, calling).await.unwrap_or_else(|_| Err("no answer".to_owned()))
    }

    /// Opens a client stream, and creates one watcher on it.
    pub(super) async fn watch(self: &Arc<Self>, node: usize, create: pb::WatchCreateRequest) -> Option<WatchStream> {
        self.open_watch(node, create, None).await
    }

    /// Like [`World::watch`], but sends the newest token if auth is enabled.
    pub(super) async fn watch_with_token(
        self: &Arc<Self>,
        node: usize,
        create: pb::WatchCreateRequest,
    ) -> Option<WatchStream> {
        let token = self.token.lock().clone();
        self.open_watch(node, create, token).await
    }

    async fn open_watch(
        self: &Arc<Self>,
        node: usize,
        create: pb::WatchCreateRequest,
        token: Option<String>,
    ) -> Option<WatchStream> {
        let (requests, mut queued) = mpsc::channel(REQUESTS_MAX);
        let body = Body::from_stream(stream::poll_fn(move |cx| queued.poll_recv(cx)).map(Ok::<Bytes, Infallible>));
        let mut call = call_of(WATCH, body);
        if let Some(token) = token {
            call.headers_mut().insert("token", token.try_into().expect("a token is text"));
        }
        let response = timeout(PATIENCE, self.serve(node, call, false)).await.ok()?;
        let stream = WatchStream { requests, responses: RequestStream::new(response.into_body(), usize::MAX) };
        stream.send(RequestUnion::CreateRequest(create));
        Some(stream)
    }

    /// Forwards a call that one node routes to another.
    pub(super) fn forward(self: &Arc<Self>, node: usize, request: Request<Body>) -> BoxFuture<'static, Response<Body>> {
        let lost = self.lose_answer(request.uri().path());
        let answer = self.serve(node, request, true);
        let Some(lost) = lost else { return answer };
        let noticed_after = self.millis(0, 30);
        Box::pin(async move {
            let discarding = async { answer.await.into_body().collect().await.is_ok() };
            let _has_ended = timeout(noticed_after, discarding).await;
            lost
        })
    }

    fn serve(
        self: &Arc<Self>,
        node: usize,
        request: Request<Body>,
        is_routed: bool,
    ) -> BoxFuture<'static, Response<Body>> {
        let (reply, answer) = oneshot::channel();
        let door = self.nodes.lock()[node].door.clone();
        if let Some((door, _)) = door {
            self.spawn_in(node, Serving { world: self.clone(), node, door, is_routed }.run(request, reply));
        }
        let world = self.clone();
        Box::pin(async move {
            let answer = answer.await;
            world.delay().await;
            answer.unwrap_or_else(|_| {
                let mut refusal = Response::new(Body::empty());
                // A gateway takes this for a lost connection, because the text is neither etcd's nor ours.
                *refusal.headers_mut() = grpc::trailers(UNAVAILABLE, "the connection was reset");
                refusal
            })
        })
    }
}

/// A call as seen by the process that serves it.
#[derive(Clone)]
struct Serving {
    world: Arc<World>,
    node: usize,
    door: Door,
    /// Whether the call comes from another node. Planted bugs only affect such calls.
    is_routed: bool,
}

impl Serving {
    async fn run(self, request: Request<Body>, reply: oneshot::Sender<Response<Body>>) {
        self.world.delay().await;
        let (head, mut body) = request.into_parts();
        let path = head.uri.path().to_owned();
        let is_shared = self.is_routed && path == WATCH && !head.headers.contains_key(REMOTE);
        let mut end = None;
        if self.is_routed {
            let planned;
            (planned, body) = self.world.plan_end(&path, is_shared, body);
            end = Some(planned);
        }
        let response = if path == batch::PATH { self.serve_batch(body) } else { self.answer(head, body).await };
        let (mut head, body) = response.into_parts();
        if end.as_ref().is_some_and(StreamEnd::has_progress) {
            head.headers.insert(PROGRESS_ON_CLOSE, HeaderValue::from_static("true"));
        }
        let (frames, mut sent) = mpsc::channel(2);
        let sent = stream::poll_fn(move |cx| sent.poll_recv(cx)).map(Ok::<_, Infallible>);
        drop(reply.send(Response::from_parts(head, Body::new(StreamBody::new(sent)))));
        let ending = async {
            match end {
                Some(end) => end.wait(&self.world).await,
                None => std::future::pending().await,
            }
        };
        // Dropping the body ends the call once the caller is gone.
        let is_over = select(Box::pin(frames.closed()), Box::pin(ending));
        select(is_over, Box::pin(self.send(&path, is_shared, body, &frames))).await;
    }

    /// Each call gets its own task. Within one task, calls would run in the random order in which tokio wakes them.
    fn serve_batch(&self, requests: Body) -> Response<Body> {
        let serving = self.clone();
        batch::serve_batch(requests, move |call| {
            serving.world.oracle.lock().report.batched += 1;
            let (reply, answer) = oneshot::channel();
            serving.world.spawn_in(serving.node, serving.clone().run_batched(call, reply));
            Box::pin(async move {
                match answer.await {
                    Ok(response) => response,
                    // The node has crashed, which ends the batch too.
                    Err(_) => std::future::pending().await,
                }
            })
        })
    }

    async fn run_batched(self, call: Request<Body>, mut reply: oneshot::Sender<Response<Body>>) {
        let (head, body) = call.into_parts();
        let response = match select(Box::pin(reply.closed()), Box::pin(self.answer(head, body))).await {
            Either::Left(_) => return,
            Either::Right((response, _)) => response,
        };
        drop(reply.send(response));
    }

    async fn answer(&self, mut head: Parts, mut body: Body) -> Response<Body> {
        if let Some(answer) = self.world.answer_without_proof(&head) {
            return answer;
        }
        if self.is_routed && self.world.bug.is_some() {
            body = self.spoiled(&mut head, body).await;
        }
        let path = head.uri.path().to_owned();
        let peer = peer_of(&head.extensions);
        let request = Request::from_parts(head, body);
        let mut response = match &self.door {
            Door::Member(entry, _) => entry.clone().serve(peer, request).await,
            Door::Gateway(forwarder) => forwarder.clone().call(peer, request).await,
        };
        self.world.spoil_response_head(self.node, &path, response.headers_mut());
        response
    }

    async fn spoiled(&self, head: &mut Parts, body: Body) -> Body {
        let Door::Member(_, fanout) = &self.door else { return body };
        let world = self.world.clone();
        let mut requests = RequestStream::new(body, usize::MAX);
        world.spoil_head(head);
        if head.uri.path() != WATCH {
            let message = requests.message().await.ok().flatten().unwrap_or_default();
            let revision = fanout.snapshot().cursor.revision;
            return framed(&world.spoil_request(head, message, revision).await).into();
        }
        let requests = stream::poll_fn(move |cx| requests.poll_message(cx).map(|message| message.ok().flatten()));
        Body::from_stream(requests.map(move |message| Ok::<_, Infallible>(framed(&world.spoil_watch_request(message)))))
    }

    /// Copies the response, so that nothing outside the process holds its memory.
    async fn send(
        &self,
        path: &str,
        is_shared: bool,
        mut body: Body,
        frames: &mpsc::Sender<Frame<Bytes>>,
    ) -> Option<()> {
        let mut decoder = FrameDecoder::new(usize::MAX);
        loop {
            match body.frame().await?.ok()?.into_data() {
                Ok(piece) => decoder.push(Bytes::copy_from_slice(&piece)),
                Err(trailers) => return frames.send(trailers).await.ok(),
            }
            while let Some(message) = decoder.next_message().expect("a node frames its messages") {
                if path == WATCH && self.is_routed {
                    let response = pb::WatchResponse::decode(message.clone()).expect("a node sends whole messages");
                    self.world.oracle.lock().report.swaps +=
                        u64::from(response.created && response.watch_id >= FIRST_SWAPPED);
                    if is_shared && self.world.drops_from_shared_watch(&response) {
                        continue;
                    }
                }
                let messages =
                    if self.is_routed { self.world.spoil_response(self.node, path, message) } else { vec![message] };
                for message in messages {
                    if path == WATCH || path == batch::PATH {
                        self.world.delay().await;
                    }
                    frames.send(Frame::data(framed(&message))).await.ok()?;
                }
            }
        }
    }
}

fn call_of(path: &'static str, body: Body) -> Request<Body> {
    let call =
        Request::post(path).version(http::Version::HTTP_2).extension(PeerIdentity { common_name: Some(ROOT.into()) });
    call.header(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc")).body(body).expect("a valid path")
}

pub(super) fn framed(message: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(grpc::PREFIX_BYTES + message.len());
    grpc::put_prefix(&mut out, message.len());
    out.put_slice(message);
    out.freeze()
}
