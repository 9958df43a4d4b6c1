//! Checks that a snapshot from a fanout's memory brings back lost writes, and undoes none that the cluster has taken
//! since they were lost.
//!
//! Such a file is meant to differ from the cluster, so a difference doesn't show that it is from another one.

use std::collections::BTreeSet;

use bytes::Bytes;
use tailwater_api::etcdserverpb::{WatchCreateRequest, watch_create_request::FilterType};
use tailwater_api::mvccpb::KeyValue;
use tailwater_model::KeyRange;
use tokio::time::timeout;

use super::SEARCH_MAX;
use super::origin::Origin;
use super::plan::Plan;
use super::put_back::PutBack;
use crate::commands::history::replay::replay_all;
use crate::commands::print::escaped;

/// A cluster that is this far ahead of a rescued file has had its revision raised, usually by billions.
const RAISED_MIN: i64 = 500_000_000;

pub(super) async fn warn_of_later_writes(file: &Origin, cluster: &PutBack<'_>, plan: &mut Plan) {
    // Without a raise, the cluster may have used the file's revisions again.
    let seen = if cluster.revision - file.revision >= RAISED_MIN { file.revision } else { 0 };
    let (name, newest) = (&file.name, plan.newest_replaced());
    if newest > seen {
        plan.warn(&format!(
            "this undoes writes that {name} may never have seen, up to revision {newest}. --missing overwrites nothing"
        ));
    }
    let Ok(Ok(deleted)) = timeout(SEARCH_MAX, deleted_after(seen, cluster, plan)).await else {
        return plan.warn("this may bring back deleted keys, because the search for deletes failed");
    };
    for key in deleted {
        plan.warn(&format!("this brings back {}, whose delete {name} may never have seen", escaped(&key)));
    }
}

/// Returns the keys that the plan adds again, although the cluster has deleted them after the revision `seen`.
async fn deleted_after(seen: i64, cluster: &PutBack<'_>, plan: &Plan) -> anyhow::Result<BTreeSet<Bytes>> {
    let mut deleted = BTreeSet::new();
    let mut note = |delete: &KeyValue, _: Option<&KeyValue>| {
        if delete.mod_revision > seen && plan.repairs.get(&delete.key).is_some_and(|repair| repair.mod_revision == 0) {
            deleted.insert(Bytes::copy_from_slice(&delete.key));
        }
    };
    for (key, range_end) in cluster.scope.spans().iter().map(KeyRange::to_etcd) {
        let filters = vec![FilterType::Noput.into()];
        let watch = WatchCreateRequest { key, range_end, filters, ..Default::default() };
        replay_all(&cluster.client, &watch, cluster.revision, &mut note).await?;
    }
    Ok(deleted)
}
