//! Tests with members that support different format levels.

use tailwater_api::peer::peer_client::PeerClient;
use tailwater_state::machine::FORMAT_LEVEL;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::*;
use crate::hello::RefusalReason;

/// Opens a stream as member 2, announcing the given format level.
async fn open(to: &Node, format_level: u32) -> Result<(mpsc::Sender<PeerBatch>, Streaming<PeerAck>), Status> {
    let hello = Hello { protocol_version: 1, cluster_id: CLUSTER, from: 2, to: 1, format_level, ..Default::default() };
    let (batches, sent) = mpsc::channel(1);
    batches.try_send(PeerBatch { hello: Some(hello), ..Default::default() }).expect("it is open");
    let mut client = PeerClient::connect(to.member.peer_urls[0].clone()).await.expect("it listens");
    let acks = client.exchange(ReceiverStream::new(sent)).await?.into_inner();
    Ok((batches, acks))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_below_the_format_level_is_told_to_upgrade() {
    let one = Node::start(1, CLUSTER);
    assert!(open(&one, 0).await.is_ok(), "the group still has level 1");
    one.sink.level.store(2, Ordering::SeqCst);
    for supported in [0, 1] {
        let refusal = open(&one, supported).await.expect_err("it can't read what the group writes");
        let text =
            "this cluster has format level 2, and the refused member's program supports level 1: start the new release";
        assert!(refusal.message().starts_with(text), "{refusal}");
        // The refused member would hide the text of an unknown reason.
        assert_eq!(RefusalReason::of(&refusal), None);
    }
    assert!(open(&one, 2).await.is_ok());
    one.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_announced_level_comes_from_the_newest_open_connection() {
    let (one, two) = (Node::start(1, CLUSTER), Node::start(2, CLUSTER));
    let announced = || one.peers.format_level(MemberId(2));
    assert_eq!(announced(), 1);
    introduce(&[&one, &two]);
    two.peers.send(MemberId(1), message(HEARTBEAT, 1, 20));
    until("its level is known", async || announced() == FORMAT_LEVEL).await;
    // A lane that opened later would become the newest connection.
    until("both lanes are open", async || two.peers.sessions(MemberId(1)) == 2).await;
    let older = open(&one, 0).await.expect("the group has level 1");
    assert_eq!(announced(), 1, "it came back with an older program, and its first connection is yet to break");
    drop(older);
    until("the connection has ended", async || announced() == FORMAT_LEVEL).await;
    two.stop().await;
    until("it is gone", async || announced() == 1).await;
    one.stop().await;
}
