//! Kills the leader while a client writes through another node.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use parking_lot::Mutex;
use tailwater_api::etcdserverpb as pb;

use crate::connection::Connection;
use crate::drive::{Client, Pace, drive};
use crate::load::{answered, kv, value};
use crate::server::Program;
use crate::tier::cluster::Cluster;

pub(super) const FAILED: &str = "failed puts";
pub(super) const PAUSE: &str = "longest pause, ms";

const PACE: Pace = Pace { rate: 200, total: None, time: Duration::from_secs(5) };
const KILL_AFTER: Duration = Duration::from_secs(1);
/// Each put has its own writer, so one that hangs doesn't hold up the next.
const WRITERS: u64 = PACE.rate * PACE.time.as_secs();

#[derive(Clone)]
struct Writer {
    connection: Connection,
    /// When each put succeeded, in order.
    successes: Arc<Mutex<Vec<Instant>>>,
}

impl Client for Writer {
    async fn request(&mut self, number: u64) -> anyhow::Result<u64> {
        let put = pb::PutRequest { key: "/bench/failover".into(), value: value(256, number), ..Default::default() };
        answered(kv(&self.connection).put(put)).await?;
        self.successes.lock().push(Instant::now());
        Ok(0)
    }
}

/// Returns the number of failed puts, and the longest time in which none succeeded. No put is retried.
pub(super) async fn measure(program: &Program, cluster: &mut Cluster) -> anyhow::Result<(u64, Duration)> {
    let leader = find_leader(program, cluster).await?;
    let mut survivors = cluster.readers();
    survivors.retain(|url| *url != cluster.members.endpoints[leader]);
    let connection = program.access().connect(&survivors, 1).await?.remove(0);
    let writer = Writer { connection, successes: Arc::default() };
    let killing = async {
        tokio::time::sleep(KILL_AFTER).await;
        cluster.members.kill(leader).await
    };
    let done = Arc::default();
    let end = Instant::now() + PACE.time;
    let (measured, ()) = tokio::try_join!(drive((0..WRITERS).map(|_| writer.clone()).collect(), PACE, &done), killing)?;
    let pause = longest_pause(&writer.successes.lock(), end).context("no put succeeded")?;
    Ok((measured.failed, pause))
}

/// Returns the leader's index among the members.
async fn find_leader(program: &Program, cluster: &Cluster) -> anyhow::Result<usize> {
    let connection = program.access().connect(&cluster.readers(), 1).await?.remove(0);
    let mut maintenance = pb::maintenance_client::MaintenanceClient::new(connection.clone());
    let id = maintenance.status(pb::StatusRequest {}).await?.into_inner().leader;
    let list = pb::cluster_client::ClusterClient::new(connection).member_list(pb::MemberListRequest::default()).await?;
    let leader = list.into_inner().members.into_iter().find(|member| member.id == id).context("there is no leader")?;
    cluster.members.peers.iter().position(|url| leader.peer_ur_ls.contains(url)).context("the leader is unknown")
}

/// A pause that lasts until `end` counts too.
fn longest_pause(successes: &[Instant], end: Instant) -> Option<Duration> {
    let following = successes.iter().skip(1).chain([&end]);
    successes.iter().zip(following).map(|(success, next)| next.saturating_duration_since(*success)).max()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_that_never_recovers_pauses_until_the_end() {
        let began = Instant::now();
        let at = |seconds| began + Duration::from_secs(seconds);
        assert_eq!(longest_pause(&[0, 1, 3, 4].map(at), at(5)), Some(Duration::from_secs(2)));
        assert_eq!(longest_pause(&[0, 1].map(at), at(5)), Some(Duration::from_secs(4)));
        assert_eq!(longest_pause(&[], at(5)), None);
    }
}
