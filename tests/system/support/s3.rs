//! An S3-compatible server on the loopback interface, behind a proxy that can misbehave. The server is moto, which
//! tests/install/s3/install.sh installs.

use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tailwater_testkit::{Process, free_port, seed};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

/// The one bucket of the server.
pub const BUCKET: &str = "history";
/// A page of a listing that has no names, but isn't the last. S3 may send such pages at any time.
const EMPTY_PAGE: &str = "<ListBucketResult><IsTruncated>true</IsTruncated>\
                          <NextContinuationToken>from-the-start</NextContinuationToken></ListBucketResult>";

/// The server and its proxy. Both end when this is dropped.
#[derive(Debug)]
pub struct S3 {
    url: String,
    faults: Arc<Faults>,
    _server: Process,
    _proxy: JoinSet<()>,
}

/// What the proxy has done wrong so far.
#[derive(Debug, Default)]
pub struct Faults {
    is_on: AtomicBool,
    is_down: AtomicBool,
    /// The seed of the next request.
    seed: AtomicU64,
    errors: AtomicU64,
    slow_answers: AtomicU64,
    lost_answers: AtomicU64,
    empty_pages: AtomicU64,
}

impl S3 {
    /// Starts `program`, which is `moto_server`, and creates the bucket.
    ///
    /// # Errors
    /// When the server doesn't answer within a minute.
    pub async fn start(program: &Path) -> anyhow::Result<Self> {
        let (port, begun) = (free_port(), Instant::now());
        let mut command = tailwater_testkit::command(program);
        command.args(["-H", "127.0.0.1", "-p", &port.to_string()]).stdout(Stdio::null()).stderr(Stdio::null());
        let server = Process::spawn(&mut command)?;
        let create = || Request::put(format!("/{BUCKET}")).header("host", "127.0.0.1").body(Full::default());
        while !forward(port, create()?).await.is_ok_and(|answer| answer.status().is_success()) {
            ensure!(begun.elapsed() < Duration::from_secs(60), "{command:?} doesn't answer");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let (listener, faults) =
            (TcpListener::bind("127.0.0.1:0").await?, Arc::new(Faults { seed: seed().into(), ..Faults::default() }));
        let (url, mut proxy) = (format!("http://{}", listener.local_addr()?), JoinSet::new());
        proxy.spawn(accept(listener, port, faults.clone()));
        Ok(Self { url, faults, _server: server, _proxy: proxy })
    }

    /// Returns the variables with which a program reaches the server. The server takes any credentials.
    #[must_use]
    pub fn environment(&self) -> Vec<(String, String)> {
        let variables = [("AWS_ACCESS_KEY_ID", "test"), ("AWS_SECRET_ACCESS_KEY", "test"), ("AWS_REGION", "us-east-1")];
        let all = variables.into_iter().chain([("TAILWATER_ARCHIVE_ENDPOINT", self.url.as_str())]);
        all.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    /// Turns the faults on or off.
    pub fn misbehave(&self, is_on: bool) {
        self.faults.is_on.store(is_on, Ordering::Relaxed);
    }

    /// Makes every request fail, or ends that.
    pub fn set_down(&self, is_down: bool) {
        self.faults.is_down.store(is_down, Ordering::Relaxed);
    }

    /// Returns the counts of the faults, for printing.
    #[must_use]
    pub fn faults(&self) -> &Faults {
        &self.faults
    }
}

async fn accept(listener: TcpListener, port: u16, faults: Arc<Faults>) {
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        while connections.try_join_next().is_some() {}
        let faults = faults.clone();
        let service = hyper::service::service_fn(move |request| serve(request, port, faults.clone()));
        connections.spawn(hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    }
}

/// An error closes the connection without an answer.
async fn serve(request: Request<Incoming>, port: u16, faults: Arc<Faults>) -> anyhow::Result<Response<Full<Bytes>>> {
    let mut random = StdRng::seed_from_u64(faults.seed.fetch_add(1, Ordering::Relaxed));
    let (slow_ms, is_request_slow) = (random.random_range(500..2500), random.random());
    let mut strikes = |count: &AtomicU64, chance| {
        let strikes = faults.is_on.load(Ordering::Relaxed) && random.random_bool(chance);
        count.fetch_add(u64::from(strikes), Ordering::Relaxed);
        strikes
    };
    let (mut head, body) = request.into_parts();
    let (body, target) = (Full::new(body.collect().await?.to_bytes()), head.uri.to_string());
    if faults.is_down.load(Ordering::Relaxed) || strikes(&faults.errors, 0.1) {
        let body = Full::from("<Error><Code>SlowDown</Code></Error>");
        return Ok(Response::builder().status(StatusCode::SERVICE_UNAVAILABLE).body(body)?);
    }
    if target.contains("list-type=2") && !target.contains("continuation-token") && strikes(&faults.empty_pages, 0.5) {
        return Ok(Response::new(Full::from(EMPTY_PAGE)));
    }
    head.uri = target.replace("continuation-token=from-the-start&", "").parse()?;
    // Either the request or its answer is slow.
    let delay = Duration::from_millis(if strikes(&faults.slow_answers, 0.05) { slow_ms } else { 0 });
    let before = if is_request_slow { delay } else { Duration::ZERO };
    tokio::time::sleep(before).await;
    let answer = forward(port, Request::from_parts(head, body)).await?;
    tokio::time::sleep(delay.saturating_sub(before)).await;
    if strikes(&faults.lost_answers, 0.1) {
        bail!("the answer is lost");
    }
    Ok(answer)
}

pub(crate) async fn forward(port: u16, request: Request<Full<Bytes>>) -> anyhow::Result<Response<Full<Bytes>>> {
    let stream = TokioIo::new(TcpStream::connect(("127.0.0.1", port)).await?);
    let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await?;
    tokio::spawn(connection);
    let (head, body) = sender.send_request(request).await?.into_parts();
    Ok(Response::from_parts(head, Full::new(body.collect().await?.to_bytes())))
}
