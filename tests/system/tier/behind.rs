//! A watch that starts far in the past while writes continue.

use std::time::{Duration, Instant, SystemTime};

use anyhow::Context;
use tailwater_api::mvccpb::Event;
use tailwater_testkit::{acceptance, left_out, scaled, time_limit};
use tailwater_tests::cluster::{Cluster, Fanout, Setup};
use tailwater_tests::{Kind, program};

use crate::tier::client::{Watch, prefix};
use crate::tier::load::{Puts, Shape, channels, fill, greatest_rate};
use crate::tier::run::{Plan, number, say};

const LIVE_MAX: Duration = Duration::from_secs(60);
/// A watch counts as live once it receives an event younger than this.
const LIVE_AGE: Duration = Duration::from_millis(500);

/// Measurements of a watch catching up.
struct CaughtUp {
    rate: u64,
    revisions: i64,
    after: Duration,
}

/// Returns the time since the event's value was generated.
fn age(event: &Event) -> anyhow::Result<Duration> {
    let value = &event.kv.as_ref().context("an event has a key")?.value;
    let text = std::str::from_utf8(value.get(..20).context("values begin with the time")?)?;
    let sent = SystemTime::UNIX_EPOCH + Duration::from_nanos(text.parse()?);
    Ok(SystemTime::now().duration_since(sent).unwrap_or_default())
}

/// Fills the store through `members`. Then watches from the first revision on `replica`, while writing at half the
/// maximum rate.
async fn catch_up(members: &[String], replica: &str) -> anyhow::Result<CaughtUp> {
    let shape = Shape { prefix: "/b/", groups: 10, keys: 100, value_bytes: scaled(256, 1024), mixed: false };
    let writers = channels(members)?;
    let revisions = number("TIER_REVISIONS", scaled(5_000, 200_000));
    let (first, _) = fill(&writers, revisions, &shape).await?;
    let rate = greatest_rate(&writers, scaled(Duration::from_secs(1), Duration::from_secs(5)), &shape).await? / 2;
    let puts = Puts::start(writers, rate, shape);
    tokio::time::sleep(Duration::from_millis(300)).await;
    let begin = Instant::now();
    let mut watch = Watch::open(&channels(&[replica.to_owned()])?[0], prefix("/b/"), first).await?;
    let mut next = first;
    loop {
        let events = watch.events().await?;
        for event in &events {
            let revision = event.kv.as_ref().context("an event has a key")?.mod_revision;
            anyhow::ensure!(revision == next, "revision {revision} where {next} is next");
            next += 1;
        }
        if age(events.last().context("an answer with events")?)? < LIVE_AGE {
            break;
        }
        anyhow::ensure!(begin.elapsed() < LIVE_MAX * 5, "not live after {:?}", begin.elapsed());
    }
    let after = begin.elapsed();
    let (_, failed) = puts.end().await?;
    anyhow::ensure!(failed.is_empty(), "writes failed: {failed:?}");
    Ok(CaughtUp { rate, revisions: next - first, after })
}

fn row(name: &str, caught_up: &CaughtUp) {
    let milliseconds = u64::try_from(caught_up.after.as_millis()).expect("a short time").max(1);
    let per_second = u64::try_from(caught_up.revisions).expect("positive") * 1000 / milliseconds;
    say(&format!(
        "| {name} | {} | {} | {:.2} | {per_second} |",
        caught_up.rate,
        caught_up.revisions,
        caught_up.after.as_secs_f64()
    ));
}

/// A watch of all revisions on a fanout with a 1 MiB window must miss nothing and become live, under writes. The
/// full run allows 60 s for that.
///
/// It starts 5,000 revisions back (full run: 200,000; or `TIER_REVISIONS=n`). The full run also prints etcd's rate.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timed_a_watch_far_back_is_soon_live() -> anyhow::Result<()> {
    let plan = Plan::new("timed_a_watch_far_back_is_soon_live").alone();
    let plan = plan.fanout(Fanout::following([1, 2, 0]).with(&["--window-bytes=1048576"]));
    let Some(tier) = plan.start().await? else { return Ok(()) };
    let ours = catch_up(&tier.urls(&tier.members), tier.cluster.url(tier.fanouts[0])).await?;
    tier.cluster.finish();
    say("| server | puts per s meanwhile | revisions | live after s | revisions per s |\n|---|---|---|---|---|");
    row("fanout", &ours);
    if acceptance() {
        beside_etcd().await?;
    }
    anyhow::ensure!(
        ours.after <= time_limit(LIVE_MAX),
        "a watch {} revisions back was live after {:?}",
        ours.revisions,
        ours.after
    );
    Ok(())
}

async fn beside_etcd() -> anyhow::Result<()> {
    if let Err(error) = program(Kind::Etcd) {
        left_out("the rate of etcd beside timed_a_watch_far_back_is_soon_live", &format!("{error:#}"));
        return Ok(());
    }
    let cluster = Cluster::start(Setup::new(Kind::Etcd, 3)).await?;
    match catch_up(&cluster.urls(), cluster.url(0)).await {
        Ok(theirs) => row("etcd", &theirs),
        // etcd's rate is only for comparison, so an error there doesn't fail the test.
        Err(error) => say(&format!("| etcd | | | | {error:#} |")),
    }
    cluster.finish();
    Ok(())
}
