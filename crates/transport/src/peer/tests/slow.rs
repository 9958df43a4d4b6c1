//! Members on a link that is slow, or that works in one direction.

use super::*;
use crate::slow_link::SlowLink;

/// Starts two members. The first reaches the second through a slow link, and can't be reached itself.
async fn far_apart(change: impl FnOnce(&mut PeersConfig)) -> (Node, Node, SlowLink) {
    let (one, two) = (Node::start_on(1, CLUSTER, free_listener(), change), Node::start(2, CLUSTER));
    let link = SlowLink::to(&two.member.peer_urls[0]).await;
    one.peers.set_members(&[member_at(1, &[]), member_at(2, std::slice::from_ref(&link.url))]);
    until("both lanes are open", async || one.peers.sessions(MemberId(2)) == 2).await;
    (one, two, link)
}

#[tokio::test]
async fn a_member_knows_who_reaches_it() {
    let (one, two, _link) = far_apart(|_| {}).await;
    assert_eq!((one.peers.reached_by(), two.peers.reached_by()), (vec![], vec![MemberId(1)]));
    one.stop().await;
    until("the streams have ended", async || two.peers.reached_by().is_empty()).await;
}

#[tokio::test]
async fn entries_are_counted_while_they_arrive() {
    let (one, two, link) = far_apart(|_| {}).await;
    for kind in [HEARTBEAT, APPEND] {
        one.peers.send(MemberId(2), raft_message(kind, 1, &[]));
    }
    until("both came", async || two.sink.received.lock().len() == 2).await;
    assert_eq!(two.peers.append_bytes_received(), 0);
    one.peers.send(MemberId(2), raft_message(APPEND, 1, &[100_000]));
    link.pass(40_000).await;
    until("a part came", async || two.peers.append_bytes_received() > 0).await;
    assert_eq!(two.sink.received.lock().len(), 2);
    link.pass(70_000).await;
    until("the rest came", async || two.peers.append_bytes_received() == 100_000).await;
}
