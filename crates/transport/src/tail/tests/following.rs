//! Compares a remote source with a local one, over loopback.

use std::io::{Read as _, Write as _};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use tailwater_api::tail as wire;
use tailwater_model::{
    History, HistoryError, HistoryPoint, KeyRange, Member, MemberId, Needed, Source, SourceError, StateQuery, TailError,
};
use tailwater_testkit::time_limit;

use super::*;
use crate::LinkConfig;
use crate::led::find_led;
use crate::tail::codec;

fn remote(nodes: &[&Node]) -> RemoteSource {
    let mut config = RemoteSourceConfig::new(nodes.iter().map(|node| node.url()).collect(), MemberId(50));
    config.link.backoff = (Duration::from_millis(1), Duration::from_millis(20));
    RemoteSource::new(config).unwrap()
}

/// Retries until the source is reachable.
fn ask<T>(mut ask: impl FnMut() -> Result<T, SourceError>) -> T {
    let begin = Instant::now();
    loop {
        match ask() {
            Ok(answer) => return answer,
            Err(SourceError::Unavailable(reason)) => assert!(begin.elapsed() < Duration::from_secs(20), "{reason}"),
            Err(error) => panic!("{error}"),
        }
    }
}

fn follow_to(source: &dyn Source, mut cursor: Cursor, end: Cursor) -> (Cursor, Vec<Arc<Event>>) {
    let mut events = Vec::new();
    wait_until("the reader has come to the end", || {
        for frame in source.follow(cursor, 1 << 20, Duration::from_millis(50)).unwrap() {
            events.extend(frame.events.iter().cloned());
            cursor = Cursor { revision: frame.revision, position: frame.position, ..cursor };
        }
        cursor.position >= end.position
    });
    (cursor, events)
}

fn begin() -> Cursor {
    Cursor { history: HISTORY, revision: Revision(1), position: Position(0), ..Cursor::default() }
}

#[test]
fn large_and_small_records_arrive_complete_and_in_order() {
    let mut writer = Writer::new();
    let node = Node::start(&writer, TailServiceConfig::default());
    let remote = remote(&[&node]);
    let keys: Vec<String> = (0..3000).map(|n| format!("large/{n:04}")).collect();
    let value = vec![1; 2000];
    writer.fill(50, 10);
    writer.write(&keys.iter().map(|key| (key.as_str(), Some(&value[..]))).collect::<Vec<_>>());
    writer.fill(50, 10);
    let (cursor, events) = follow_to(&remote, begin(), writer.tail.end());
    assert_eq!(cursor, writer.tail.end());
    let (_, local) = follow_to(&writer.source(), begin(), writer.tail.end());
    assert!(events == local && events.len() == 3100, "{} events", events.len());
    // New writes arrive immediately.
    writer.fill(1, 10);
    assert_eq!(follow_to(&remote, cursor, writer.tail.end()).1.len(), 1);
    assert!(remote.source_view().is_some_and(|view| view.path == [1, 50]));
}

#[test]
fn timed_a_stale_source_is_kept_until_there_is_a_better_one() {
    let mut writer = Writer::new();
    writer.fill(10, 10);
    let old = Node::start_with(&writer, TailServiceConfig::default(), || SourceView {
        path: vec![1],
        age: Duration::from_secs(60),
        ..Default::default()
    });
    let view = || SourceView { path: vec![2], age: Duration::ZERO, ..Default::default() };
    let other = Node::start_with(&writer, TailServiceConfig::default(), view);
    let ready = Arc::new(AtomicBool::new(false));
    let told = ready.clone();
    other.own.describe_with(move || {
        let node = NodeReport { path: vec![2], ready: told.load(Ordering::SeqCst), ..Default::default() };
        ClusterReport { node, leader: Some(MemberId(9)), ..Default::default() }
    });
    let remote = remote(&[&old, &other]);
    let path = || remote.source_view().map(|view| view.path).unwrap_or_default();
    let (mut cursor, begun) = (begin(), Instant::now());
    while begun.elapsed() < Duration::from_millis(1500) {
        writer.fill(1, 10);
        let (reached, events) = follow_to(&remote, cursor, writer.tail.end());
        assert!(!events.is_empty());
        cursor = reached;
        assert_eq!(path(), [1, 50]);
        assert!(remote.silence().is_some_and(|silence| silence < time_limit(Duration::from_secs(1))));
    }
    ready.store(true, Ordering::SeqCst);
    wait_until("the better source is followed", || {
        writer.fill(1, 10);
        let (reached, events) = follow_to(&remote, cursor, writer.tail.end());
        assert!(!events.is_empty());
        cursor = reached;
        path() == [2, 50]
    });
}

#[test]
fn a_source_that_takes_long_to_answer_does_not_hold_up_the_next() {
    let mut writer = Writer::new();
    writer.fill(1, 10);
    let hung = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let node = Node::start(&writer, TailServiceConfig::default());
    let urls = vec![format!("http://{}", hung.local_addr().unwrap()), node.url()];
    let mut config = RemoteSourceConfig::new(urls, MemberId(50));
    (config.silence_max, config.link.keepalive_timeout) = (Duration::from_secs(3600), Duration::from_secs(3600));
    assert_eq!(follow_to(&RemoteSource::new(config).unwrap(), begin(), writer.tail.end()).1.len(), 1);
}

#[test]
fn finds_members_that_still_have_a_leader() {
    let writer = Writer::new();
    let node = Node::start(&writer, TailServiceConfig::default());
    let leader = Arc::new(AtomicU64::new(3));
    let told = leader.clone();
    node.own.describe_with(move || {
        let leader = Some(MemberId(told.load(Ordering::SeqCst))).filter(|leader| leader.0 != 0);
        ClusterReport { node: NodeReport { id: MemberId(2), ..Default::default() }, leader, ..Default::default() }
    });
    let member = |id, url: String| Member { id: MemberId(id), peer_urls: vec![url], ..Default::default() };
    // The last member's address now belongs to a different member.
    let members = [member(1, node.url()), member(2, node.url()), member(4, node.url())];
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let find = |patience| {
        let link = LinkConfig::default();
        runtime.block_on(find_led(&members, MemberId(1), 0, &link, patience))
    };
    assert_eq!(find(Duration::ZERO), Some((members[1].clone(), MemberId(3))));
    leader.store(0, Ordering::SeqCst);
    assert_eq!(find(Duration::from_secs(60)), None, "at once");
}

#[test]
fn a_transfer_is_resumed_by_key_at_another_source() {
    let mut writer = Writer::new();
    for n in 0..600 {
        writer.write(&[(&format!("key/{n:04}"), Some(&[7; 10_000]))]);
    }
    let nodes =
        [Node::start(&writer, TailServiceConfig::default()), Node::start(&writer, TailServiceConfig::default())];
    let remote = remote(&[&nodes[0], &nodes[1]]);
    let (at, _) = ask(|| remote.transfer_begin());
    assert_eq!(at, writer.tail.end());
    let [first, _second] = nodes;
    let mut first = Some(first);
    let (mut events, mut after, mut calls) = (Vec::new(), None::<Bytes>, 0);
    loop {
        let chunk = ask(|| remote.transfer(&KeyRange::all(), after.as_ref(), 1 << 20));
        events.extend(chunk.events);
        calls += 1;
        if calls == 2 {
            first.take();
            // This write is newer than both the starting cursor and the first source's last revision.
            writer.write(&[("key/0599", Some(b"newer"))]);
        }
        after = chunk.resume_after;
        if after.is_none() {
            break;
        }
    }
    assert!(calls > 4, "{calls} calls");
    let live = writer.log.live(&KeyRange::all(), None, usize::MAX, None).unwrap().events;
    assert_eq!(events, live);
    assert_eq!(remote.transfer_end(), writer.log.state().revision);
}

#[test]
fn a_transfer_in_any_order_is_resumed_at_a_member_that_has_merged() {
    let mut writers = [Writer::new(), Writer::new()];
    for (writer, n) in (0..2).flat_map(|writer| (0..4000).map(move |n| (writer, n))) {
        writers[writer].write(&[(&format!("key/{:04}", n * 7 % 3000), Some(&[7; 10_000]))]);
    }
    let [first, second] = [0, 1].map(|at| Node::start(&writers[at], TailServiceConfig::default()));
    let remote = remote(&[&first, &second]).in_any_order();
    writers[1].compact(3000);
    ask(|| remote.transfer_begin());
    let (mut first, mut events, mut after) = (Some(first), Vec::new(), None::<Bytes>);
    loop {
        let chunk = ask(|| remote.transfer(&KeyRange::all(), after.as_ref(), 1 << 20));
        events.extend(chunk.events);
        first.take_if(|_| events.len() > 300);
        after = chunk.resume_after;
        if after.is_none() {
            break;
        }
    }
    assert!(events.len() < 3300 && !events.is_sorted_by(|one, next| one.key() < next.key()), "{}", events.len());
    events.sort_by(|one, other| one.key().cmp(other.key()));
    events.dedup();
    assert!(events == writers[0].log.live(&KeyRange::all(), None, usize::MAX, None).unwrap().events);
}

#[test]
fn history_is_merged_as_soon_as_the_reader_of_a_transfer_follows() {
    let mut writer = Writer::new();
    writer.fill(100, 10);
    let node = Node::start(&writer, TailServiceConfig::default());
    let remote = remote(&[&node]);
    let (mut cursor, _) = ask(|| remote.transfer_begin());
    let mut after = None;
    loop {
        after = ask(|| remote.transfer(&KeyRange::all(), after.as_ref(), 1 << 20)).resume_after;
        if after.is_none() {
            break;
        }
    }
    writer.fill(50, 10);
    writer.compact(140);
    assert_eq!(writer.log.state().merge_point, Revision(0), "the reader needs what comes behind the transfer");
    while cursor != writer.tail.end() {
        let frames = remote.follow(cursor, 1 << 20, Duration::from_secs(9)).unwrap();
        let last = frames.last().expect("there is more");
        cursor = Cursor { position: last.position, revision: last.revision, ..cursor };
    }
    wait_until("the log is folded", || {
        writer.compact(140);
        writer.log.state().merge_point == Revision(139)
    });
    drop(node);
}

#[test]
fn a_transfer_that_no_source_can_resume_must_restart() {
    let mut writer = Writer::new();
    for n in 0..400 {
        writer.write(&[(&format!("key/{n:04}"), Some(&[7; 10_000]))]);
    }
    let mut nodes = vec![Node::start(&writer, TailServiceConfig::default())];
    nodes.push(Node::start(&writer, TailServiceConfig::default()));
    let remote = remote(&[&nodes[0], &nodes[1]]);
    ask(|| remote.transfer_begin());
    let chunk = ask(|| remote.transfer(&KeyRange::all(), None, 1 << 20));
    drop(nodes.remove(0));
    writer.fill(50, 10);
    // The first source releases its hold when the transfer's thread exits.
    wait_until("the log is folded", || {
        writer.compact(440);
        writer.log.state().merge_point == Revision(439)
    });
    let since = Instant::now();
    let failed = loop {
        match remote.transfer(&KeyRange::all(), chunk.resume_after.as_ref(), 1 << 20) {
            Err(SourceError::Restart(reason)) => break reason,
            Ok(_) | Err(SourceError::Unavailable(_)) => assert!(since.elapsed() < Duration::from_secs(20)),
            Err(error) => panic!("{error}"),
        }
    };
    assert!(failed.contains("has compacted the revision"), "{failed}");
    let behind =
        remote.follow(Cursor { revision: Revision(9), position: Position(8), ..begin() }, 1, Duration::from_secs(9));
    assert!(matches!(behind, Err(TailError::Behind(_))), "{behind:?}");
    let other = remote.follow(Cursor { history: HistoryId(1), ..writer.tail.end() }, 1, Duration::from_secs(9));
    assert!(matches!(other, Err(TailError::OtherHistory)), "{other:?}");
}

#[test]
fn remote_history_matches_local_and_is_refused_if_incomplete() {
    let mut writer = Writer::new();
    writer.fill(300, 500);
    writer.compact(100);
    let node = Node::start(&writer, TailServiceConfig::default());
    let (remote, local) = (remote(&[&node]), writer.source());
    let range = KeyRange::Span(Bytes::from_static(b"key/1"), Bytes::from_static(b"key/3"));
    for (ranges, with_prev, bytes_max) in
        [(vec![], true, 4000), (vec![range.clone()], false, 1 << 30), (vec![range], true, 100)]
    {
        let mut point = Some(HistoryPoint { revision: Revision(100), sub: 0 });
        while let Some(from) = point {
            let read = |source: &dyn History| source.read(&ranges, from, Revision(290), with_prev, bytes_max).unwrap();
            let (there, here) = (read(&remote), read(&local));
            let flat = |chunk: &tailwater_model::HistoryChunk| -> Vec<_> {
                chunk.events.iter().map(|found| (found.event.clone(), found.prev.clone())).collect()
            };
            assert_eq!(flat(&there), flat(&here));
            assert_eq!((there.next, there.compacted), (here.next, here.compacted));
            point = there.next;
        }
    }
    let from = HistoryPoint { revision: Revision(99), sub: 0 };
    let below = remote.read(&[], from, Revision(290), false, 1000);
    assert!(matches!(below, Err(HistoryError::Compacted(Revision(100)))), "{below:?}");
    let from = HistoryPoint { revision: Revision(200), sub: 0 };
    let ahead = remote.read(&[], from, Revision(9999), false, 1000);
    assert!(matches!(ahead, Err(HistoryError::Unavailable(_))), "what is not there yet is not left out: {ahead:?}");
}

#[test]
fn a_remote_state_leaves_out_unchanged_keys() {
    let mut writer = Writer::new();
    writer.fill(300, 500);
    let node = Node::start(&writer, TailServiceConfig::default());
    let (remote, local) = (remote(&[&node]), writer.source());
    let (at, until) = (Revision(250), Revision(253));
    let query = StateQuery { keys_max: 999, ..StateQuery::new(KeyRange::all(), at, 1 << 20) };
    let changed = remote.changed_state_at(&query, until).unwrap().events;
    assert_eq!(changed, local.changed_state_at(&query, until).unwrap().events);
    assert!((1..remote.state_at(&query).unwrap().events.len()).contains(&changed.len()));
}

#[test]
fn a_remote_state_leaves_out_what_the_reader_does_not_need() {
    let mut writer = Writer::new();
    writer.fill(300, 500);
    let node = Node::start(&writer, TailServiceConfig::default());
    let (remote, local) = (remote(&[&node]), writer.source());
    let all = StateQuery::new(KeyRange::all(), Revision(250), 1 << 20);
    let whole = remote.state_at(&all).unwrap().events;
    let some = whole.iter().step_by(2).map(|event| Bytes::copy_from_slice(event.key())).collect();
    for needed in [Needed::Keys, Needed::LastKeys(1), Needed::Only(some)] {
        let query = StateQuery { needed, ..all.clone() };
        let events = remote.state_at(&query).unwrap().events;
        assert_eq!(events, local.state_at(&query).unwrap().events);
        assert!(!events.is_empty() && events != whole);
    }
}

#[test]
fn an_older_remote_state_matches_local_and_is_refused_if_compacted() {
    let mut writer = Writer::new();
    writer.fill(300, 500);
    writer.compact(100);
    let node = Node::start(&writer, TailServiceConfig::default());
    let (remote, local) = (remote(&[&node]), writer.source());
    let state = |source: &dyn History, query: &StateQuery| {
        let chunk = source.state_at(query)?;
        Ok::<_, HistoryError>((chunk.events, chunk.resume_after, chunk.rest))
    };
    for (range, at, keys_max, bytes_max) in [
        (KeyRange::all(), 100, usize::MAX, 3000),
        (KeyRange::all(), 250, 3, 1 << 20),
        (KeyRange::Span(Bytes::from_static(b"key/1"), Bytes::from_static(b"key/3")), 177, usize::MAX, 1 << 30),
        (KeyRange::all(), 177, 0, 1000),
    ] {
        let at = Revision(at);
        let mut query = StateQuery { keys_max, count: true, ..StateQuery::new(range, at, bytes_max) };
        loop {
            let (there, here) = (state(&remote, &query).unwrap(), state(&local, &query).unwrap());
            assert_eq!(there, here);
            query.after = there.1;
            if query.after.is_none() || keys_max == 0 {
                break;
            }
        }
    }
    let mut query = StateQuery { keys_max: 9, ..StateQuery::new(KeyRange::all(), Revision(99), 9) };
    let below = state(&remote, &query);
    assert!(matches!(below, Err(HistoryError::Compacted(Revision(100)))), "{below:?}");
    query.at = Revision(9999);
    let ahead = state(&remote, &query);
    assert!(matches!(ahead, Err(HistoryError::Unavailable(_))), "what is not there yet is not left out: {ahead:?}");
}

#[test]
fn a_filtered_reader_gets_progress_when_nothing_matches() {
    let mut writer = Writer::new();
    writer.fill(100, 10);
    let node = Node::start(&writer, TailServiceConfig::default());
    let mut config = RemoteSourceConfig::new(vec![node.url()], MemberId(50));
    let range = KeyRange::Span(Bytes::from_static(b"other/"), Bytes::from_static(b"other0"));
    config.ranges = vec![range.clone()];
    let remote = RemoteSource::new(config).unwrap();
    let (_, events) = follow_to(&remote, begin(), writer.tail.end());
    assert!(events.is_empty());
    writer.write(&[("key/99", Some(b"x")), ("other/1", Some(b"y"))]);
    writer.fill(3, 10);
    let (cursor, events) = follow_to(&remote, begin(), writer.tail.end());
    assert_eq!(cursor, writer.tail.end());
    assert_eq!(events.iter().map(|event| event.key()).collect::<Vec<_>>(), [b"other/1"]);
    ask(|| remote.transfer_begin());
    let chunk = ask(|| remote.transfer(&range, None, 1 << 20));
    assert_eq!(chunk.events.iter().map(|event| event.key()).collect::<Vec<_>>(), [b"other/1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_that_does_not_read_costs_its_source_one_message() {
    let mut writer = Writer::new();
    let node = Node::start(&writer, TailServiceConfig::default());
    let channel = crate::connect(&node.url(), &LinkConfig::default()).await.unwrap();
    let mut client = uplink::client(channel);
    let request = wire::FollowRequest {
        protocol_version: codec::PROTOCOL_VERSION,
        cursor: Some(codec::cursor_out(begin())),
        ..Default::default()
    };
    let stalled = client.follow(request).await.unwrap().into_inner();
    let written = tokio::task::spawn_blocking(move || {
        // Each frame is a megabyte. The events' reference counts show which frames the source still holds.
        let value = vec![1; 1 << 20];
        let mut weak = Vec::new();
        for n in 0..40 {
            writer.write(&[(&format!("key/{n}"), Some(&value))]);
            let Cursor { position, revision, .. } = writer.tail.end();
            let before =
                Cursor { position: Position(position.0 - 1), revision: Revision(revision.0 - 1), ..writer.tail.end() };
            let frames = writer.tail.read(before, 1);
            weak.push(Arc::downgrade(&frames.unwrap()[0].events[0]));
            std::thread::sleep(Duration::from_millis(5));
        }
        std::thread::sleep(Duration::from_millis(200));
        let held = weak.iter().filter(|weak| weak.strong_count() > 0).count();
        // The in-memory tail keeps the newest frame, and the stream may hold the frame that it is sending.
        assert!(held <= 3, "{held} frames are held");
        writer
    });
    let writer = written.await.unwrap();
    // The reader resumes and has missed nothing.
    let mut stream = stalled;
    let mut assembly = crate::tail::pieces::Assembly::new(begin(), true, tailwater_model::Term(0));
    let mut events = 0;
    while assembly.cursor().position < writer.tail.end().position {
        let message = stream.message().await.unwrap().unwrap();
        assert!(message.resync.is_none());
        events += assembly.add(message.frames).unwrap().iter().map(|frame| frame.events.len()).sum::<usize>();
    }
    assert_eq!(events, 40);
}

#[tokio::test(flavor = "multi_thread")]
async fn excess_and_incompatible_readers_are_refused() {
    let writer = Writer::new();
    let config = TailServiceConfig { followers_max: 1, cluster_id: 5, ..TailServiceConfig::default() };
    let node = Node::start(&writer, config);
    let channel = crate::connect(&node.url(), &LinkConfig::default()).await.unwrap();
    let mut client = uplink::client(channel);
    let request = |protocol_version| wire::FollowRequest {
        protocol_version,
        cursor: Some(codec::cursor_out(begin())),
        ..Default::default()
    };
    let other = client.follow(request(9)).await.err().unwrap();
    assert_eq!(other.code(), tonic::Code::FailedPrecondition);
    let unlisted = wire::FollowRequest { cluster_id: 6, ..request(codec::PROTOCOL_VERSION) };
    let other = client.follow(unlisted).await.err().unwrap();
    assert!(other.message().contains("of cluster 5"), "{other}");
    let first = client.follow(request(codec::PROTOCOL_VERSION)).await.unwrap();
    let second = client.follow(request(codec::PROTOCOL_VERSION)).await.err().unwrap();
    assert_eq!(second.code(), tonic::Code::ResourceExhausted);
    drop(first);
    let mut again = client.follow(request(codec::PROTOCOL_VERSION)).await;
    for _ in 0..200 {
        if again.is_ok() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
        again = client.follow(request(codec::PROTOCOL_VERSION)).await;
    }
    let mut stream = again.unwrap().into_inner();
    node.service.stop();
    let ended = loop {
        match stream.message().await {
            Ok(Some(_)) => {}
            Ok(None) => break tonic::Code::Unavailable,
            Err(status) => break status.code(),
        }
    };
    assert_eq!(ended, tonic::Code::Unavailable);
}

/// A row size above the message limit of released versions, which got permanently stuck on such a row.
const LARGE_BYTES: usize = 65 << 20;

#[test]
fn a_large_value_is_followed_transferred_and_read_again() {
    let mut writer = Writer::new();
    let node = Node::start(&writer, TailServiceConfig::default());
    let remote = remote(&[&node]);
    writer.fill(3, 10);
    writer.write(&[("large", Some(&vec![7; LARGE_BYTES]))]);
    writer.fill(3, 10);
    let (_, events) = follow_to(&remote, begin(), writer.tail.end());
    assert_eq!(events.iter().map(|event| event.value().len()).max(), Some(LARGE_BYTES));
    ask(|| remote.transfer_begin());
    let (mut after, mut largest) = (None, 0);
    loop {
        let chunk = ask(|| remote.transfer(&KeyRange::all(), after.as_ref(), 1 << 20));
        largest = largest.max(chunk.events.iter().map(|event| event.value().len()).max().unwrap_or(0));
        match chunk.resume_after {
            Some(resume_after) => after = Some(resume_after),
            None => break,
        }
    }
    assert_eq!(largest, LARGE_BYTES);
}

#[test]
fn users_and_roles_are_followed_however_large_they_are() {
    let writer = Writer::new();
    let node = Node::start(&writer, TailServiceConfig::default());
    let remote = remote(&[&node]);
    let user = |_| tailwater_api::authpb::User { name: vec![b'u'; LARGE_BYTES / 50], ..Default::default() };
    let users = (0..50).map(user).map(|user| Bytes::from(prost::Message::encode_to_vec(&user))).collect();
    let facts = vec![Fact::Auth(tailwater_model::AuthFacts { users, ..Default::default() })];
    let end = Cursor { position: Position(1), ..writer.tail.end() };
    writer.tail.publish(vec![Arc::new(Frame {
        position: end.position,
        revision: end.revision,
        facts,
        ..Frame::default()
    })]);
    follow_to(&remote, begin(), end);
    let (_, facts) = ask(|| remote.transfer_begin());
    let is_whole = |fact: &Fact| matches!(fact, Fact::Auth(auth) if auth.users.len() == 50);
    assert!(facts.iter().any(is_whole));
}

/// Relays need the auth secrets. A reader without the cluster ID is not part of the cluster, so it doesn't get them.
#[test]
fn only_nodes_that_need_auth_secrets_get_them() {
    let writer = Writer::new();
    let node = Node::start(&writer, TailServiceConfig::default());
    let user = tailwater_api::authpb::User { name: "u".into(), password: "the hash".into(), ..Default::default() };
    let auth = tailwater_model::AuthFacts {
        users: vec![prost::Message::encode_to_vec(&user).into()],
        token_secret: "the secret".into(),
        ..Default::default()
    };
    let end = Cursor { position: Position(1), ..writer.tail.end() };
    writer.tail.publish(vec![Arc::new(Frame {
        position: end.position,
        revision: end.revision,
        facts: vec![Fact::Auth(auth.clone())],
        ..Frame::default()
    })]);
    for (cluster_id, without_secrets, gets_secrets) in [(7, false, true), (7, true, false), (0, false, false)] {
        let config = RemoteSourceConfig {
            cluster_id,
            without_secrets,
            ..RemoteSourceConfig::new(vec![node.url()], MemberId(50))
        };
        let remote = RemoteSource::new(config).unwrap();
        let is_auth = |fact: &Fact| matches!(fact, Fact::Auth(_));
        let (_, begun) = ask(|| remote.transfer_begin());
        let mut followed = Vec::new();
        wait_until("users are told", || {
            let frames = remote.follow(begin(), 1 << 20, Duration::from_millis(50)).unwrap();
            followed.extend(frames.iter().flat_map(|frame| frame.facts.clone()).filter(is_auth));
            !followed.is_empty()
        });
        for told in [begun.into_iter().find(is_auth).unwrap(), followed.remove(0)] {
            assert_eq!(told == Fact::Auth(auth.clone()), gets_secrets, "{told:?}");
            assert_eq!(format!("{told:?}").contains("the secret"), gets_secrets, "{told:?}");
        }
    }
}

/// Proxies connections to `node` and throttles its responses to 4 MiB/s.
fn slow_way(node: &Node) -> String {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let (url, to) = (format!("http://{}", listener.local_addr().unwrap()), node.address);
    std::thread::spawn(move || {
        for reader in listener.incoming() {
            let (mut reader, mut source) = (reader.unwrap(), std::net::TcpStream::connect(to).unwrap());
            let (mut asks, mut asked) = (reader.try_clone().unwrap(), source.try_clone().unwrap());
            std::thread::spawn(move || drop(std::io::copy(&mut asks, &mut asked)));
            std::thread::spawn(move || {
                let mut piece = vec![0; 64 << 10];
                while let Ok(bytes @ 1..) = source.read(&mut piece)
                    && reader.write_all(&piece[..bytes]).is_ok()
                {
                    std::thread::sleep(Duration::from_micros(bytes as u64 / 4));
                }
            });
        }
    });
    url
}

#[test]
fn a_source_does_not_time_out_while_sending_a_large_message() {
    let mut writer = Writer::new();
    let node = Node::start(&writer, TailServiceConfig::default());
    let mut config = RemoteSourceConfig::new(vec![slow_way(&node)], MemberId(50));
    // Sending the value takes twice this long.
    config.silence_max = Duration::from_secs(1);
    let remote = RemoteSource::new(config).unwrap();
    writer.write(&[("large", Some(&vec![7; 8 << 20]))]);
    assert_eq!(follow_to(&remote, begin(), writer.tail.end()).1.len(), 1);
}

/// A restarted member replays its log, and learns of the leader before it has caught up with its readers.
#[test]
fn a_reader_ahead_of_its_source_learns_who_leads() {
    let mut writer = Writer::new();
    writer.fill(5, 10);
    let node = Node::start(&writer, TailServiceConfig::default());
    let remote = remote(&[&node]);
    let mut cursor = Cursor { revision: Revision(9), position: Position(8), ..begin() };
    // The stream only opens while the reader is polling.
    wait_until("the reader is served", || {
        assert_eq!(remote.follow(cursor, 1 << 20, Duration::from_millis(20)).unwrap().len(), 0);
        node.service.streams() == 1
    });
    let leader = Fact::Leader(Some(MemberId(2)), tailwater_model::Term(7));
    let Cursor { position, revision, .. } = writer.tail.end();
    writer.tail.publish(vec![Arc::new(Frame { position, revision, facts: vec![leader.clone()], ..Frame::default() })]);
    // Give the serving thread time to poll between the two steps.
    std::thread::sleep(Duration::from_millis(50));
    writer.fill(5, 10);
    let mut facts = Vec::new();
    wait_until("the reader knows the leader", || {
        for frame in remote.follow(cursor, 1 << 20, Duration::from_millis(50)).unwrap() {
            facts.extend(frame.facts.iter().cloned());
            cursor = Cursor { revision: frame.revision, position: frame.position, ..cursor };
        }
        facts.contains(&leader)
    });
}

/// The source is at position 5 and the reader at 8. Their terms say nothing.
#[test]
fn a_reader_ahead_of_its_source_starts_again_only_if_the_leader_lacks_its_entries() {
    for (committed, is_lost) in [(5, true), (7, true), (8, false), (4, false)] {
        let mut writer = Writer::new();
        writer.fill(5, 10);
        let node = Node::start(&writer, TailServiceConfig::default());
        let remote = remote(&[&node]);
        let cursor = Cursor { revision: Revision(9), position: Position(8), ..begin() };
        let follow = || remote.follow(cursor, 1 << 20, Duration::from_millis(20));
        wait_until("the reader is served", || follow().unwrap().is_empty() && node.service.streams() == 1);
        node.own.committed.set(Position(committed)).unwrap();
        if is_lost {
            wait_until("the reader is told", || matches!(follow(), Err(TailError::OtherHistory)));
        } else {
            assert!((0..20).all(|_| follow().unwrap().is_empty()), "{committed}");
        }
    }
}
