//! Checks whether the other members have a leader, before this member is forced to continue without them.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use tailwater_model::{Member, MemberId};
use tokio::time::Instant;

use crate::{ClusterReport, LinkConfig, fetch_outline};

/// How long to wait for each member's response.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Delay between rounds of requests.
const PAUSE: Duration = Duration::from_millis(200);

/// Returns a member other than `own` that responds and has a leader, together with that leader. Members keep reporting
/// a dead leader for a while, so a member only counts if it still reports a leader after `patience` has elapsed. Any
/// additional members listed in the responses are queried too.
pub(crate) async fn find_led(
    members: &[Member],
    own: MemberId,
    cluster_id: u64,
    link: &LinkConfig,
    patience: Duration,
) -> Option<(Member, MemberId)> {
    let end = Instant::now() + patience;
    let mut known: BTreeMap<_, _> = members.iter().map(|member| (member.id, member.clone())).collect();
    loop {
        let others = known.values().filter(|member| member.id != own);
        let answers = join_all(others.map(|member| ask(member, cluster_id, link))).await;
        let count = known.len();
        let mut led = None;
        for (member, description) in answers.into_iter().flatten() {
            for named in description.members {
                known.entry(named.id).or_insert(named);
            }
            led = led.or(description.leader.map(|leader| (member, leader)));
        }
        let has_more = known.len() > count;
        if led.is_none() && !has_more || led.is_some() && Instant::now() >= end {
            return led;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Requests a member's description from all of its URLs concurrently, and returns the first one to arrive.
async fn ask(member: &Member, cluster_id: u64, link: &LinkConfig) -> Option<(Member, ClusterReport)> {
    let mut answers = FuturesUnordered::new();
    for url in &member.peer_urls {
        answers.push(async move { (url, fetch_outline(url, cluster_id, TIMEOUT, link).await) });
    }
    while let Some((url, answer)) = answers.next().await {
        match answer {
            // The address may belong to a different member by now.
            Ok(description) if description.node.id == member.id => return Some((member.clone(), description)),
            Ok(_) => {}
            Err(error) => {
                let member = format!("{:x}", member.id.0);
                tracing::info!(member, url, %error, "failed to check whether a member has a leader");
            }
        }
    }
    None
}
