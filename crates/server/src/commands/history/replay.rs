//! Reads a cluster's history by watching from an earlier revision.

use std::ops::RangeInclusive;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use tailwater_api::mvccpb::KeyValue;
use tailwater_client::{Client, api};
use tokio::time::{Instant, timeout};

use crate::commands::connection::plain;

/// Interval between progress requests. They are repeated because a server only responds once the watch has caught up.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// How long a server may spend searching its history without responding.
const SILENCE_MAX: Duration = Duration::from_secs(120);

/// Calls `each` with every version in `revisions`, and with the one before it if `watch` asks for that. A delete has
/// version 0. If the history is compacted, stops and returns the revision at which it now begins.
pub(super) async fn replay(
    client: &Client,
    watch: &api::WatchCreateRequest,
    revisions: RangeInclusive<i64>,
    mut each: impl FnMut(&KeyValue, Option<&KeyValue>) -> anyhow::Result<()>,
) -> anyhow::Result<Option<i64>> {
    let start_revision = *revisions.start();
    let mut watch = client.watch(api::WatchCreateRequest { start_revision, ..watch.clone() });
    let mut heard = Instant::now();
    loop {
        let Ok(answer) = timeout(PROGRESS_INTERVAL, watch.next()).await else {
            ensure!(heard.elapsed() < SILENCE_MAX, "timed out waiting for a watch response from the cluster");
            watch.request_progress();
            continue;
        };
        let answer = answer.map_err(plain)?.context("the cluster closed the watch stream")?;
        if answer.compact_revision > start_revision {
            return Ok(Some(answer.compact_revision));
        }
        ensure!(!answer.canceled, "the cluster cancelled the watch: {}", answer.cancel_reason);
        heard = Instant::now();
        let mut reached = answer.header.map_or(0, |header| header.revision);
        for event in &answer.events {
            let Some(version) = &event.kv else { continue };
            reached = version.mod_revision;
            if revisions.contains(&reached) {
                each(version, event.prev_kv.as_ref())?;
            }
        }
        if reached >= *revisions.end() {
            return Ok(None);
        }
    }
}

/// Like [`replay`], for all the history that is left up to revision `last`. Returns the revision at which it begins.
pub(in crate::commands) async fn replay_all(
    client: &Client,
    watch: &api::WatchCreateRequest,
    last: i64,
    mut each: impl FnMut(&KeyValue, Option<&KeyValue>),
) -> anyhow::Result<i64> {
    let mut oldest = 1;
    let mut each = |version: &KeyValue, before: Option<&KeyValue>| {
        each(version, before);
        Ok(())
    };
    while let Some(compacted) = replay(client, watch, oldest..=last, &mut each).await? {
        oldest = compacted;
    }
    Ok(oldest)
}
