//! Fanouts keep choosing their source, and their clients don't notice.

use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::Value;
use tailwater_testkit::{until, wait_until};

use super::*;

fn status(node: &Server) -> Value {
    serde_json::from_str(&get(node.port, "/status").body).unwrap()
}

/// Returns the ID of the node that a fanout follows.
fn source(fanout: &Server) -> Value {
    status(fanout)["node"]["path"].as_array().unwrap().iter().nth_back(1).cloned().unwrap_or_default()
}

fn ready(mut server: Server) -> Server {
    server.wait_ready();
    server
}

#[test]
fn fanouts_leave_a_new_leader_unless_their_order_is_strict() {
    let members = Members::start(3);
    let ordered = ready(members.fanout("ordered", &[]));
    let followed = source(&ordered);
    let listed = status(&ordered)["members"].as_array().unwrap().iter().find(|it| it["id"] == followed).cloned();
    let upstream = format!("{},{}", listed.unwrap()["peer_urls"][0].as_str().unwrap(), members.urls());
    let strict = ready(fanout(members.home.path(), "strict", &upstream, &["--upstream-policy=strict"]));
    wait_until("the ordered fanout has left the leader", || {
        let leads = status(&ordered)["leader"] == followed;
        let _may_fail = leads || ordered.command(&format!("move-leader {}", followed.as_str().unwrap())).is_ok();
        leads && source(&ordered) != followed
    });
    wait_until("the strict fanout follows the leader", || source(&strict) == followed);
    wait_until("status names the leader's fanout", || {
        ordered.command("status -w json").is_ok_and(|json| json.contains("the leader feeds a fanout, although"))
    });
}

#[test]
fn equal_upstreams_share_the_fanouts() {
    let members = Members::start(3);
    let fanouts: Vec<_> =
        (0..4).map(|at| ready(members.fanout(&format!("f{at}"), &["--upstream-policy=equal"]))).collect();
    wait_until("both followers feed two", || {
        let leader = status(&fanouts[0])["leader"].clone();
        let sources: Vec<_> = fanouts.iter().map(source).collect();
        sources.iter().all(|one| *one != leader && sources.iter().filter(|other| *other == one).count() == 2)
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fanout_returns_to_its_restarted_relay_and_loses_no_call_and_no_event() {
    let member = Server::start(&[]);
    let member_url = member.arguments[4].replace("--listen-peer-urls=", "");
    let relay_url = format!("http://127.0.0.1:{}", free_port());
    let relay_flags =
        ["--roles=fanout", &format!("--upstream={member_url}"), &format!("--listen-peer-urls={relay_url}")];
    let mut relay = Server::start_bare(&relay_flags);
    assert!(relay.threads().iter().any(|(name, _)| name == "links"));
    let leaf = Server::start_bare(&["--roles=fanout", &format!("--upstream={relay_url},{member_url}")]);
    // A relay that has just started doesn't know its age yet, so the fanout may begin at the member.
    until("the fanout follows the relay", async || source(&leaf) == status(&relay)["node"]["id"]).await;
    let mut events = watch(&leaf, "key", 0).await;

    let is_done = std::sync::Arc::new(AtomicBool::new(false));
    let (mut kv, stops) = (leaf.kv().await, is_done.clone());
    let writing = tokio::spawn(async move {
        while !stops.load(Ordering::Relaxed) {
            let written = kv.put(put("key", "")).await.unwrap().into_inner().header.unwrap().revision;
            kv.range(range("key")).await.unwrap();
            // The client's h2 closes a connection that has thousands of small frames unread.
            let seen = events.message().await.unwrap().unwrap().events;
            assert_eq!(seen.iter().map(|event| event.kv.as_ref().unwrap().mod_revision).collect::<Vec<_>>(), [written]);
        }
    });
    relay.signal("TERM");
    relay.wait();
    let relay = Server::start_bare(&relay_flags);
    until("the fanout is back", async || source(&leaf) == status(&relay)["node"]["id"]).await;
    until("the relay carries its writes", async || relay.metric("tailwater_write_routed_requests_total") > 100.0).await;
    is_done.store(true, Ordering::Relaxed);
    writing.await.unwrap();
    assert_eq!(leaf.log().matches("copying the state\"").count(), 1, "{}", leaf.log());
}

#[test]
fn only_fanouts_take_a_policy() {
    for roles in [&["--roles=member"][..], &["--roles=gateway", "--upstream=http://127.0.0.1:1"]] {
        let (code, said) = outcome(tailwater(&[&["serve", "--upstream-policy=equal"], roles].concat()));
        assert!(code != Some(0) && said.contains("--upstream-policy is for fanouts and relays only"), "{said}");
    }
}
