//! Runs a member's mirror: the write plane that may forward requests to an etcd, and the thread that follows that etcd.

mod keep;
mod take_over;

use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use tailwater_api::mirror::Phase;
use tailwater_config::Config;
use tailwater_consensus::Consensus;
use tailwater_consensus::first_start::Identity;
use tailwater_eventlog::LocalSource;
use tailwater_mirror::{GrpcDialer, Mirror, MirrorConfig};
use tailwater_transport::{LinkConfig, fetch_text};
use tokio::runtime::{Builder, Runtime};

pub(super) use self::take_over::take_over;
use crate::host::freshness::MemberAge;
use crate::upstream::TELL_INTERVAL;

const METRICS_TIMEOUT: Duration = Duration::from_secs(2);
/// How long connecting clients are kept waiting for the first copy. After that, they are told why the mirror isn't
/// ready.
pub(super) const QUICK_COPY: Duration = Duration::from_secs(2);
/// How long a starting mirror waits for the leader to confirm its users and roles, and how often it checks.
const CONFIRMATION_WAIT_MAX: Duration = Duration::from_secs(2);
const CONFIRMATION_LOOK_INTERVAL: Duration = Duration::from_millis(20);

/// Creates the member's write plane.
pub(super) fn write_plane(config: &Config, identity: Identity, consensus: &Consensus) -> Mirror {
    // An alert rule depends on this gauge, so it must exist in every cluster.
    metrics::gauge!(tailwater_mirror::metrics::PROBLEM, "etcd" => "source").set(0);
    let config = MirrorConfig {
        source_urls: config.follow.urls.clone(),
        dialer: Arc::new(GrpcDialer::new(config.follow.tls.clone()).with_user(config.follow.login.clone())),
        directory: config.data_dir.clone(),
        request_timeout: config.request_timeout(),
        cluster_id: identity.cluster_id,
        quota_bytes: config.quota_bytes,
        now_ms: crate::host::now_ms,
    };
    Mirror::new(consensus.clone(), config)
}

/// Starts a dedicated runtime for the mirror, so that neither clients nor a copy delay heartbeats. Returns `None` if
/// the cell has never mirrored an etcd. The cell must have been founded.
///
/// # Errors
/// Fails if `--follow-etcd` is set but the cell is not a mirror, because clients would expect their writes to reach
/// that etcd.
pub(super) fn start(
    config: &Config,
    consensus: &Consensus,
    mirror: &Mirror,
    source: &LocalSource,
) -> anyhow::Result<Option<Runtime>> {
    let phase = consensus.mirror().borrow().state.phase();
    match (phase, config.follow.urls.is_empty()) {
        (Phase::None, false) => bail!(
            "this cluster was created without --follow-etcd, so it has its own data and cannot mirror etcd; remove \
             the flag, or create a new cluster with the flag on every member"
        ),
        (Phase::Finished, false) => {
            tracing::warn!("--follow-etcd has no effect, because the move from etcd is finished")
        }
        (Phase::None | Phase::Finished, true) => {}
        _ => {
            let runtime = Builder::new_multi_thread().worker_threads(1).thread_name("mirror").enable_all().build()?;
            let log = consensus.event_log();
            let data_dir = config.data_dir.clone();
            mirror.keep_with(move || Box::pin(keep::save(log.clone(), data_dir.clone())));
            let link = LinkConfig::for_client_urls(config.follow.tls.clone());
            mirror.fetch_metrics_with(move |url| {
                let link = link.clone();
                Box::pin(async move { fetch_text(&url, "/metrics", METRICS_TIMEOUT, &link).await.ok() })
            });
            runtime.spawn(mirror.clone().run(source.clone()));
            return Ok(Some(runtime));
        }
    }
    Ok(None)
}

/// Waits until a mirror has its first copy, logging progress along the way. Returns immediately if the cell is not a
/// mirror.
pub(super) async fn await_first_copy(consensus: &Consensus, mirror: &Mirror) {
    let mut views = consensus.mirror();
    while tokio::time::timeout(TELL_INTERVAL, views.wait_for(|view| !view.state.awaits_first_copy())).await.is_err() {
        tracing::warn!(progress = mirror.describe(), "waiting for the initial copy from etcd");
    }
}

/// Waits briefly while a mirror is stuck. With auth enabled, a mirror counts as stuck from its first copy until the
/// leader's next report. Without this wait, it would become ready and then unready again at its next tick.
pub(super) async fn await_confirmation(age: &MemberAge) {
    let confirmed = async {
        while age.for_clients().1 {
            tokio::time::sleep(CONFIRMATION_LOOK_INTERVAL).await;
        }
    };
    tokio::time::timeout(CONFIRMATION_WAIT_MAX, confirmed).await.ok();
}
