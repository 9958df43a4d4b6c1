//! Checks that, after the storm, a polling watcher gets follow-ups, whether its watch is separate, shared or merged.
//! None may come later than 200 ms after its last request. `BUG=PollingUntold` plants a bug here.

use std::sync::Arc;
use std::time::Duration;

use tailwater_api::etcdserverpb::{self as pb, watch_request::RequestUnion};
use tailwater_fanout::FOLLOW_UP_PERIOD;
use tokio::time::{Instant, timeout_at};

use super::clients::revision;
use super::network::WatchStream;
use super::{World, layout};
use crate::violation::{Guarantee, broken};

/// Enough time for a few messages when there are no faults.
const MOMENT: Duration = Duration::from_millis(100);
/// No follow-up may arrive more than this long after the last progress request.
const ENDED_AFTER: Duration = Duration::from_millis(200);
/// The home cell holds this group in addition to group 0. No watcher covers it.
const OTHER_GROUP: usize = 4;

pub(super) async fn probe(world: &Arc<World>) {
    if let Err(text) = poll(world).await {
        world.judge(broken(Guarantee::Bookmarkable, format!("a polling watcher: {text}")));
    }
}

async fn poll(world: &Arc<World>) -> Result<(), String> {
    let node = world.any_node();
    let mut streams = watch_equally(world, node).await?;
    let stream = &mut streams[0];
    for _ in 0..3 {
        stream.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
    }
    let asked = Instant::now();
    last_progress(stream, asked + FOLLOW_UP_PERIOD / 4).await?;
    let written = world.put(node, OTHER_GROUP, 0, 0).await?;
    let is_in_period = asked.elapsed() < FOLLOW_UP_PERIOD * 3 / 4;
    let told = last_progress(stream, asked + ENDED_AFTER).await?;
    if is_in_period && told < Some(written) {
        return Err(format!("it got progress {told:?}, which doesn't cover the write at {written}"));
    }
    world.oracle.lock().report.follow_ups += u64::from(is_in_period);
    let written = world.put(node, OTHER_GROUP, 0, 0).await?;
    match last_progress(stream, Instant::now() + MOMENT).await? {
        Some(told) if told >= written => Err(format!("it got progress {told} long after its last request")),
        _ => Ok(()),
    }
}

/// Opens one watch or several identical watches, on a range that lies in one cell or spans two.
async fn watch_equally(world: &Arc<World>, node: usize) -> Result<Vec<WatchStream>, String> {
    let (key, range_end) = layout::range(&(0..=world.index(2)));
    let create = pb::WatchCreateRequest { key, range_end, progress_notify: true, ..Default::default() };
    let mut streams = Vec::new();
    world.renew_token();
    for _ in 0..[1, 5][world.index(2)] {
        let mut stream = world.watch_with_token(node, create.clone()).await.ok_or("there is no stream")?;
        stream.next().await.filter(|created| !created.canceled).ok_or("it isn't created")?;
        streams.push(stream);
    }
    // A watcher moves to a shared watch when it gets an event.
    for _ in 0..2 {
        world.put(node, 0, 0, 0).await?;
        for stream in &mut streams {
            last_progress(stream, Instant::now() + MOMENT / 5).await?;
        }
    }
    Ok(streams)
}

/// Reads until `end`, and returns the revision of the last stream-wide progress notification.
async fn last_progress(stream: &mut WatchStream, end: Instant) -> Result<Option<i64>, String> {
    let mut told = None;
    while let Ok(response) = timeout_at(end, stream.next()).await {
        let response = response.ok_or("its stream has ended")?;
        if response.watch_id == -1 {
            told = Some(revision(response.header));
        }
    }
    Ok(told)
}
