//! JSON requests and responses over a websocket, with one message per line of JSON. Web pages use this for watches,
//! because they have no other way to send and receive at the same time.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::Body;
use axum::extract::FromRequestParts as _;
use axum::extract::ws::{Message, Utf8Bytes, WebSocket, WebSocketUpgrade};
use axum::response::IntoResponse as _;
use bytes::{Bytes, BytesMut};
use futures_util::stream::{SplitSink, SplitStream};
use futures_util::{SinkExt as _, StreamExt as _};
use http::{HeaderMap, HeaderValue, Method, Request, Response, header, request};
use http_body_util::BodyExt as _;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

/// Web pages can't set websocket headers. Instead they request this subprotocol and pass their token as a second
/// subprotocol.
const BEARER: &str = "Bearer";
/// How long a client has to confirm the close. If it sent a ping to a closed socket, the kernel would discard the rest
/// of the response.
const CLOSING_MAX: Duration = Duration::from_secs(5);

/// Whether the client requests a websocket upgrade.
pub(crate) fn is_asked(headers: &HeaderMap) -> bool {
    headers.get(header::UPGRADE).is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

/// Upgrades to a websocket. `serve` handles the incoming messages as an ordinary HTTP request. That request has one
/// message, or any number if `is_stream` is set.
pub(super) async fn accept<S, F>(
    mut head: request::Parts,
    is_stream: bool,
    message_bytes_max: usize,
    serve: S,
) -> Response<Body>
where
    S: FnOnce(Request<Body>) -> F + Send + 'static,
    F: Future<Output = Response<Body>> + Send,
{
    let upgrade = match WebSocketUpgrade::from_request_parts(&mut head, &()).await {
        Ok(upgrade) => upgrade.protocols([BEARER]).max_message_size(message_bytes_max),
        Err(rejection) => return rejection.into_response(),
    };
    if let Some(token) = cookie_token(&head.headers).or_else(|| token(&head.headers)) {
        head.headers.insert(header::AUTHORIZATION, token);
    }
    // The messages form a POST request, whichever method the handshake used.
    head.method = Method::POST;
    upgrade.on_upgrade(move |socket| async move {
        let (sink, messages) = socket.split();
        let (lines, body) = mpsc::channel(1);
        let request = Request::from_parts(head, Body::from_stream(ReceiverStream::new(body)));
        tokio::select! {
            () = pass_on(messages, lines, is_stream) => {}
            () = answer(serve(request), sink) => {}
        }
    })
}

/// Reads the token from the cookie named `token`. As in etcd, it takes precedence over the subprotocol.
fn cookie_token(headers: &HeaderMap) -> Option<HeaderValue> {
    let mut cookies =
        headers.get_all(header::COOKIE).iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    let token = cookies.find_map(|cookie| cookie.trim_ascii().strip_prefix(b"token="))?;
    let value = format!("{BEARER} {}", str::from_utf8(token).ok()?.trim_matches('"'));
    HeaderValue::from_bytes(value.as_bytes()).ok()
}

/// Reads the token from a subprotocol list of the form `Bearer, <token>`.
fn token(headers: &HeaderMap) -> Option<HeaderValue> {
    let protocols = headers.get(header::SEC_WEBSOCKET_PROTOCOL)?.to_str().ok()?;
    let (name, token) = protocols.split_once(',')?;
    let value = format!("{BEARER} {}", token.trim());
    if name.trim() == BEARER { HeaderValue::try_from(value).ok() } else { None }
}

/// Forwards websocket messages to the request body until the client disconnects.
async fn pass_on(
    mut messages: SplitStream<WebSocket>,
    lines: mpsc::Sender<Result<Bytes, Infallible>>,
    is_stream: bool,
) {
    let mut lines = Some(lines);
    while let Some(Ok(message)) = messages.next().await {
        let line = match message {
            Message::Text(text) => Bytes::from(text),
            Message::Binary(bytes) => bytes,
            Message::Close(_) => return,
            // Handled by the websocket library.
            Message::Ping(_) | Message::Pong(_) => continue,
        };
        let Some(request) = &lines else { continue };
        if request.send(Ok([&line, &b"\n"[..]].concat().into())).await.is_err() || !is_stream {
            lines = None;
        }
    }
}

/// Sends the response line by line, then closes the websocket.
async fn answer(answer: impl Future<Output = Response<Body>>, mut sink: SplitSink<WebSocket, Message>) {
    let mut body = answer.await.into_body();
    let mut text = BytesMut::new();
    while let Some(Ok(frame)) = body.frame().await {
        let Ok(piece) = frame.into_data() else { continue };
        let mut begin = text.len();
        text.extend_from_slice(&piece);
        while let Some(end) = text[begin..].iter().position(|byte| *byte == b'\n') {
            let line = text.split_to(begin + end + 1);
            begin = 0;
            if send(&mut sink, &line).await.is_err() {
                return;
            }
        }
    }
    if send(&mut sink, &text).await.is_ok() {
        // The client may already have disconnected.
        let _ = sink.close().await;
        tokio::time::sleep(CLOSING_MAX).await;
    }
}

async fn send(sink: &mut SplitSink<WebSocket, Message>, line: &[u8]) -> Result<(), axum::Error> {
    let line = line.trim_ascii_end();
    if line.is_empty() {
        return Ok(());
    }
    let text = Utf8Bytes::try_from(Bytes::copy_from_slice(line)).map_err(axum::Error::new)?;
    sink.send(Message::Text(text)).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_token_is_read_from_the_subprotocol_list() {
        let token = |value: &'static str| {
            let headers = HeaderMap::from_iter([(header::SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(value))]);
            token(&headers).map(|token| token.to_str().expect("text").to_owned())
        };
        assert_eq!(token("Bearer, tw1.a.b").as_deref(), Some("Bearer tw1.a.b"));
        assert_eq!(token("Bearer"), None);
        assert_eq!(token("chat, superchat"), None);
    }

    #[test]
    fn the_token_is_read_from_a_cookie() {
        let value = |line: &str| HeaderValue::from_bytes(line.as_bytes()).expect("a header");
        let token = |line| cookie_token(&HeaderMap::from_iter([(header::COOKIE, value(line))]));
        for line in ["token=a.b", "city=Zürich; token=a.b; x=y", "token=\"a.b\""] {
            assert_eq!(token(line).expect("a token"), "Bearer a.b", "{line}");
        }
        assert_eq!(token("csrftoken=a.b"), None);
    }
}
