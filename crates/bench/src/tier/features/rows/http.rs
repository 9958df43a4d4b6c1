//! Rows for probes, metrics, the JSON API and WebSockets.

use anyhow::{Context as _, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use futures_util::{SinkExt as _, StreamExt as _};
use http::{Request, header};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::{WebSocketStream, client_async};

use super::{Row, row};
use crate::load::prefix_end;
use crate::tier::features::store::{DATA, SCRATCH, Size, Store, key, put, together};

pub(super) fn rows(size: Size) -> Vec<Row> {
    let putting = |number| {
        let request = put(SCRATCH, number);
        json!({ "key": text(&request.key), "value": text(&request.value) })
    };
    let puts: Vec<_> = (0..size.operations()).map(|number| json!({ "request_put": putting(number) })).collect();
    vec![
        fetch("livez", "/livez", None),
        fetch("readyz", "/readyz", None),
        fetch("health", "/health", None),
        fetch("metrics", "/metrics", None),
        fetch("JSON get", "/v3/kv/range", Some(json!({ "key": text(&key(DATA, 0)) }))),
        fetch("JSON list", "/v3/kv/range", Some(under(DATA))),
        fetch("JSON put", "/v3/kv/put", Some(putting(0))),
        fetch("JSON txn of n/100 puts", "/v3/kv/txn", Some(json!({ "success": puts }))),
        delivery("put to n/100 JSON watches", size.hundredth(), Watcher::with_post),
        delivery("put to n/100 WebSockets", size.hundredth(), Watcher::with_socket),
    ]
}

/// Returns the number of keys in a JSON text.
pub(super) fn keys_in(json: &[u8]) -> usize {
    String::from_utf8_lossy(json).matches("\"key\":").count()
}

fn text(bytes: &[u8]) -> String {
    BASE64_STANDARD.encode(bytes)
}

fn under(prefix: &str) -> Value {
    json!({ "key": text(prefix.as_bytes()), "range_end": text(&prefix_end(prefix.as_bytes())) })
}

/// A row whose call is one request on an open connection.
fn fetch(name: &str, path: &'static str, body: Option<Value>) -> Row {
    row(name, async move |store| {
        let mut sender = connect(store).await?;
        let call = async || Ok(keys_in(&send(&mut sender, path, body.as_ref()).await?.collect().await?.to_bytes()));
        store.cpu.repeat(call).await
    })
}

/// A row whose call writes a key, and reads its event at `count` watchers.
fn delivery(name: &str, count: u64, open: impl AsyncFn(&Store, Value) -> anyhow::Result<Watcher> + 'static) -> Row {
    row(name, async move |store| {
        let mut watchers = together(count, |_| open(store, json!({ "create_request": under(SCRATCH) }))).await?;
        // The first message says that the watch was created.
        receive(&mut watchers).await?;
        let call = async || {
            store.put(put(SCRATCH, 0)).await?;
            receive(&mut watchers).await
        };
        store.cpu.repeat(call).await
    })
}

/// Reads a message at each watcher, and returns the number of keys in them.
async fn receive(watchers: &mut [Watcher]) -> anyhow::Result<usize> {
    let mut keys = 0;
    for watcher in watchers {
        keys += keys_in(&watcher.message().await?);
    }
    Ok(keys)
}

/// A watch on a connection of its own.
enum Watcher {
    Post(Incoming),
    Socket(Box<WebSocketStream<TcpStream>>),
}

impl Watcher {
    async fn with_post(store: &Store, request: Value) -> anyhow::Result<Self> {
        Ok(Self::Post(send(&mut connect(store).await?, "/v3/watch", Some(&request)).await?))
    }

    async fn with_socket(store: &Store, request: Value) -> anyhow::Result<Self> {
        let (mut socket, _) = client_async("ws://localhost/v3/watch", dial(store).await?).await?;
        socket.send(Message::text(request.to_string())).await?;
        Ok(Self::Socket(Box::new(socket)))
    }

    async fn message(&mut self) -> anyhow::Result<Vec<u8>> {
        match self {
            Self::Socket(socket) => Ok(socket.next().await.context("a WebSocket was closed")??.into_data().into()),
            Self::Post(body) => {
                let mut line = Vec::new();
                while !line.ends_with(b"\n") {
                    let frame = body.frame().await.context("a watch has ended")??;
                    line.extend_from_slice(&frame.into_data().unwrap_or_default());
                }
                Ok(line)
            }
        }
    }
}

async fn dial(store: &Store) -> anyhow::Result<TcpStream> {
    let stream = TcpStream::connect(store.cluster.front().trim_start_matches("http://")).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

async fn connect(store: &Store) -> anyhow::Result<SendRequest<String>> {
    let (sender, connection) = handshake(TokioIo::new(dial(store).await?)).await?;
    tokio::spawn(connection);
    Ok(sender)
}

/// Sends a POST if there is a body, and otherwise a GET.
async fn send(sender: &mut SendRequest<String>, path: &str, body: Option<&Value>) -> anyhow::Result<Incoming> {
    let request = if body.is_some() { Request::post(path) } else { Request::get(path) };
    let request = request.header(header::HOST, "localhost").body(body.map(Value::to_string).unwrap_or_default())?;
    sender.ready().await?;
    let answer = sender.send_request(request).await?;
    ensure!(answer.status().is_success(), "{path} answered {}", answer.status());
    Ok(answer.into_body())
}
