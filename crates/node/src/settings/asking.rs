//! Asks other nodes what they know about the members' settings.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use parking_lot::Mutex;
use tailwater_api::tail::CellSettings;
use tailwater_transport::{LinkConfig, Neighbors, SettingsClient};

use super::heard::Heard;
use crate::upstream::LocalUrls;

/// Interval between two rounds of questions.
pub(super) const PERIOD: Duration = Duration::from_secs(1);
/// Interval at which a fanout tries its source again, if another upstream has had a better report.
pub(super) const RETURN_PERIOD: Duration = Duration::from_secs(30);
/// A member's answer is recent for this long. Each node that passes it on adds up to one period to its age.
const RECENT_MS: u64 = 10_000;

/// Asks nodes, and records their reports in `heard`.
pub(super) struct Asker<'a> {
    client: SettingsClient,
    cluster_id: u64,
    timeout: Duration,
    heard: &'a Mutex<Heard>,
}

impl<'a> Asker<'a> {
    pub(super) fn new(link: &LinkConfig, cluster_id: u64, heard: &'a Mutex<Heard>, neighbors: Neighbors) -> Self {
        Self { client: SettingsClient::new(link, neighbors), cluster_id, timeout: link.connect_timeout, heard }
    }

    /// Asks the first upstream, so that relays spare the members these questions. If its report won't do, asks all
    /// other upstreams and members, and moves the best upstream to the front. Returns whether a node has answered, and
    /// knew of some member's settings. Otherwise there would be no policy to enforce.
    pub(super) async fn ask_upstream(&self, upstream: &mut [String], local_urls: &LocalUrls) -> bool {
        let is_first = self.heard.lock().members().is_empty();
        let mut reports = self.ask_all(&upstream[..1]).await;
        if !reports[0].as_ref().is_some_and(|report| will_do(report, is_first)) {
            if let Some(report) = reports[0].clone().filter(|_| is_first) {
                self.heard.lock().take_members(report);
            }
            let mut members = self.heard.lock().members().to_vec();
            local_urls.replace_in(&mut members);
            let others = members.into_iter().flat_map(|member| member.peer_urls).filter(|url| !upstream.contains(url));
            let urls: Vec<_> = upstream[1..].iter().cloned().chain(others).collect();
            reports.extend(self.ask_all(&urls).await);
        }
        // Among equals, `max_by_key` takes the last.
        let answered = reports.into_iter().enumerate().rev().filter_map(|(at, report)| Some((at, report?)));
        let Some((at, best)) = answered.max_by_key(|(_, report)| count_recent(report)) else { return false };
        self.heard.lock().take_members(best);
        if at < upstream.len() {
            upstream.swap(0, at);
        }
        self.heard.lock().has_answers()
    }

    /// Returns the report from each URL, if it lists the members.
    pub(super) async fn ask_all(&self, urls: &[String]) -> Vec<Option<CellSettings>> {
        join_all(urls.iter().map(|url| self.ask(url))).await
    }

    async fn ask(&self, url: &str) -> Option<CellSettings> {
        let asked = Instant::now();
        let known = self.heard.lock().list_ids();
        let report = Box::pin(self.client.fetch(url, self.cluster_id, self.timeout, known)).await;
        let report =
            report.inspect_err(|error| tracing::debug!(url, %error, "can't fetch the members' settings")).ok()?;
        self.heard.lock().merge(&report, url, asked);
        (!report.members.is_empty()).then_some(report)
    }
}

/// Whether the sender passes on policies, and is in contact with most members. A node's first report must also cover every member, since the
/// sender may have just started.
fn will_do(report: &CellSettings, is_first: bool) -> bool {
    let is_complete = report.members.iter().all(|member| member.age_ms.is_some());
    report.has_policies && 2 * count_recent(report) > report.members.len() && (is_complete || !is_first)
}

fn count_recent(report: &CellSettings) -> usize {
    report.members.iter().filter(|member| member.age_ms.is_some_and(|age| age < RECENT_MS)).count()
}

#[cfg(test)]
mod tests {
    use tailwater_api::tail::MemberSettings;

    use super::*;

    #[test]
    fn other_nodes_are_asked_if_the_upstream_is_cut_off_or_has_just_started() {
        let will_do = |ages: [Option<u64>; 3], is_first| {
            let members = ages.map(|age_ms| MemberSettings { age_ms, ..Default::default() }).to_vec();
            will_do(&CellSettings { members, has_policies: true, ..Default::default() }, is_first)
        };
        assert!(will_do([Some(0), Some(900), Some(RECENT_MS)], true));
        assert!(!will_do([Some(0), Some(RECENT_MS), Some(RECENT_MS)], false));
        assert!(!will_do([Some(0), Some(900), None], true));
        assert!(will_do([Some(0), Some(900), None], false));
    }
}
