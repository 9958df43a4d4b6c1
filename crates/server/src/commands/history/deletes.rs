//! `tailwater history --prefix`: lists the keys that are gone, in the order in which they went.

use std::collections::BTreeMap;

use anyhow::{bail, ensure};
use bytes::Bytes;
use tailwater_api::mvccpb::KeyValue;
use tailwater_client::{Client, api};
use tailwater_model::KeyRange;

use super::kubernetes::is_terminating;
use super::replay::replay_all;
use super::{AFTER_A_MOVE, BACKUPS};
use crate::commands::print::{escaped, lease_mark, remark, say};

/// How a key went.
struct Deletion {
    /// When it was deleted or, for a Kubernetes object, marked as terminating.
    revision: i64,
    /// The revision of its last value before that, or `None` if that value is compacted.
    written: Option<i64>,
    lease: i64,
}

pub(super) async fn show(client: &Client, prefix: Bytes, newest: i64) -> anyhow::Result<()> {
    let (key, range_end) = KeyRange::prefixed(prefix.clone()).to_etcd();
    let watch = api::WatchCreateRequest { key, range_end, prev_kv: true, ..Default::default() };
    let mut gone = BTreeMap::new();
    let oldest = replay_all(client, &watch, newest, |version, before| note(&mut gone, version, before)).await?;
    let mut gone = Vec::from_iter(gone);
    gone.sort_by_key(|(_, deletion)| deletion.revision);
    for (key, Deletion { revision, lease, .. }) in &gone {
        say(&format!("{revision:>12}  delete  {}{}", escaped(key), lease_mark(*lease)))?;
    }
    if oldest > 1 {
        remark(&format!(
            "The history before revision {oldest} is compacted, and may have had more deletes. {AFTER_A_MOVE}."
        ));
    }
    // Keys with leases come and go by themselves.
    let mut first_key = "the first of them";
    let leased = gone.iter().filter(|(_, deletion)| deletion.lease != 0).count();
    if (1..gone.len()).contains(&leased) {
        gone.retain(|(_, deletion)| deletion.lease == 0);
        first_key = "the first key without a lease";
    }
    let Some((_, first)) = gone.first() else {
        bail!(
            "the cluster's history has no deleted key that begins with {}; for older ones, {BACKUPS}",
            escaped(&prefix)
        );
    };
    let before = first.revision - 1;
    ensure!(
        first.written.is_some() && before >= oldest,
        "the revisions before the first delete are compacted; {BACKUPS}"
    );
    say(&format!("Revision {before} is the last before {first_key} was deleted."))?;
    let later: Vec<_> = gone.iter().filter(|(_, deletion)| deletion.written > Some(before)).collect();
    if let Some((key, deletion)) = later.first() {
        remark(&format!(
            "Warning: that revision lacks the last values of {} of the keys. The first is {}, which needs revision {}.",
            later.len(),
            escaped(key),
            deletion.revision - 1
        ));
    }
    Ok(())
}

fn note(gone: &mut BTreeMap<Bytes, Deletion>, version: &KeyValue, before: Option<&KeyValue>) {
    let is_alive = |version: &KeyValue| version.version > 0 && !is_terminating(&version.value);
    if is_alive(version) {
        gone.remove(&version.key);
        return;
    }
    gone.entry(Bytes::copy_from_slice(&version.key)).or_insert(Deletion {
        revision: version.mod_revision,
        written: before.filter(|before| is_alive(before)).map(|before| before.mod_revision),
        lease: before.map_or(0, |before| before.lease),
    });
}
