//! Finds the source among its candidate URLs, and reports any other clusters found at those URLs.

use std::convert::Infallible;
use std::time::Duration;

use tailwater_api::mirror::{Phase, State};
use tokio::time::{Instant, sleep};

use crate::etcd::connect::{Endpoints, Known, Usable};
use crate::mirror::Shared;
use crate::report::Concern;
use crate::{Etcd, Trouble};

/// The intervals between checks of all endpoints. `INTERVAL` applies while the source can't be found,
/// `DOUBTFUL_INTERVAL` while any endpoint doesn't lead to the source, and `CALM_INTERVAL` otherwise. With auth enabled,
/// each check requires a login to the etcd.
const INTERVAL: Duration = Duration::from_secs(2);
const DOUBTFUL_INTERVAL: Duration = Duration::from_secs(8);
const CALM_INTERVAL: Duration = Duration::from_secs(60);

impl Shared {
    /// Returns the source's URLs. The configured URLs take precedence over the replicated ones, so that operators can
    /// change etcd's members. After an undo, the configured URLs probably still point to the fenced etcd, so they are
    /// used only if one of them is known to belong to the new source.
    pub(crate) fn source_urls<'a>(&'a self, state: &'a State) -> &'a [String] {
        let configured = &self.config.source_urls;
        let reached = self.reached.lock().clone();
        let was_reached = |url| reached.as_ref().is_some_and(|(id, at)| (*id, at) == (state.source_cluster_id, url));
        let is_current = |url| !state.is_undone || state.source_urls.contains(url) || was_reached(url);
        if configured.iter().any(is_current) { configured } else { &state.source_urls }
    }

    /// Connects to the source. After the first copy, the source is identified by its cluster ID.
    pub(crate) async fn connect_source(&self, state: &State) -> Result<Etcd, Trouble> {
        let dialer = &*self.config.dialer;
        let configured = &self.config.source_urls;
        let mut urls = self.source_urls(state).to_vec();
        if state.awaits_first_copy() {
            return Endpoints::all(dialer, &urls).await.only_cluster();
        }
        if urls != *configured {
            urls.extend_from_slice(configured);
        }
        let accepted = self.accepted.lock().filter(|_| state.phase() == Phase::Copying);
        let revision = if state.moved_at > 0 { state.moved_at } else { self.revision() };
        let known = Known { cluster_id: accepted.unwrap_or(state.source_cluster_id), revision };
        let etcd = Etcd::reconnect(dialer, &urls, known).await?;
        *self.reached.lock() = Some((etcd.cluster_id, etcd.url.clone()));
        Ok(etcd)
    }
}

/// Periodically checks whether other clusters answer at the source's URLs, and updates the report.
pub(crate) async fn run(shared: &Shared) -> Infallible {
    let mut calm_until = Instant::now();
    loop {
        sleep(INTERVAL).await;
        let state = shared.state();
        let is_missing = shared.session.borrow().is_none() && state.moved_at == 0;
        if state.awaits_first_copy() || !state.involves_etcd() || !is_missing && Instant::now() < calm_until {
            continue;
        }
        let urls = shared.source_urls(&state);
        let found = Endpoints::all(&*shared.config.dialer, urls).await.usable;
        if shared.state().source_cluster_id != state.source_cluster_id {
            continue;
        }
        let other_clusters = describe_other_clusters(shared, &state, &found);
        let is_calm = other_clusters.is_none() && found.len() == urls.len();
        calm_until = Instant::now() + if is_calm { CALM_INTERVAL } else { DOUBTFUL_INTERVAL };
        shared.set_concern(Concern::OtherCluster, other_clusters);
    }
}

fn describe_other_clusters(shared: &Shared, state: &State, found: &[Usable]) -> Option<String> {
    // After a move, this cluster or its standby may have taken over the old etcd's address.
    let standby = shared.fed.borrow().as_ref().map(|fed| fed.etcd.cluster_id);
    let expected = [Some(state.source_cluster_id), Some(shared.config.cluster_id), standby, *shared.accepted.lock()];
    let others = found.iter().map(|member| &member.etcd).filter(|etcd| !expected.contains(&Some(etcd.cluster_id)));
    let others: Vec<String> = others.map(|etcd| format!("{} (cluster {:x})", etcd.url, etcd.cluster_id)).collect();
    let remedy = match (state.moved_at, others.len() == found.len()) {
        (1.., _) => "It has no fence, so clients that still use it can write to it. Stop it.",
        (_, false) => "Repair that member, or remove it from --follow-etcd.",
        // Don't suggest `--accept-new-etcd` here, because nobody can log in to run it while the source is missing.
        _ if shared.consensus.mirror_auth().is_enabled() => {
            "Bring the right etcd back, or recreate the mirror with new data directories."
        }
        (_, true) => {
            "Bring the right etcd back. To replace the mirror's data instead, run `tailwater move --accept-new-etcd`."
        }
    };
    let list = others.join(", ");
    let known = state.source_cluster_id;
    (!others.is_empty())
        .then(|| format!("Another etcd answers at {list} in place of cluster {known:x}, and is ignored. {remedy}"))
}
