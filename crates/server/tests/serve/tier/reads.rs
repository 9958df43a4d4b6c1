//! Followers confirm linearizable reads.

use tailwater_testkit::until;

use super::*;

const READS: u32 = 20;

/// These members have no client port.
fn metric_of(member: &Server, name: &str) -> f64 {
    let text = get(member.metrics_port, "/metrics").body;
    text.lines().find_map(|line| line.strip_prefix(name)).unwrap().trim().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_at_fanouts_see_each_write_and_cost_the_leader_no_round() {
    let members = Members::start(3);
    let [mut writer, mut reader] = ["writer", "reader"].map(|name| members.fanout(name, &[]));
    writer.wait_ready();
    reader.wait_ready();
    let (mut writes, mut reads) = (writer.kv().await, reader.kv().await);
    let count = |name: &str| members.servers.iter().map(|member| metric_of(member, name)).sum::<f64>();
    let counts = || ["tailwater_read_rounds_total", "tailwater_read_rounds_spared_total"].map(count);
    // The fanout may begin at the leader, and a busy machine can make its follower seem silent.
    until("all reads go through a follower", async || {
        let [rounds, spared] = counts();
        for _ in 0..READS {
            let written = writes.put(put("key", "")).await.unwrap().into_inner().header.unwrap().revision;
            assert_eq!(reads.range(range("key")).await.unwrap().into_inner().kvs[0].mod_revision, written);
        }
        let now = counts();
        now[0] == rounds && now[1] >= spared + f64::from(READS)
    })
    .await;
}
