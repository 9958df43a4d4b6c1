//! Identical watchers connected to one gateway, which serves them from shared watches. Some of the watchers pause long
//! enough to fall behind.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tailwater_api::etcdserverpb::{self as pb, watch_request::RequestUnion};
use tokio::time::{sleep, timeout};

use super::layout::{self, GROUPS};
use super::network::WatchStream;
use super::oracle::revision_of;
use super::{World, tokens};
use crate::violation::{Guarantee, broken};

/// A pause longer than a shared watch's event retention period.
const LONG_PAUSE: Duration = Duration::from_millis(6500);
/// The pause in the worlds with moves, which end sooner. It is longer than most moves.
const SHORT_PAUSE: Duration = Duration::from_secs(1);
/// Enough time for a few messages when there are no faults.
const MOMENT: Duration = Duration::from_millis(100);
/// Enough watchers that several must share a watch, given at most three replicas.
const QUIET_WATCHERS: usize = 7;

pub(super) fn start(world: &Arc<World>) {
    let node = world.any_gateway();
    let group = world.any_open_group();
    let progress_notify = world.chance(300);
    for _ in 0..3 + world.index(4) {
        world.executor.spawn(None, watch_in_crowd(world.clone(), node, group, progress_notify));
    }
}

async fn watch_in_crowd(world: Arc<World>, node: usize, group: usize, progress_notify: bool) {
    let asks = world.chance(400);
    let mut pauses = world.chance(300);
    loop {
        sleep(world.millis(0, 300)).await;
        let Ok(from) = world.list(node, &(group..=group)).await else { continue };
        let at = world.add_watcher(&(group..=group), from);
        loop {
            let create = pb::WatchCreateRequest { progress_notify, ..world.resumption(at) };
            if let Some(mut stream) = world.watch_with_token(node, create).await
                && read(&world, at, &mut stream, asks, &mut pauses).await.is_some_and(|end| end.compact_revision > 0)
            {
                break;
            }
            sleep(world.millis(10, 200)).await;
        }
        world.oracle.lock().watched[at].is_current = false;
    }
}

/// Reads until the stream ends or the watcher is cancelled. Returns the cancellation response, if there is one.
async fn read(
    world: &World,
    at: usize,
    stream: &mut WatchStream,
    asks: bool,
    pauses: &mut bool,
) -> Option<pb::WatchResponse> {
    loop {
        let Ok(response) = timeout(world.millis(20, 200), stream.next()).await else {
            if asks && world.is_stormy() {
                stream.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
            }
            continue;
        };
        let response = response?;
        if response.canceled {
            if response.created {
                world.renew_token();
            } else if response.compact_revision == 0 {
                world.judge(broken(
                    Guarantee::Reliable,
                    format!("watcher {at} is cancelled: {}", response.cancel_reason),
                ));
            } else {
                world.compacted_watcher(at, response.compact_revision);
            }
            return Some(response);
        }
        let cursor = world.received(at, response);
        world.trace(|| format!("watcher {at} of the crowd is at {cursor}"));
        if *pauses && world.is_stormy() && world.chance(100) {
            *pauses = false;
            sleep(if world.has_moves() { SHORT_PAUSE } else { LONG_PAUSE }).await;
        }
    }
}

/// Checks that, after the storm, quiet watchers keep working when their last event is compacted, their token expires
/// and their shared watch ends.
pub(super) async fn probe_quiet_watchers(world: &Arc<World>) {
    if let Err(text) = quiet_watchers(world).await {
        world.judge(broken(Guarantee::Resumable, format!("a quiet watcher at a gateway: {text}")));
    }
}

async fn quiet_watchers(world: &Arc<World>) -> Result<(), String> {
    let node = world.any_gateway();
    let group = world.index(GROUPS);
    let key: Bytes = layout::key(group, "quiet");
    let mut streams = Vec::new();
    world.renew_token();
    for _ in 0..QUIET_WATCHERS {
        let create = pb::WatchCreateRequest { key: key.clone(), ..Default::default() };
        let mut stream = world.watch_with_token(node, create).await.ok_or("there is no stream")?;
        stream.next().await.filter(|created| !created.canceled).ok_or("it isn't created")?;
        streams.push(stream);
    }
    // A watcher moves to a shared watch when it gets an event.
    let mut last = 0;
    for _ in 0..2 {
        sleep(MOMENT).await;
        last = world.put(node, group, "quiet", 0).await?;
        expect_event(&mut streams, last).await?;
    }
    world.put(node, group, 0, 0).await?;
    let compaction = pb::CompactionRequest { revision: world.put(node, group, 0, 0).await?, physical: false };
    world.call::<()>(node, "/etcdserverpb.KV/Compact", &compaction).await?;
    // Wait for the token to expire, because a shared watch resumes by itself only while its token is valid.
    sleep(tokens::TTL + MOMENT).await;
    world.links.end_shared_streams();
    sleep(MOMENT).await;
    if world.resumes_quiet_watches {
        streams.push(resume_compacted(world, node, key, last).await?);
    }
    expect_event(&mut streams, world.put(node, group, "quiet", 0).await?).await
}

/// Watches `key` from just after its last event, which has been compacted. A watch that starts at that event itself
/// must be cancelled.
async fn resume_compacted(world: &Arc<World>, node: usize, key: Bytes, last: i64) -> Result<WatchStream, String> {
    world.renew_token();
    let watch = async |start_revision| {
        let create = pb::WatchCreateRequest { key: key.clone(), start_revision, ..Default::default() };
        let mut stream = world.watch_with_token(node, create).await.ok_or("there is no stream")?;
        stream.next().await.filter(|created| !created.canceled).ok_or("it isn't created")?;
        Ok::<_, String>(stream)
    };
    let response = timeout(MOMENT, watch(last).await?.next()).await.ok().flatten();
    response.filter(|it| it.compact_revision > last).ok_or("it missed an event, but wasn't cancelled")?;
    watch(last + 1).await
}

async fn expect_event(streams: &mut [WatchStream], revision: i64) -> Result<(), String> {
    for stream in streams {
        let response = timeout(3 * MOMENT, stream.next()).await.map_err(|_| "it received no event")?;
        let response = response.ok_or("its stream has ended")?;
        if !response.events.iter().map(revision_of).eq([revision]) {
            return Err(format!("expected the event at revision {revision}, got {response:?}"));
        }
    }
    Ok(())
}
