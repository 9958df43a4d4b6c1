//! The peer port: serves all peer protocols on one listener.
//!
//! Other nodes use gRPC. Tools can also request the paths that etcd serves on its peer URLs, over HTTP/1.1 or HTTP/2:
//! `/version`, `/members` and `/raft/probing`.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::middleware::{self, Next};
use axum::routing::get;
use futures_util::FutureExt as _;
use http::{HeaderValue, Request, Response, StatusCode, header};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use tailwater_tls::{Arrival, Door};
use tokio::sync::watch;
use tokio_util::task::TaskTracker;
use tonic::server::NamedService;
use tower::ServiceExt as _;

use crate::http_client::{CLUSTER_ID_HEADER, MemberView};
use crate::listener::{Listener, Listening};
use crate::peer::count_entries;
use crate::watched::{PING_TIMEOUT, Watched, buffered};
use crate::workers::{LinkTasks, LinkWorkers};
use crate::{Acceptor, Caller, Directory, Guard};

/// HTTP/2 receive windows, per stream and per connection. A stream carries at most one window per round trip.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;
/// Maximum response bytes buffered between a stream and the socket.
const SEND_BUFFER_BYTES: usize = 256 << 10;
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// How long it takes to detect that a node's machine has died.
const SILENCE_MAX: Duration = Duration::from_secs(7);
/// The paths of the services that carry raft's messages.
const RAFT_PATHS: &str = "/tailwater.peer.";
const TEXT: &str = "text/plain; charset=utf-8";

/// The data served at the plain HTTP paths.
#[derive(Clone)]
pub struct PortInfo {
    /// The list of members.
    pub directory: Arc<Directory>,
    /// The body of `/version`: the same JSON as on the client port.
    pub version: Arc<dyn Fn() -> String + Send + Sync>,
}

/// The services of a peer port.
#[derive(Clone)]
pub struct PeerPort {
    router: Router,
}

impl PeerPort {
    /// Creates a port that serves only the plain HTTP paths.
    #[must_use]
    pub fn new(info: PortInfo) -> Self {
        let directory = info.directory;
        let version = info.version;
        let router = Router::new()
            .route("/version", get(move || std::future::ready(json(version()))))
            .route("/members", get(move || std::future::ready(members(&directory))))
            .route("/raft/probing", get(|| std::future::ready(json("{\"OK\":true}".into()))))
            .method_not_allowed_fallback(|| {
                std::future::ready(plain(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n"))
            })
            .fallback(not_found);
        Self { router }
    }

    /// Creates the port for a member whose cluster doesn't exist yet. All requests fail with `reason`, except for
    /// requests to services that are added afterwards.
    #[must_use]
    pub fn without_group(reason: &'static str) -> Self {
        let refuse = move |request: Request<Body>| {
            std::future::ready(if is_call(&request) {
                tonic::Status::unavailable(reason).into_http()
            } else {
                plain(StatusCode::SERVICE_UNAVAILABLE, &format!("{reason}\n"))
            })
        };
        Self { router: Router::new().fallback(refuse) }
    }

    /// Adds a gRPC service.
    #[must_use]
    pub fn add_service<S>(mut self, service: S) -> Self
    where
        S: tower::Service<Request<tonic::body::Body>, Response = Response<tonic::body::Body>, Error = Infallible>
            + NamedService
            + Clone
            + Send
            + Sync
            + 'static,
        S::Future: Send + 'static,
    {
        let service = service.map_request(|request: Request<Body>| count_entries(request.map(tonic::body::Body::new)));
        self.router = self.router.route_service(&format!("/{}/{{*method}}", S::NAME), service);
        self
    }

    /// Builds the server. It runs on the runtime that polls [`PortServer::serve`].
    #[must_use]
    pub fn into_server(self) -> PortServer {
        PortServer {
            router: self.router.layer(middleware::from_fn(refuse_pages)),
            stopping: watch::channel(false).0,
            connections: TaskTracker::new(),
            workers: None,
            guard: None,
        }
    }
}

/// Serves a peer port. Clones share state.
#[derive(Clone)]
pub struct PortServer {
    router: Router,
    stopping: watch::Sender<bool>,
    connections: TaskTracker,
    workers: Option<LinkWorkers>,
    guard: Option<Guard>,
}

impl PortServer {
    /// Lets connections move to `workers`, unless they only carry raft's messages.
    #[must_use]
    pub fn with_workers(self, workers: Option<LinkWorkers>) -> Self {
        Self { workers, ..self }
    }

    /// Lets `guard` decide who is served. Without one, everyone is.
    #[must_use]
    pub fn with_guard(self, guard: Option<Guard>) -> Self {
        Self { guard, ..self }
    }

    /// Accepts connections until the server stops.
    ///
    /// # Errors
    /// Fails if the listener can't be used with this runtime. The listener must be in non-blocking mode.
    pub async fn serve(self, listener: impl Into<Listener>, door: Door) -> std::io::Result<()> {
        match listener.into() {
            Listener::Port(listener) => self.accept(Acceptor::new(listener, Caller::Node)?, door).await,
            Listener::Socket(listener) => self.accept(Acceptor::local(listener, Caller::Node)?, door).await,
        }
        Ok(())
    }

    async fn accept(self, mut acceptor: Acceptor<impl Listening>, door: Door) {
        let mut stopping = self.stopping.subscribe();
        loop {
            let (stream, remote) = tokio::select! {
                accepted = acceptor.accept() => accepted,
                () = stopped(&mut stopping) => return,
            };
            if let Some(permit) = acceptor.admit(&stream) {
                let door = door.clone();
                let router = self.router.clone();
                let stopping = self.stopping.subscribe();
                let tasks = LinkTasks::default();
                let served = (router, self.guard.clone());
                let serving = connection(door, (stream, remote), served, stopping, tasks.clone(), self.workers.clone());
                self.connections.spawn(permit.hold_during(tasks.run(Box::pin(serving))));
            }
        }
    }

    /// Stops accepting connections, sends GOAWAY, and waits up to `grace` for open connections to close. Any that
    /// remain are closed when their runtime shuts down. Each service ends its own streams: see [`crate::Peers::stop`]
    /// and [`crate::WriteService::stop`].
    pub async fn stop(&self, grace: Duration) {
        self.stopping.send_replace(true);
        self.connections.close();
        if tokio::time::timeout(grace, self.connections.wait()).await.is_err() {
            tracing::warn!(
                connections = self.connections.len(),
                "peers did not disconnect in time; closing their connections"
            );
        }
    }
}

async fn connection(
    door: Door,
    (stream, remote): (impl Arrival, SocketAddr),
    (router, guard): (Router, Option<Guard>),
    mut stopping: watch::Receiver<bool>,
    tasks: LinkTasks,
    workers: Option<LinkWorkers>,
) {
    let entered = tokio::select! {
        entered = stream.enter(&door, remote) => entered,
        () = stopped(&mut stopping) => return,
    };
    let has_certificate = entered.as_ref().is_ok_and(|accepted| accepted.peer.is_some());
    let mut stream = match entered {
        Ok(accepted) => Watched::new(buffered(accepted.closer.wrap(accepted.stream)), SILENCE_MAX),
        Err(rejected) => return rejected.log_peer(),
    };
    stream.count_for(tasks.clone());
    stream.close_last();
    let builder = builder(tasks.clone());
    let visitor = guard.and_then(|guard| guard.visitor(remote, has_certificate));
    let service = hyper::service::service_fn(move |request: Request<hyper::body::Incoming>| {
        if let Some(workers) = workers.as_ref().filter(|_| !request.uri().path().starts_with(RAFT_PATHS)) {
            tasks.allow(workers);
        }
        let mut request = request.map(Body::new);
        request.extensions_mut().insert(tasks.clone());
        request
            .extensions_mut()
            .insert(tonic::transport::server::TcpConnectInfo { local_addr: None, remote_addr: Some(remote) });
        match visitor.clone() {
            Some(visitor) => visitor.serve(request, router.clone()).map(Ok).boxed().left_future(),
            None => router.clone().oneshot(request).right_future(),
        }
    });
    let mut connection = pin!(builder.serve_connection(TokioIo::new(stream), service));
    let ended = tokio::select! {
        ended = connection.as_mut() => ended,
        () = stopped(&mut stopping) => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = ended {
        tracing::debug!(error, "a peer's connection failed");
    }
}

pub(crate) fn builder(tasks: LinkTasks) -> auto::Builder<LinkTasks> {
    let mut builder = auto::Builder::new(tasks);
    builder
        .http2()
        .timer(TokioTimer::new())
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        .keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT);
    builder.http1().timer(TokioTimer::new());
    builder
}

/// Resolves when the server is stopped or dropped.
async fn stopped(stopping: &mut watch::Receiver<bool>) {
    drop(stopping.wait_for(|stopping| *stopping).await);
}

/// Refuses web pages, which could otherwise call the services: tonic accepts HTTP/1.1 and any content type. A page whose
/// host name points at this node sends no `Origin` with a GET. It does send `Accept-Language`, and can't send
/// `Sec-Fetch-Mode`.
async fn refuse_pages(request: Request<Body>, next: Next) -> Response<Body> {
    let headers = request.headers();
    let has = |name| headers.contains_key(name);
    if has("origin") || (has("accept-language") && !has("sec-fetch-mode")) {
        return plain(StatusCode::FORBIDDEN, "tailwater: the peer port doesn't serve web pages\n");
    }
    next.run(request).await
}

/// Returns UNIMPLEMENTED for an unknown gRPC service, and etcd's 404 page for anything else.
pub(crate) async fn not_found(request: Request<Body>) -> Response<Body> {
    if is_call(&request) {
        return tonic::Status::unimplemented("this service is not available on the peer port").into_http();
    }
    plain(StatusCode::NOT_FOUND, "404 page not found\n")
}

/// Whether this is a gRPC call.
pub(crate) fn is_call(request: &Request<Body>) -> bool {
    let content_type = request.headers().get(header::CONTENT_TYPE);
    content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

fn members(directory: &Directory) -> Response<Body> {
    let mut members = directory.members();
    members.sort_unstable_by_key(|member| member.id);
    let mut body = serde_json::to_string(&members.into_iter().map(MemberView::from).collect::<Vec<_>>())
        .expect("numbers and strings are JSON");
    body.push('\n');
    let mut response = json(body);
    let cluster_id = format!("{:x}", directory.cluster_id());
    let cluster_id = HeaderValue::from_str(&cluster_id).expect("hex digits are a header's value");
    response.headers_mut().insert(CLUSTER_ID_HEADER, cluster_id);
    response
}

fn json(body: String) -> Response<Body> {
    with_type("application/json", body)
}

fn plain(status: StatusCode, body: &str) -> Response<Body> {
    let mut response = with_type(TEXT, body.to_owned());
    *response.status_mut() = status;
    response.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

fn with_type(content_type: &'static str, body: String) -> Response<Body> {
    let mut response = Response::new(Body::from(body));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;
    use tailwater_model::{Member, MemberId};

    use super::*;
    use crate::{FetchError, LinkConfig, MemberList, fetch_members};

    const PATIENCE: Duration = Duration::from_secs(20);

    fn members() -> Vec<Member> {
        let member = |id, name: &str, is_learner| Member {
            id: MemberId(id),
            name: name.into(),
            peer_urls: vec![format!("http://127.0.0.1:{id}")],
            client_urls: Vec::new(),
            is_learner,
        };
        vec![member(7, "", true), member(3, "three", false)]
    }

    fn port() -> PeerPort {
        let directory = Arc::new(Directory::new(0xc1));
        directory.set_members(&members());
        PeerPort::new(PortInfo { directory, version: Arc::new(|| "{\"etcdserver\":\"3.6.0\"}".into()) })
    }

    async fn ask(request: http::request::Builder) -> (StatusCode, http::HeaderMap, String) {
        let request = request.body(Body::empty()).expect("a request");
        let response = port().router.oneshot(request).await.expect("an answer");
        let (head, body) = response.into_parts();
        let body = body.collect().await.expect("a body").to_bytes();
        (head.status, head.headers, String::from_utf8(body.to_vec()).expect("text"))
    }

    #[tokio::test]
    async fn http_paths_match_etcd() {
        let (status, _, body) = ask(Request::get("/version")).await;
        assert_eq!((status, body.as_str()), (StatusCode::OK, "{\"etcdserver\":\"3.6.0\"}"));
        let (status, headers, body) = ask(Request::get("/members")).await;
        let expected = "[{\"id\":3,\"peerURLs\":[\"http://127.0.0.1:3\"],\"name\":\"three\"},\
                        {\"id\":7,\"peerURLs\":[\"http://127.0.0.1:7\"],\"isLearner\":true}]\n";
        assert_eq!((status, body.as_str()), (StatusCode::OK, expected));
        assert_eq!(headers[CLUSTER_ID_HEADER], "c1");
        let (status, headers, _) = ask(Request::post("/members")).await;
        assert_eq!(
            (status, &headers[header::CONTENT_TYPE]),
            (StatusCode::METHOD_NOT_ALLOWED, &TEXT.parse().expect("text"))
        );
        let (status, _, body) = ask(Request::get("/health")).await;
        assert_eq!((status, body.as_str()), (StatusCode::NOT_FOUND, "404 page not found\n"));
        let call = Request::post("/other.Service/Call").header(header::CONTENT_TYPE, "application/grpc");
        let (status, headers, _) = ask(call).await;
        assert_eq!((status, &headers["grpc-status"]), (StatusCode::OK, &HeaderValue::from_static("12")));
    }

    #[tokio::test]
    async fn a_node_that_joins_asks_for_the_members() {
        let listener = std::net::TcpListener::bind(("127.0.0.1", tailwater_testkit::free_port())).expect("a free port");
        listener.set_nonblocking(true).expect("a socket");
        let url = format!("http://{}", listener.local_addr().expect("bound"));
        let server = port().into_server();
        let serving = tokio::spawn(server.clone().serve(listener, Door::plain()));
        let fetched = fetch_members(&url, PATIENCE, &LinkConfig::default()).await.expect("a list");
        let mut members = members();
        members.reverse();
        assert_eq!(fetched, MemberList { cluster_id: 0xc1, members });
        server.stop(PATIENCE).await;
        serving.await.expect("no panic").expect("served");
        let gone = fetch_members(&url, PATIENCE, &LinkConfig::default()).await.expect_err("nobody is there");
        assert!(matches!(gone, FetchError::Unreachable { .. }), "{gone}");
        for url in ["https://127.0.0.1:1", "ftp://h:1", "", "http://"] {
            let bad =
                fetch_members(url, PATIENCE, &LinkConfig::default()).await.expect_err("not a URL that can be asked");
            assert!(matches!(bad, FetchError::Url(_)), "{bad}");
        }
    }
}
