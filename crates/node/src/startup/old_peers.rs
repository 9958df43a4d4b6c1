//! Keeps a member from starting beside members whose release is too old.
//!
//! Only a node that is starting exits for that reason. A running one refuses the peer, and [shows](observe) that.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tailwater_config::Config;
use tailwater_data_dir::Locked;
use tailwater_model::Member;
use tailwater_report::health::{Condition, Health, Specifics};
use tailwater_transport::{ClusterReport, TooOld, check_release, fetch_outline};
use tokio::runtime::Builder;

/// The longest that silent peers delay a start. A slower peer that is too old is refused later.
const ANSWER_MAX: Duration = Duration::from_millis(300);

/// Asks the members that the data directory was created with, or else those in the flags. This needs no store.
///
/// # Errors
/// Fails if one of them is too old.
pub(crate) fn check_first_members(config: &Config, locked: &Locked) -> anyhow::Result<()> {
    let (identity, members) = match (locked, &config.founding) {
        (Locked::Begun(data_dir), _) => (data_dir.identity, &data_dir.members),
        (Locked::Empty(_), Some(founding)) => (founding.identity, &founding.members),
        (Locked::Empty(_), None) => return Ok(()),
    };
    let others: Vec<_> = members.iter().filter(|member| member.id.0 != identity.member_id).collect();
    if others.is_empty() {
        return Ok(());
    }
    // A member that joins doesn't know its cluster's ID yet, but that cluster lists it.
    let joins = matches!(locked, Locked::Empty(_));
    let is_own = |report: &ClusterReport| {
        report.node.cluster_id == identity.cluster_id || joins && lists(&report.members, &config.peer_urls)
    };
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let checked = runtime.block_on(check(config, others, is_own));
    // Don't wait for a slow name lookup.
    runtime.shutdown_background();
    Ok(checked?)
}

/// Asks `members` all at once. Only an answer from a member of the own cluster counts.
///
/// # Errors
/// Fails if one of them is too old.
pub(crate) async fn check(
    config: &Config,
    members: Vec<&Member>,
    is_own: impl Fn(&ClusterReport) -> bool,
) -> Result<(), TooOld> {
    // The other members are about to be left behind.
    if config.force_new_cluster {
        return Ok(());
    }
    let link = config.link();
    let urls = members.iter().flat_map(|member| &member.peer_urls);
    let asking = urls.map(|url| tokio::time::timeout(ANSWER_MAX, fetch_outline(url, 0, ANSWER_MAX, &link)));
    let reports = join_all(asking).await.into_iter().flatten().flatten();
    reports
        .filter(|report| report.node.is_member() && is_own(report))
        .try_for_each(|report| check_release(&report.node.name, &report.node.version))
}

/// Whether one of `members` has one of these peer URLs.
pub(super) fn lists(members: &[Member], urls: &[String]) -> bool {
    members.iter().flat_map(|member| &member.peer_urls).any(|url| urls.contains(url))
}

/// Raises a condition for as long as this node keeps refusing a peer.
pub(crate) fn observe(config: &Config, health: &Health) {
    let old_peers = config.old_peers.clone();
    health.observe(move |health| {
        let detail = old_peers.describe(Instant::now());
        health.report(Condition::OldPeer, detail.map(|detail| Specifics::default().detail(detail)));
    });
}
