//! A remote region: a relay with an 80 ms round trip to the members, and a fanout that follows it and serves local
//! clients.

use std::time::{Duration, Instant};

use tailwater_api::etcdserverpb as pb;
use tailwater_testkit::{scaled, time_limit};
use tailwater_tests::cluster::{Fanout, Link};
use tonic::transport::Channel;

use crate::tier::client::{Watch, kv, list, prefix, put};
use crate::tier::run::{Plan, Tier, say};

/// Round-trip time to the region, split evenly between the directions.
const ROUND_TRIP: Duration = Duration::from_millis(80);
/// Limit for a local response: half the one-way delay. A busy two-CPU machine can take that long just to schedule a
/// process.
const LOCAL_MAX: Duration = Duration::from_millis(20);

/// Sets the links in both directions between `relay` and every member.
fn set_distance(tier: &Tier, relay: usize, link: Link) {
    for member in &tier.members {
        tier.cluster.links().set(relay, *member, link);
        tier.cluster.links().set(*member, relay, link);
    }
}

/// Returns the median. The short run takes the fastest sample instead, which shows the number of round trips even on a
/// busy machine.
fn typical(mut times: Vec<Duration>) -> Duration {
    times.sort_unstable();
    times[scaled(0, times.len() / 2)]
}

/// The typical time of `count` reads.
async fn reads(channel: &Channel, count: usize, serializable: bool) -> anyhow::Result<Duration> {
    let mut times = Vec::new();
    for _ in 0..count {
        let begin = Instant::now();
        let read = pb::RangeRequest { key: "/r/1".into(), serializable, ..Default::default() };
        let answer = kv(channel).range(read).await?.into_inner();
        times.push(begin.elapsed());
        anyhow::ensure!(answer.kvs.len() == 1, "the key is there");
    }
    Ok(typical(times))
}

/// Returns the typical time to create a watch, and the typical time to resume one and get the missed events.
async fn watches(channel: &Channel, count: usize, from: i64, events: usize) -> anyhow::Result<(Duration, Duration)> {
    let (mut created, mut resumed) = (Vec::new(), Vec::new());
    for _ in 0..count {
        let begin = Instant::now();
        Watch::open(channel, prefix("/r/"), 0).await?;
        created.push(begin.elapsed());
        let begin = Instant::now();
        let mut watch = Watch::open(channel, prefix("/r/"), from).await?;
        let mut seen = 0;
        while seen < events {
            seen += watch.events().await?.len();
        }
        resumed.push(begin.elapsed());
    }
    Ok((typical(created), typical(resumed)))
}

/// Returns the typical time from sending a put to its response at `writer`, and to its event at `reader`.
async fn events(writer: &Channel, reader: &Channel, count: usize) -> anyhow::Result<(Duration, Duration)> {
    let mut watch = Watch::open(reader, prefix("/r/"), 0).await?;
    let (mut answers, mut arrivals) = (Vec::new(), Vec::new());
    for number in 0..count {
        let begin = Instant::now();
        let value = number.to_string();
        let (answered, arrived) =
            tokio::join!(async { put(writer, "/r/1", &value).await.map(|_| begin.elapsed()) }, async {
                watch.events().await.map(|_| begin.elapsed())
            });
        answers.push(answered?);
        arrivals.push(arrived?);
    }
    Ok((typical(answers), typical(arrivals)))
}

/// In the region, serializable reads and new or resumed watches must continue while the link is held for a second. A
/// linearizable read takes at least one round trip.
///
/// In the full run, local calls must take less than 20 ms. Linearizable reads, puts and their events must take less
/// than 1.5 round trips. Each time is the fastest of 11 samples (full run: the median of 101).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timed_a_region_reads_and_watches_locally() -> anyhow::Result<()> {
    // If members replace the fanouts, clients connect directly to the one remote member.
    let plan =
        Plan::new("timed_a_region_reads_and_watches_locally").alone().fanout(Fanout::following([1, 2, 0]).as_relay());
    let plan = if crate::tier::run::standing() == crate::tier::run::Standing::Fanouts {
        plan.fanout(Fanout::following([3]))
    } else {
        plan
    };
    let Some(tier) = plan.start().await? else { return Ok(()) };
    let leader = tier.lead_by_a_member().await?;
    let (relay, local) = (tier.fanouts[0], *tier.fanouts.last().expect("one at least"));
    let (core, region) = (tier.cluster.channel(leader)?, tier.cluster.channel(local)?);
    let from = put(&core, "/r/1", "first").await?;
    for number in 1..20 {
        put(&core, "/r/1", &number.to_string()).await?;
    }
    list(&region, prefix("/r/")).await?;
    set_distance(&tier, relay, Link::Delayed(ROUND_TRIP / 2));
    // Let in-flight messages arrive and the heartbeat timings adjust to the delay.
    tokio::time::sleep(Duration::from_millis(500)).await;

    let count = scaled(11, 101);
    let serializable = reads(&region, count, true).await?;
    let (created, resumed) = watches(&region, count, from, 20).await?;
    let linearizable = reads(&region, count, false).await?;
    let (_, arrival) = events(&core, &region, count).await?;
    let (answer, own) = events(&region, &region, count).await?;
    say("| in a region behind 80 ms | ms |\n|---|---|");
    for (name, time) in [
        ("serializable read", serializable),
        ("watch created", created),
        ("watch resumed, 20 events", resumed),
        ("linearizable read", linearizable),
        ("event of a put in the core", arrival),
        ("put in the region: answer", answer),
        ("put in the region: event there", own),
    ] {
        say(&format!("| {name} | {:.1} |", time.as_secs_f64() * 1000.0));
    }
    for (name, time) in [("serializable read", serializable), ("new watch", created), ("resumed watch", resumed)] {
        anyhow::ensure!(time < time_limit(LOCAL_MAX), "a {name} takes {time:?}: it is not local");
    }
    let most = time_limit(ROUND_TRIP * 3 / 2);
    anyhow::ensure!(
        linearizable >= ROUND_TRIP,
        "a linearizable read takes only {linearizable:?}: there is no distance"
    );
    for (name, time) in [("linearizable read", linearizable), ("put", answer), ("event of an own put", own)] {
        anyhow::ensure!(time < most, "a {name} takes {time:?}, more than one round trip of {ROUND_TRIP:?}");
    }
    anyhow::ensure!(
        arrival < time_limit(ROUND_TRIP / 2 + LOCAL_MAX * 2),
        "an event takes {arrival:?} for half a round trip"
    );
    silence(&tier, relay, &region, from).await?;
    tier.cluster.finish();
    Ok(())
}

/// Checks that the region keeps serving reads while it is cut off for less than three election timeouts.
async fn silence(tier: &Tier, relay: usize, region: &Channel, from: i64) -> anyhow::Result<()> {
    set_distance(tier, relay, Link::Held);
    let until = Instant::now() + Duration::from_secs(1);
    while Instant::now() < until {
        let serializable = reads(region, 3, true).await?;
        let (created, resumed) = watches(region, 3, from, 20).await?;
        for time in [serializable, created, resumed] {
            // A request that needed the members would block until the link reopens.
            anyhow::ensure!(time < time_limit(Duration::from_millis(500)), "cut off, the region reads in {time:?}");
        }
    }
    tier.cluster.links().open_all();
    Ok(())
}
