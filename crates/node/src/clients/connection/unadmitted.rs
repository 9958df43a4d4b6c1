//! Serves an HTTP/2 connection of a node that has nothing to serve yet; see [`crate::clients::admission`].
//!
//! Probes, browsers and proxies send their first request without waiting for the handshake. It is answered, unless it is
//! a gRPC call. Only a failed connection makes a proxy use another node, so a call closes it.

use std::io::Cursor;
use std::time::Duration;

use axum::body::Body;
use http::Request;
use tailwater_http2::{Call, Config, Connection, Incoming, Service, await_request, send_back};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{Answering, report};
use crate::responses::is_call;

/// How long a connection that is to be closed may take to begin a request.
const REQUEST_WAIT: Duration = Duration::from_millis(50);
/// Such a connection ends after this time, even if its client doesn't close it.
const ANSWER_MAX: Duration = Duration::from_secs(10);

struct WithoutCalls {
    answering: Answering,
    called: CancellationToken,
}

pub(super) async fn serve(mut stream: impl AsyncRead + AsyncWrite + Unpin, config: Config, answering: Answering) {
    let admission = answering.front.admission.clone();
    let hold = admission.time_to_hold(answering.peer.ip());
    let until = async {
        match hold {
            Some(time) => drop(timeout(time, admission.opened()).await),
            None => sleep(REQUEST_WAIT).await,
        }
    };
    match await_request(&mut stream, until).await {
        Ok(Some(read)) => {
            let (reading, writing) = tokio::io::split(stream);
            let stream = tokio::io::join(Cursor::new(read).chain(reading), writing);
            let called = CancellationToken::new();
            let mut connection = Connection::new(stream, config, WithoutCalls { answering, called: called.clone() });
            connection.graceful_shutdown();
            if let Ok(Some(ended)) = timeout(ANSWER_MAX, called.run_until_cancelled(connection)).await {
                report(ended);
            }
        }
        Ok(None) if hold.is_some() => report(send_back(stream).await),
        Ok(None) | Err(_) => tracing::debug!("rejected a connection: this node isn't serving yet"),
    }
}

impl Service<Body> for WithoutCalls {
    fn call(&self, request: Request<Incoming>) -> Call<Body> {
        if is_call(&request) {
            self.called.cancel();
            return Box::pin(std::future::pending());
        }
        self.answering.call(request)
    }
}
