//! Keeps a link from carrying anything to or from a member whose release is too old.
//!
//! The hello of 0.6.0 names no release, and neither do those of the releases that are refused. So such a member is
//! asked for its description, which it gives without a quorum or a credential.

use std::time::Duration;

use futures_util::future::select_ok;
use tailwater_api::peer::Hello;
use tailwater_model::MemberId;
use tokio::time::timeout;
use tonic::Status;

use super::{Inner, hex};
use crate::tail::outline_over;
use crate::{Channel, NodeReport, fetch_outline};

/// How long a member may take to describe itself. Much shorter than the hello timeout.
const ANSWER_MAX: Duration = Duration::from_secs(1);
const URLS_MAX: usize = 16;

impl Inner {
    /// Refuses the sender of `hello` if its release is too old.
    pub(super) async fn check_caller(&self, hello: &Hello) -> Result<(), Status> {
        let from = MemberId(hello.from);
        if !hello.release.is_empty() {
            return self.check_release(from, &hello.release);
        }
        let mut urls = self.greeter.directory().peer_urls(from);
        urls.extend(hello.own_urls.iter().chain(&hello.peer_urls).take(URLS_MAX).cloned());
        urls.sort_unstable();
        urls.dedup();
        if urls.is_empty() {
            return Ok(());
        }
        let ask = |url: String| async move {
            let report = fetch_outline(&url, hello.cluster_id, ANSWER_MAX, &self.config.link).await;
            report.ok().map(|report| report.node).filter(|node| node.id == from).ok_or(())
        };
        let asking: Vec<_> = urls.into_iter().map(ask).map(Box::pin).collect();
        let answer = timeout(ANSWER_MAX, select_ok(asking)).await;
        self.check_described(answer.ok().and_then(Result::ok).map(|(node, _)| node))
    }

    /// Refuses the member at the other end of `channel` if its release is too old. `hello` is from its answer.
    pub(super) async fn check_callee(&self, hello: Option<&Hello>, channel: Channel) -> Result<(), Status> {
        match hello {
            Some(hello) => self.check_release(MemberId(hello.from), &hello.release),
            None => {
                let asking = outline_over(channel, self.greeter.directory().cluster_id());
                self.check_described(timeout(ANSWER_MAX, asking).await.ok().flatten())
            }
        }
    }

    fn check_described(&self, node: Option<NodeReport>) -> Result<(), Status> {
        node.map_or(Ok(()), |node| self.check_named(&node.name, &node.version))
    }

    fn check_release(&self, member: MemberId, release: &str) -> Result<(), Status> {
        self.check_named(&format!("member {}", hex(member)), release)
    }

    /// The status is a plain one, because the refused member logs its text, but not that of an unknown `Refusal`.
    fn check_named(&self, name: &str, release: &str) -> Result<(), Status> {
        self.config.link.old_peers.check(name, release).map_err(|refusal| Status::unavailable(refusal.to_string()))
    }
}
