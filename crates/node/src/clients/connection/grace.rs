//! Decides how long a connection stays open after it has reached its maximum age.
//!
//! Its client makes new calls elsewhere by then. But one that waits for a lock or an election would lose its place, and
//! some clients don't open a new stream of renewals. So [such calls](tailwater_rpc::lasting::is_lasting) keep the connection
//! open for as long as they run.

use std::time::Duration;

use axum::body::Body;
use http_body_util::BodyExt as _;
use tailwater_http2::Call;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::ending::end_at;

/// The grace period of one connection. Clones share their state.
#[derive(Clone, Default)]
pub(super) struct Grace {
    lasting: TaskTracker,
    is_over: CancellationToken,
}

impl Grace {
    /// Keeps the connection open until this call has ended.
    pub(super) fn extend_for(&self, answer: Call<Body>) -> Call<Body> {
        let running = self.lasting.token();
        // Unlike the other adapters, `map_err` keeps the body's length.
        let hold = move |error: axum::Error| {
            let _held = &running;
            error
        };
        Box::pin(async move { answer.await.map(|body| Body::new(body.map_err(hold))) })
    }

    /// Ends a watch with the grace period, even if the connection stays open.
    pub(super) fn limit(&self, answer: Call<Body>) -> Call<Body> {
        end_at(answer, self.is_over.clone().cancelled_owned())
    }

    /// Returns when the connection should be closed.
    pub(super) async fn pass(self, period: Duration) {
        tokio::time::sleep(period).await;
        self.is_over.cancel();
        self.lasting.close();
        while !self.lasting.is_empty() {
            self.lasting.wait().await;
            // The last answer may not have been sent yet.
            tokio::time::sleep(period).await;
        }
    }
}
