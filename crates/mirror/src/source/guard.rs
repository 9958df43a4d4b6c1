//! After a move, checks that the old etcd stays fenced. An etcd that can't be reached takes no writes, so that is fine.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use tailwater_api::mirror::State;

use crate::mirror::Shared;
use crate::report::Side;
use crate::{Etcd, Trouble, fence};

const INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of keys that the log names.
const KEYS_MAX: usize = 20;

pub(super) async fn run(shared: &Shared, state: &State) -> Infallible {
    loop {
        // A problem stays until the etcd is seen to be fenced again: its writes are lost even if it stops.
        watch_over(shared, state).await.ok();
        tokio::time::sleep(INTERVAL).await;
    }
}

async fn watch_over(shared: &Shared, state: &State) -> Result<(), Trouble> {
    let etcd = Etcd::connect(&*shared.config.dialer, shared.source_urls(state)).await?;
    if etcd.cluster_id != state.source_cluster_id {
        return Ok(());
    }
    loop {
        let is_fenced = etcd.alarms().await?.iter().any(|alarm| fence::attempt_of(state, alarm).is_some());
        let (url, moved_at) = (&etcd.url, state.moved_at);
        let is_written = etcd.revision().await? > moved_at;
        let problem = match (is_written, is_fenced) {
            (true, _) => Some(format!(
                "The old etcd at {url} has taken writes since revision {moved_at}, which this cluster lacks. Stop it. \
                 The leader's log names the keys."
            )),
            (false, false) => Some(format!("The old etcd at {url} has lost its fence and would take writes. Stop it.")),
            (false, true) => None,
        };
        let is_news = problem != shared.problem(Side::Source);
        shared.set_problem(Side::Source, problem);
        if is_news && is_written {
            name_keys(&etcd, moved_at).await?;
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

async fn name_keys(etcd: &Etcd, moved_at: i64) -> Result<(), Trouble> {
    let mut watch = etcd.watch(moved_at + 1).await?;
    let events = tokio::time::timeout(5 * INTERVAL, watch.next()).await.map_err(|_| Trouble::Hanging)??;
    let keys: BTreeSet<_> = events.iter().filter_map(|event| event.kv.as_ref()).map(|kv| &kv.key).collect();
    let keys: Vec<String> = keys.into_iter().take(KEYS_MAX).map(|key| key.escape_ascii().to_string()).collect();
    tracing::error!(url = etcd.url, keys = keys.join(" "), "the old etcd has taken writes after the move");
    Ok(())
}
