//! Tests how a reader treats sources that describe themselves as fit, but then don't serve it.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use tailwater_model::{MemberId, Source as _, Term};

use super::*;

struct Member {
    node: Node,
    /// How often it has been asked to describe itself.
    asked: Arc<AtomicUsize>,
    /// How many heartbeats it has sent.
    heartbeats: Arc<AtomicUsize>,
}

fn member(writer: &Writer, id: u64, leader: &Arc<AtomicU64>, transfers_max: usize) -> Member {
    let [asked, heartbeats] = [(); 2].map(|()| Arc::new(AtomicUsize::new(0)));
    let counted = heartbeats.clone();
    let node = Node::start_with(writer, TailServiceConfig { transfers_max, ..Default::default() }, move || {
        counted.fetch_add(1, Ordering::SeqCst);
        SourceView { path: vec![id], ..Default::default() }
    });
    let (counted, leader) = (asked.clone(), leader.clone());
    node.own.describe_with(move || {
        counted.fetch_add(1, Ordering::SeqCst);
        let node = NodeReport { id: MemberId(id), path: vec![id], ready: true, ..Default::default() };
        ClusterReport { node, leader: Some(MemberId(leader.load(Ordering::SeqCst))), ..Default::default() }
    });
    Member { node, asked, heartbeats }
}

fn remote(members: &[&Member]) -> RemoteSource {
    let mut config = RemoteSourceConfig::new(members.iter().map(|it| it.node.url()).collect(), MemberId(50));
    config.link.backoff = (Duration::from_millis(1), Duration::from_millis(1));
    RemoteSource::new(config).unwrap()
}

#[test]
fn a_move_that_would_need_a_transfer_is_undone() {
    let [mut writer, mut ahead] = [Writer::new(), Writer::new()];
    writer.fill(10, 10);
    ahead.fill(300, 10_000);
    ahead.compact(290);
    let leader = Arc::new(AtomicU64::new(9));
    let [first, compacted] = [member(&writer, 1, &leader, 4), member(&ahead, 2, &leader, 4)];
    let remote = remote(&[&first, &compacted]);
    let end = writer.tail.end();
    let follow = || remote.follow(end, 1 << 20, Duration::from_millis(20)).expect("no transfer is needed");
    wait_until("it follows the first", || follow().is_empty() && remote.followed().is_some());

    leader.store(1, Ordering::SeqCst);
    let facts = vec![Fact::Leader(Some(MemberId(1)), Term(2))];
    let position = Position(end.position.0 + 1);
    writer.tail.publish(vec![Arc::new(Frame { position, revision: end.revision, facts, ..Frame::default() })]);
    wait_until("it learns who leads", || !follow().is_empty());
    let end = writer.tail.end();
    let mut has_tried = false;
    wait_until("it is back from the other", || {
        remote.follow(end, 1 << 20, Duration::from_millis(20)).expect("no transfer is needed");
        assert_eq!(remote.followed().map(|source| source.id), Some(MemberId(1)), "calls keep their route");
        has_tried |= compacted.heartbeats.load(Ordering::SeqCst) > 0;
        has_tried
            && remote.source_view().is_some_and(|view| view.path == [1, 50])
            && compacted.node.service.streams() == 0
    });
}

#[test]
fn a_refused_transfer_waits_longer_each_time_and_spares_the_leader() {
    let writer = Writer::new();
    let leader = Arc::new(AtomicU64::new(1));
    let [leading, full] = [member(&writer, 1, &leader, 4), member(&writer, 2, &leader, 0)];
    let remote = remote(&[&full, &leading]);
    let began = Instant::now();
    wait_until("it has been refused five times", || {
        assert!(remote.transfer_begin().is_err(), "the leader has sent its state");
        full.asked.load(Ordering::SeqCst) > 5
    });
    // These are the shortest pauses between five attempts.
    assert!(began.elapsed() >= Duration::from_millis(50 + 100 + 200 + 400), "{:?}", began.elapsed());
}
