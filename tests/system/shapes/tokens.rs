//! Every node without its own key judges a JWT as the members do, and all nodes judge a simple token alike.

use std::time::Duration;

use tailwater_testkit::{eventually, until};
use tailwater_tests::WallClock;

use super::nodes::{BELOW_RELAY, FANOUT, GATEWAY, Nodes, RELAY, TOKEN_HOURS};
use super::run::{token_for, unary};
use crate::auth::client::{put, range};

/// A member that runs whenever a token is judged, and all nodes without a key.
const JUDGES: [usize; 5] = [1, FANOUT, RELAY, BELOW_RELAY, GATEWAY];

/// Returns whether a node accepts the token for a read and for a write, which a gateway sends to different nodes.
async fn verdicts(nodes: &Nodes, slot: usize, token: &str) -> [bool; 2] {
    let client = nodes.client(slot).with_token(token).unwrap();
    let judge = async || {
        let answers = [unary(&client, "KV/Range", &range("a", "")).await, unary(&client, "KV/Put", &put("a")).await];
        let [read, write] = answers.map(|answer| match answer {
            Ok(_) => Some(true),
            Err(failure) => (failure.message == "etcdserver: invalid auth token").then_some(false),
        });
        Some([read?, write?])
    };
    eventually("the calls don't fail for another reason", judge).await
}

async fn assert_accepted(nodes: &Nodes, token: &str) {
    for slot in JUDGES {
        assert_eq!(verdicts(nodes, slot, token).await, [true; 2], "slot {slot}");
    }
}

async fn await_refusal(nodes: &Nodes, token: &str) {
    for slot in JUDGES {
        until(&format!("slot {slot} refuses"), async || verdicts(nodes, slot, token).await == [false; 2]).await;
    }
}

async fn new_token(nodes: &Nodes, slot: usize) -> String {
    eventually("a login works", async || token_for(&nodes.client(slot), "root").await.ok()).await
}

/// Both keys are some member's throughout, so the nodes must notice which members run.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_ends_when_no_running_member_has_its_key() {
    let mut nodes = Nodes::start().await;
    nodes.change_key();
    nodes.cluster.restart(0).await.unwrap();
    nodes.start_front(true).await;
    nodes.cluster.kill(0).unwrap();
    let old = new_token(&nodes, FANOUT).await;
    assert_accepted(&nodes, &old).await;

    nodes.cluster.kill(2).unwrap();
    nodes.cluster.launch(1).unwrap();
    nodes.cluster.restart(0).await.unwrap();
    await_refusal(&nodes, &old).await;
    for slot in JUDGES {
        assert_accepted(&nodes, &new_token(&nodes, slot).await).await;
    }
    nodes.cluster.finish();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_members_clocks_decide_when_a_token_expires() {
    let mut nodes = Nodes::start().await;
    let lifetime = i64::try_from(TOKEN_HOURS).unwrap() * 3600;
    let [of_issuer, of_front] = [0, 2 * lifetime].map(|seconds| WallClock::ahead_by(seconds).unwrap());
    nodes.cluster.set_environment(0, of_issuer.environment());
    nodes.cluster.restart(0).await.unwrap();
    for slot in FANOUT..=GATEWAY {
        nodes.cluster.set_environment(slot, of_front.environment());
    }
    nodes.start_front(true).await;
    for slot in JUDGES {
        assert_accepted(&nodes, &new_token(&nodes, slot).await).await;
    }

    // This token has five seconds left, and each node first sees it while its own clock is behind.
    of_front.set(-2 * lifetime).unwrap();
    of_issuer.set(5 - lifetime).unwrap();
    let ending = new_token(&nodes, 0).await;
    of_issuer.set(0).unwrap();
    for slot in JUDGES {
        verdicts(&nodes, slot, &ending).await;
    }
    await_refusal(&nodes, &ending).await;
    nodes.cluster.finish();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_clocks_neither_end_nor_revive_a_simple_token() {
    const TTL: Duration = Duration::from_secs(10);
    let mut nodes = Nodes::start_with(&["--auth-token=simple", &format!("--auth-token-ttl={}", TTL.as_secs())]).await;
    let [ahead, behind] = [7200, -600].map(|seconds| WallClock::ahead_by(seconds).unwrap());
    nodes.cluster.set_environment(1, ahead.environment());
    nodes.cluster.restart(1).await.unwrap();
    for slot in FANOUT..=GATEWAY {
        nodes.cluster.set_environment(slot, behind.environment());
    }
    nodes.start_front(true).await;
    let mut unused = Vec::new();
    for slot in [0].into_iter().chain(JUDGES) {
        assert_accepted(&nodes, &new_token(&nodes, slot).await).await;
        unused.push(new_token(&nodes, slot).await);
    }

    tokio::time::sleep(TTL + Duration::from_secs(2)).await;
    for token in &unused {
        for slot in JUDGES {
            assert_eq!(verdicts(&nodes, slot, token).await, [false; 2], "slot {slot}");
        }
    }
    nodes.cluster.finish();
}
