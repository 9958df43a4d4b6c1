//! Tests which calls are repeated, against a server that gives the answers of nodes and proxies.

use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::body::Body;
use bytes::Bytes;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tailwater_api::errors::STOPPED;
use tailwater_mirror::{CallError, Dialer as _, GrpcDialer};
use tailwater_tls::ClientTls;
use tonic::Status;

use super::*;

const PATH: &str = "/etcdserverpb.KV/Put";
const DEAD_SERVER: [Reply; 2] = [Reply::Unavailable("no healthy upstream"), Reply::BadGateway];

#[derive(Clone, Copy, Debug)]
enum Reply {
    Unavailable(&'static str),
    BadGateway,
}

impl Reply {
    fn response(self) -> http::Response<Body> {
        match self {
            Self::Unavailable(text) => Status::unavailable(text).into_http(),
            Self::BadGateway => {
                let builder = http::Response::builder().status(502).header("content-type", "text/html");
                builder.body("<html></html>".into()).expect("a response")
            }
        }
    }
}

/// Starts a server that gives `first` to the first call, and refuses the others with the text "later". Returns its endpoints,
/// which name it twice, and its count of calls.
async fn serve(first: Reply) -> (Endpoints, Arc<AtomicUsize>) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let url = format!("http://{}", listener.local_addr().expect("it is bound"));
    let calls = Arc::new(AtomicUsize::new(0));
    let counted = calls.clone();
    let service = hyper::service::service_fn(move |_| {
        ready(Ok::<_, Infallible>(match counted.fetch_add(1, Ordering::SeqCst) {
            0 => first.response(),
            _ => Status::invalid_argument("later").into_http(),
        }))
    });
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            tokio::spawn(builder.serve_connection(TokioIo::new(socket), service.clone()));
        }
    });
    let connection = Connection::new(&[format!("--endpoints={url},{url}")], false).expect("the defaults");
    (Endpoints::new(&connection, ""), calls)
}

/// These are the connections of a mirror to its etcd.
#[tokio::test]
async fn a_proxys_answer_breaks_the_connection() {
    for reply in DEAD_SERVER {
        for is_stream in [false, true] {
            let (endpoints, calls) = serve(reply).await;
            let dialer = GrpcDialer::new(ClientTls::new(endpoints.connection.tls()));
            let connection = dialer.dial(&endpoints.urls[0]).await.expect("a connection");
            let first = if is_stream {
                connection.stream(PATH, Vec::new()).await.err()
            } else {
                connection.unary(PATH, Bytes::new()).await.err()
            };
            assert!(matches!(first, Some(CallError::Unanswered(_))), "{reply:?}: {first:?}");
            let second = connection.unary(PATH, Bytes::new()).await;
            assert!(matches!(second, Err(CallError::Unsent(_))), "{reply:?}: {second:?}");
            assert_eq!(calls.load(Ordering::SeqCst), 1);
        }
    }
}

#[tokio::test]
async fn a_read_goes_to_the_next_endpoint_after_a_proxys_answer() {
    for reply in DEAD_SERVER {
        let error = serve(reply).await.0.ask::<()>(PATH, &()).await.expect_err("it is refused");
        assert_eq!(AskError::refusal(&error), Some("later"), "{reply:?}");
    }
}

#[tokio::test]
async fn a_change_is_repeated_only_if_it_had_no_effect() {
    for reply in DEAD_SERVER.into_iter().chain([Reply::Unavailable(STOPPED)]) {
        let (mut endpoints, calls) = serve(reply).await;
        let error = endpoints.ask_once::<()>(PATH, &()).await.expect_err("it has failed");
        assert!(matches!(error.downcast_ref(), Some(AskError::UnknownOutcome { .. })), "{reply:?}: {error}");
        assert_eq!(calls.load(Ordering::SeqCst), 1);
    }
    let (mut endpoints, _) = serve(Reply::Unavailable(NO_LEADER)).await;
    let error = endpoints.ask_once::<()>(PATH, &()).await.expect_err("it is refused");
    assert_eq!(AskError::refusal(&error), Some("later"));
}
