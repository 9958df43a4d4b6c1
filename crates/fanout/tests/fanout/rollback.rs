//! Tests a rollback of the members' disks while fanouts keep running. The history keeps its ID, but new entries reuse
//! old positions.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use prost::Message;
use tailwater_api::etcdserverpb::WatchResponse;
use tailwater_fanout::{Fanout, FanoutConfig, ListQuery, RangeQuery, ReadError, WatchStream};
use tailwater_model::{KeyRange, Revision};
use tailwater_testkit::wait_until;

use crate::support::choice::Choice;
use crate::support::{World, config, watch};

/// Builds a world with one write common to all worlds, followed by `writes` writes in `term`.
fn world(term: u64, writes: usize) -> Arc<World> {
    let world = World::new();
    world.elect(5);
    world.put("both", b"v");
    world.elect(term);
    for i in 0..writes {
        world.put(&format!("{term}/{i}"), b"v");
    }
    world
}

fn keys(fanout: &Fanout) -> Vec<String> {
    let query = RangeQuery { keys_only: true, ..RangeQuery::first(KeyRange::all(), None, 0) };
    let found = fanout.range_here(query).map(|answer| answer.events).unwrap_or_default();
    found.iter().map(|event| String::from_utf8(event.key().to_vec()).unwrap()).collect()
}

fn expected(term: u64, writes: usize) -> Vec<String> {
    let mut keys: Vec<_> = (0..writes).map(|i| format!("{term}/{i}")).chain(["both".to_owned()]).collect();
    keys.sort();
    keys
}

/// Returns a stream's remaining responses and its final status code.
fn rest(stream: &mut WatchStream) -> (Vec<WatchResponse>, i32) {
    let mut bytes = Vec::new();
    wait_until("the stream has ended", || {
        let mut context = Context::from_waker(Waker::noop());
        while let Poll::Ready(piece) = Pin::new(&mut *stream).poll_next(&mut context) {
            match piece {
                Some(piece) => bytes.extend_from_slice(&piece),
                None => return true,
            }
        }
        false
    });
    (decode(&bytes), stream.status().0)
}

/// Starts a watch at each revision, and returns the IDs of those that are cancelled as compacted.
fn cancelled_of(fanout: &Fanout, starts: &[i64]) -> Vec<i64> {
    let (control, mut stream) = fanout.open_stream(None);
    for start in starts {
        control.create(watch(KeyRange::all(), *start), None);
    }
    let Poll::Ready(Some(piece)) = Pin::new(&mut stream).poll_next(&mut Context::from_waker(Waker::noop())) else {
        panic!("the answers are ready");
    };
    let responses = decode(&piece);
    assert_eq!(responses.iter().filter(|it| it.created).count(), starts.len());
    responses.iter().filter(|it| it.canceled && it.compact_revision == 1).map(|it| it.watch_id).collect()
}

fn decode(mut left: &[u8]) -> Vec<WatchResponse> {
    let mut responses = Vec::new();
    while !left.is_empty() {
        let len = u32::from_be_bytes(left[1..5].try_into().unwrap()) as usize;
        responses.push(WatchResponse::decode(&left[5..5 + len]).unwrap());
        left = &left[5 + len..];
    }
    responses
}

#[test]
fn fanout_adopts_the_state_of_rolled_back_members() {
    // The members end up behind the fanout, level with it, or ahead of it.
    for writes in [3, 20, 40] {
        let (old, new) = (world(6, 20), world(7, writes));
        let choice = Choice::new(vec![old.clone(), new.clone()]);
        let fanout = Fanout::start(config(), choice.clone());
        old.settle(&fanout);
        assert_eq!(keys(&fanout), expected(6, 20));
        choice.go(1);
        wait_until("the fanout shows what the members have", || keys(&fanout) == expected(7, writes));
        assert_eq!(fanout.snapshot().cursor.revision.0, new.revision());
        fanout.stop();
    }
}

/// The members have a higher position but a lower revision than the discarded state, and no further writes arrive.
#[test]
fn reads_do_not_wait_for_discarded_revisions() {
    let (old, new) = (world(6, 20), world(7, 3));
    (0..40).for_each(|_| new.tell(vec![]));
    let choice = Choice::new(vec![old.clone(), new.clone()]);
    let fanout = Fanout::start(config(), choice.clone());
    old.settle(&fanout);
    let history_number = fanout.snapshot().history_number;
    choice.go(1);
    wait_until("the fanout shows what the members have", || keys(&fanout) == expected(7, 3));
    assert_eq!(fanout.snapshot().history_number, history_number + 1);
    fanout.stop();
}

#[test]
fn watchers_are_told_to_list_again() {
    let (old, new) = (world(6, 20), world(7, 3));
    let choice = Choice::new(vec![old.clone(), new.clone()]);
    let fanout = Fanout::start(FanoutConfig { stream_chunk_bytes: 1 << 10, ..config() }, choice.clone());
    old.settle(&fanout);
    let (control, mut stream) = fanout.open_stream(None);
    // Use enough watchers that their responses don't fit in one piece.
    let watchers = 300;
    (0..watchers).for_each(|_| control.create(watch(KeyRange::all(), 0), None));
    choice.go(1);
    wait_until("the state is given up", || fanout.snapshot().history_number == 1);
    let (responses, code) = rest(&mut stream);
    let mut open = std::collections::BTreeSet::new();
    for response in &responses {
        let is_new = if response.created {
            open.insert(response.watch_id)
        } else {
            response.canceled && open.remove(&response.watch_id)
        };
        assert!(is_new && (response.created || response.compact_revision == 1), "{response:?}");
    }
    assert_eq!((responses.len(), open.len()), (2 * watchers, 0));
    assert_eq!(code, 14, "the client goes elsewhere, or comes back");
    fanout.stop();
}

/// Regression test: a client whose stream had ended earlier resumed at a future revision, and never heard anything.
#[test]
fn a_watch_that_resumes_in_the_discarded_state_is_told_to_list_again() {
    let (old, new) = (world(6, 20), world(7, 3));
    let choice = Choice::new(vec![old.clone(), new.clone()]);
    let fanout = Fanout::start(config(), choice.clone());
    old.settle(&fanout);
    choice.go(1);
    wait_until("the fanout shows what the members have", || keys(&fanout) == expected(7, 3));
    let starts = [new.revision() + 1, new.revision() + 2, old.revision() + 1, old.revision() + 2];
    assert_eq!(cancelled_of(&fanout, &starts), [1, 2]);
    fanout.stop();
}

/// Regression test: once a restore or a forced cluster was undone, its watchers waited in silence at the members.
#[test]
fn a_watch_from_a_raised_history_is_told_to_list_again() {
    let old = world(6, 20);
    let fanout = Fanout::start(config(), Choice::new(vec![old.clone()]));
    old.settle(&fanout);
    assert_eq!(cancelled_of(&fanout, &[1_000_000, 1_000_000_005, 3_200_000_000_000, i64::MAX]), [1, 2]);
    fanout.stop();
}

/// If a reader's cursor predates the relay's new state, the relay can't know which log that reader has followed.
#[test]
fn a_reader_of_a_relay_takes_the_new_state_too() {
    for (writes, relay_bytes_max) in [(3, 1 << 20), (20, 1 << 20), (40, 1 << 20), (40, 0)] {
        let (old, new) = (world(6, 20), world(7, writes));
        let choice = Choice::new(vec![old.clone(), new.clone()]);
        let relay = Fanout::start(FanoutConfig { relay_bytes_max, ..config() }, choice.clone());
        old.settle(&relay);
        let reader = Fanout::start(config(), relay.source());
        old.settle(&reader);
        choice.go(1);
        wait_until("the reader shows what the members have", || keys(&reader) == expected(7, writes));
        new.put("later", b"v");
        new.settle(&reader);
        assert_eq!(keys(&reader).len(), writes + 2);
        assert_eq!(reader.snapshot().cursor.revision, Revision(new.revision()));
        [reader, relay].iter().for_each(Fanout::stop);
    }
}

/// The list's revision exists in both the old and the new state, but with different keys.
#[test]
fn a_streamed_list_ends_at_a_rollback() {
    let (old, new) = (world(6, 20), world(7, 20));
    let choice = Choice::new(vec![old.clone(), new]);
    let fanout = Fanout::start(config(), choice.clone());
    old.settle(&fanout);
    let query = ListQuery { range: KeyRange::all(), revision: None, limit: 0, keys_only: false, count_only: false };
    let mut list = fanout.list(query).unwrap();
    choice.go(1);
    wait_until("the fanout shows what the members have", || keys(&fanout) == expected(7, 20));
    let polled = list.poll_chunk(&mut Context::from_waker(Waker::noop()));
    assert!(matches!(polled, Poll::Ready(Err(ReadError::Stopped))));
    fanout.stop();
}
