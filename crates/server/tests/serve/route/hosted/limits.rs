//! What limits and refusals do to a tenant, and to its neighbours.

use std::time::Instant;

use tailwater_testkit::until;

use super::*;

async fn token_of(server: &Server, name: &str, password: &str) -> String {
    let request = pb::AuthenticateRequest { name: name.into(), password: password.into() };
    pb::auth_client::AuthClient::new(server.channel().await).authenticate(request).await.unwrap().into_inner().token
}

/// Returns a server with auth, and the token of its tenant `a`. `lines` are run before auth is turned on.
async fn hosting(lines: &str) -> (Server, String) {
    let server = Server::start(&["--bcrypt-cost=4"]);
    add(&server, "a");
    run_all(&server, lines);
    lock_up(&server);
    let token = token_of(&server, "a", "word-of-a").await;
    (server, token)
}

/// Eight refusals have three pauses, of 125, 250 and 500 ms. A slow machine can only make them longer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refusal_that_is_repeated_at_once_is_held_back() {
    let (server, token) = hosting("get x").await;
    let (channel, mut kv) = (server.channel().await, server.kv().await);
    let began = Instant::now();
    for _ in 0..8 {
        let mut watch = Watch::on(channel.clone(), &token).await;
        watch.create(prefix("/b/"), 0).await;
        assert!(watch.next().await.cancel_reason.contains("permission denied"));
    }
    let of_watches = began.elapsed();
    for _ in 0..8 {
        assert_eq!(kv.put(by(&token, put("/b/key", "v"))).await.unwrap_err().code(), Code::PermissionDenied);
    }
    assert!(of_watches.min(began.elapsed() - of_watches) >= Duration::from_millis(875));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_at_the_limit_of_leases_still_gets_a_few_short_ones() {
    let (server, token) = hosting("quota set --for-user=a --leases=1").await;
    let mut leases = pb::lease_client::LeaseClient::new(server.channel().await);
    let mut granted = Vec::new();
    for (id, ttl) in (1..).zip([3600, 3600].into_iter().chain([60; 17])) {
        granted.push(leases.lease_grant(by(&token, pb::LeaseGrantRequest { id, ttl })).await.is_ok());
    }
    assert_eq!(granted, [&[true, false][..], &[true; 16], &[false]].concat());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_of_other_users_fail_no_write() {
    let (server, token) = hosting("get x").await;
    let root = token_of(&server, "root", "rootword").await;
    let auth = pb::auth_client::AuthClient::new(server.channel().await);
    let change = async |worker: u32| {
        for number in 0..100 {
            let request = pb::AuthRoleAddRequest { name: format!("{worker}-{number}") };
            auth.clone().role_add(by(&root, request)).await.unwrap();
        }
    };
    let mut kv = server.kv().await;
    let write = async {
        loop {
            kv.put(by(&token, put("/a/key", "v"))).await.unwrap();
        }
    };
    tokio::select! {
        _ = futures_util::future::join_all((0..4).map(&change)) => {}
        () = write => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn top_shows_hundreds_of_clients_with_their_calls() {
    let server = Server::start(&[]);
    let mut clients = Vec::new();
    for address in 2..202 {
        clients.push(pb::kv_client::KvClient::new(tenants::from_address(&server, address).await));
    }
    until("top has each client's calls, and no more", async || {
        // The calls of an earlier round may still be counted, but never a sample's weight.
        for client in &mut clients {
            client.range(prefix("/a/")).await.unwrap();
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        let top: serde_json::Value = serde_json::from_str(&server.command("top -w json").unwrap()).unwrap();
        let rows = top["clients"].as_array().unwrap().iter().filter(|row| row["address"] != "127.0.0.1");
        rows.filter(|row| (1..=12).contains(&row["calls"].as_u64().unwrap())).count() == 200
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_says_that_nothing_compacts_it_until_something_does() {
    let (denied, token) = hosting("get x").await;
    let request = pb::RangeRequest { key: "compact_rev_key".into(), ..Default::default() };
    denied.kv().await.range(by(&token, request)).await.unwrap_err();
    let growing = Server::start(&["--quota-backend-bytes=8000000"]);
    for _ in 0..30 {
        let value: String = (0..12_000).map(|_| format!("{:016x}", rand::random::<u64>())).collect();
        growing.kv().await.put(put("key", &value)).await.unwrap();
    }
    let warns = |server: &Server| get(server.port, "/status").body.contains("no-compaction");
    until("the denial is noticed", async || denied.log().contains("nothing compacts this store")).await;
    until("the history is noticed", async || warns(&growing)).await;
    growing.compact_past(0, "key");
    until("the compaction is noticed", async || !warns(&growing)).await;
}

#[test]
fn a_controller_sets_quotas_by_json_and_hears_of_its_mistakes() {
    let server = Server::start(&[]);
    let post = |body: &str| {
        let url = format!("http://127.0.0.1:{}/v3/tailwater/quotas", server.port);
        let output =
            tailwater_testkit::command("curl").args(["-s", "--noproxy", "*", "-d", body, &url]).output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    };
    assert!(post(r#"{"set": {"prefix": "L3Nob3Av", "limits": {"history_bytes": 9000}}}"#).contains(r#""9000""#));
    for (mistake, reason) in [
        (r#"{"set": {"prefix": "L3Nob3Av", "limits": {"history-bytes": 1}}}"#, "history-bytes"),
        (r#"{"delete": {"prefix": "L3Nob3Av"}}"#, "delete"),
        (r#"{"set": {"prefix": "L3Nob3Av"}}"#, "at least one limit"),
    ] {
        let answer = post(mistake);
        assert!(answer.contains(reason) && !answer.contains("\"quotas\""), "{answer}");
    }
    assert!(server.command("quota list").unwrap().contains("/shop/"));
}
