//! No put runs twice while leaders are lost, in a cluster with auth whose members and relays run different releases.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use tailwater_testkit::{eventually, scaled};
use tailwater_tests::cluster::{Cluster, Fanout, Link, Setup};
use tailwater_tests::{Kind, RawClient, metric};

use super::last_release;
use crate::gateway::support::client::Client;
use crate::gateway::support::proxy::{Proxy, Settings};
use crate::losses::writers::Writers;

async fn leader_among(cluster: &Cluster, slots: &[usize]) -> usize {
    let find = async || {
        for slot in slots {
            if metric(cluster.url(*slot), "etcd_server_is_leader").await.is_ok_and(|leads| leads > 0.0) {
                return Some(*slot);
            }
        }
        None
    };
    eventually("a member leads", find).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_put_runs_twice_while_leaders_of_two_releases_are_lost() {
    let Some(old) = last_release() else { return };
    let flags = ["--heartbeat-interval=50", "--election-timeout=500", "--auth-token-ttl=86400"];
    let setup = Setup { tailwater_flags: flags.map(String::from).into(), ..Setup::new(Kind::Tailwater, 3) };
    let mut cluster = Cluster::start(setup).await.unwrap();
    cluster.links().admit_strangers();
    let mut proxies = Vec::new();
    for program in [None, Some(old.clone())] {
        let relay = cluster.add_fanout(Fanout::following(0..3).as_relay()).await.unwrap();
        cluster.set_program(relay, program);
        cluster.restart(relay).await.unwrap();
        let proxy = Proxy::start(&cluster.peer_url(relay), Settings::default()).await;
        cluster.start_fanout(Fanout::following([]).with(&["--upstream", &proxy.url])).await.unwrap();
        proxies.push(proxy);
    }
    cluster.start_fanout(Fanout::following(0..3).with(&["--roles=gateway"])).await.unwrap();
    crate::auth::client::enable(&RawClient::new(cluster.url(0)).unwrap()).await;
    let token = Client::new(cluster.url(0)).log_in("root").await.unwrap();
    let clients: Vec<_> = (0..cluster.slots()).map(|slot| Client::new(cluster.url(slot)).with_token(&token)).collect();
    let writers = Writers::start(&clients).await;

    for round in 0..scaled(4, 300) {
        let leader = leader_among(&cluster, &[0, 1, 2]).await;
        match round % 3 {
            0 => cluster.kill(leader).unwrap(),
            1 => cluster.pause(leader).unwrap(),
            _ => {
                for other in 0..cluster.slots() {
                    cluster.links().set(leader, other, Link::Held);
                    cluster.links().set(other, leader, Link::Held);
                }
            }
        }
        leader_among(&cluster, &[(leader + 1) % 3, (leader + 2) % 3]).await;
        // What was sent to the old leader arrives while its successor settles it, or afterwards.
        tokio::time::sleep(std::time::Duration::from_millis(round % 4 * 100)).await;
        match round % 3 {
            0 => {
                // A third of the restarts are rollbacks.
                cluster.set_program(leader, (round % 9 == 0).then(|| old.clone()));
                cluster.restart(leader).await.unwrap();
            }
            1 => cluster.resume(leader).unwrap(),
            _ => cluster.links().open_all(),
        }
        writers.go_on().await;
    }
    let answers = writers.finish(&clients[0]).await;
    eprintln!("{} of {} puts were acknowledged", answers.iter().filter(|(_, it)| it.is_ok()).count(), answers.len());
    cluster.finish();
}
