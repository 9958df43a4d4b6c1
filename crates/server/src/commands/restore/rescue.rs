//! Checks that a snapshot from a fanout's memory brings back lost writes, and undoes none that the cluster has taken
//! since they were lost.
//!
//! Such a file is meant to differ from the cluster, so a difference doesn't show that it is from another one.

use tailwater_api::etcdserverpb::{WatchCreateRequest, watch_create_request::FilterType};
use tailwater_api::mvccpb::KeyValue;
use tailwater_model::KeyRange;
use tokio::time::timeout;

use super::SEARCH_MAX;
use super::origin::Origin;
use super::plan::Plan;
use super::put_back::PutBack;
use crate::commands::history::replay::replay_all;

/// A cluster that is this far ahead of a rescued file has had its revision raised, usually by billions.
const RAISED_MIN: i64 = 500_000_000;

pub(super) async fn warn_of_later_writes(file: &Origin, cluster: &PutBack<'_>, plan: &mut Plan) {
    // Without a raise, the cluster may have used the file's revisions again.
    let seen = if cluster.revision - file.revision >= RAISED_MIN { file.revision } else { 0 };
    let Ok(Ok(deleted)) = timeout(SEARCH_MAX, newest_undone_delete(cluster, plan)).await else {
        return plan.warn("this may bring back deleted keys, because the search for deletes failed");
    };
    let newest = plan.newest_replaced().max(deleted);
    if newest > seen {
        plan.warn(&format!(
            "this undoes writes that {} may never have seen, up to revision {newest}. --missing only adds keys",
            file.name
        ));
    }
}

/// Returns the revision of the last delete in the cluster's history whose key the plan adds again, or 0.
async fn newest_undone_delete(cluster: &PutBack<'_>, plan: &Plan) -> anyhow::Result<i64> {
    let mut newest = 0;
    let mut note = |delete: &KeyValue, _: Option<&KeyValue>| {
        if plan.repairs.contains_key(&delete.key) {
            newest = newest.max(delete.mod_revision);
        }
    };
    for (key, range_end) in cluster.scope.spans().iter().map(KeyRange::to_etcd) {
        let filters = vec![FilterType::Noput.into()];
        let watch = WatchCreateRequest { key, range_end, filters, ..Default::default() };
        replay_all(&cluster.client, &watch, cluster.revision, &mut note).await?;
    }
    Ok(newest)
}
