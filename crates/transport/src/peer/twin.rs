//! Detects a *twin*: a second process that has a member's ID because it runs on a copy of that member's disk.
//!
//! A member that has moved also announces new URLs, and its old streams may stay open for a while, so the only proof of
//! a twin is a response from the other process.

use std::time::Duration;

use futures_util::future::join_all;
use tailwater_model::MemberId;

use super::Peers;
use crate::{ClusterReport, fetch_outline};

/// How long to wait for the other process to respond. Shorter than the hello timeout.
const ANSWER_MAX: Duration = Duration::from_millis(1500);
const URLS_MAX: usize = 16;

impl Peers {
    /// Returns the URL in `urls` at which another process is running as member `id`. Ignores the process whose URLs are
    /// `own_urls`.
    pub async fn find_twin(
        &self,
        id: MemberId,
        own_urls: &[String],
        urls: impl IntoIterator<Item = String>,
    ) -> Option<String> {
        let is_twin = |report: &ClusterReport| {
            report.node.id == id && report.node.peer_urls.iter().all(|url| !own_urls.contains(url))
        };
        let ask = |url: String| async move {
            let report = fetch_outline(&url, self.directory().cluster_id(), ANSWER_MAX, &self.inner.config.link).await;
            report.ok().filter(is_twin).map(|_| url)
        };
        // Without `own_urls`, the process itself would look like its twin.
        let others = urls.into_iter().filter(|url| !own_urls.is_empty() && !own_urls.contains(url));
        let asking: Vec<_> = others.take(URLS_MAX).map(ask).collect();
        join_all(asking).await.into_iter().flatten().next()
    }

    /// Waits until another member refuses this one because its twin is already running. Returns the twin's URL.
    pub async fn refused_for_twin(&self) -> String {
        let mut twin = self.inner.twin.subscribe();
        let found = twin.wait_for(Option::is_some).await.expect("this transport holds the sender");
        found.clone().unwrap_or_default()
    }
}
