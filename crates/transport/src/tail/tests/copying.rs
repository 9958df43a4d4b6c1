//! Tests for copying a member's state over the network.

use tailwater_eventlog::CopyPoint;
use tailwater_model::{KeyRange, MemberId, Source as _};

use super::*;
use crate::LinkConfig;
use crate::endpoint::Received;
use crate::slow_link::SlowLink;
use crate::tail::copy_counting;

fn copy_config() -> CopyConfig {
    let link = LinkConfig { backoff: (Duration::from_millis(1), Duration::from_millis(20)), ..LinkConfig::default() };
    CopyConfig { link, silence_max: Duration::from_secs(5), ..CopyConfig::new(MemberId(5)) }
}

fn receiver() -> (EventLog, tempfile::TempDir) {
    let dir = tempfile::tempdir().unwrap();
    (EventLog::open(&config(dir.path())).unwrap().0, dir)
}

/// Asserts that the copy matches the original byte for byte, at and above the compacted revision.
fn assert_equal(copy: &EventLog, index: &KeyIndex, writer: &Writer) {
    let state = copy.state();
    let from = (Revision(state.compacted.0.max(2) - 1), u32::MAX);
    let rows = |log: &EventLog| log.copy_log(HISTORY, from, usize::MAX).unwrap().rows;
    let (copied, original) = (rows(copy), rows(&writer.log));
    assert!(original.starts_with(&copied) && !copied.is_empty());
    let live = |log: &EventLog| log.live(&KeyRange::all(), None, usize::MAX, None).unwrap().events;
    if state.revision == writer.log.state().revision {
        assert_eq!(live(copy), live(&writer.log));
    }
    assert_eq!(index.count(&KeyRange::all(), state.revision), live(copy).len());
    let own = copy.state_get(b"revision").unwrap().unwrap();
    assert_eq!(own, state.revision.to_string(), "the machine's state belongs to the numbers");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_shows_progress_within_a_large_message() {
    let mut writer = Writer::new();
    writer.fill(1, 500_000);
    let node = Node::start(&writer, TailServiceConfig::default());
    let ((target, _dir), link) = (receiver(), SlowLink::to(&node.url()).await);
    let (urls, arrived) = ([link.url.clone()], Received::default());
    let config = CopyConfig { silence_max: Duration::from_secs(2), attempts_max: 1, ..copy_config() };
    let progress = parking_lot::Mutex::default();
    let copying = copy_counting(&urls, target.staging().unwrap(), Position(1), &config, arrived.clone(), &progress);
    let (staged, ()) = tokio::join!(copying, async {
        link.pass(100_000).await;
        tailwater_testkit::until("a part came", async || arrived.bytes() > 0).await;
        link.pass(420_000).await;
    });
    assert_equal(&target, &target.replace(staged.unwrap()).unwrap(), &writer);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_during_writes_reaches_the_requested_position() {
    let mut writer = Writer::new();
    writer.fill(800, 3000);
    writer.compact(600);
    writer.fill(100, 3000);
    let node = Node::start(&writer, TailServiceConfig::default());
    let (target, _dir) = receiver();
    let wanted = Position(writer.log.state().applied.0 + 200);
    let (url, staging) = (node.url(), target.staging().unwrap());
    let copying = tokio::spawn(async move { copy_member_state(&[url], staging, wanted, &copy_config()).await });
    let mut writer = tokio::task::spawn_blocking(move || {
        for _ in 0..300 {
            writer.fill(1, 100);
            std::thread::sleep(Duration::from_millis(1));
        }
        writer
    })
    .await
    .unwrap();
    let staged = copying.await.unwrap().unwrap();
    assert!(staged.state().applied >= wanted);
    let index = target.replace(staged).unwrap();
    assert_equal(&target, &index, &writer);
    // Folding resumes as soon as the copy is complete.
    let merged = writer.log.state().revision.0 - 1;
    writer.compact(merged);
    wait_until("the source folds", || writer.log.merge_step(1000).unwrap() == tailwater_eventlog::MergeProgress::Done);
    drop(node);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cancelled_copy_resumes_at_another_source_after_the_first_dies() {
    let mut writer = Writer::new();
    writer.fill(3000, 5000);
    writer.compact(700);
    let first = Node::start(&writer, TailServiceConfig::default());
    let (target, _dir) = receiver();
    let staging = target.staging().unwrap();
    let state = writer.log.state();
    let point = CopyPoint { history: HISTORY, merge_point: state.merge_point, compacted: state.compacted };
    {
        let (urls, config, progress) = ([first.url()], copy_config(), parking_lot::Mutex::default());
        // The source never reaches this position, so the copy can't complete.
        let beyond = Position(state.applied.0 + 1);
        let copying = copy_counting(&urls, staging, beyond, &config, Received::default(), &progress);
        // This is about twice what the receiver holds only in memory.
        let has_enough = async || progress.lock().as_ref().is_some_and(|progress| progress.done() > 8 << 20);
        tokio::select! {
            _ = copying => panic!("the copy ended"),
            () = tailwater_testkit::until("most rows came", has_enough) => {}
        }
    }
    // A blocking task may still be writing, and releases the copy a moment later.
    let mut reopened = None;
    wait_until("the copy is free", || {
        reopened = target.staging().ok();
        reopened.is_some()
    });
    let staging = reopened.unwrap();
    assert_eq!(staging.point(), point);
    let begun = staging.complete();
    assert!(begun > Revision(700), "much of it is there: {begun}");
    let second = Node::start(&writer, TailServiceConfig::default());
    let urls = [first.url(), second.url()];
    drop(first);
    let staged = copy_member_state(&urls, staging, Position(1), &copy_config()).await.unwrap();
    let index = target.replace(staged).unwrap();
    assert_equal(&target, &index, &writer);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_restarts_if_the_source_has_merged_further() {
    let mut writer = Writer::new();
    writer.fill(300, 1000);
    writer.compact(100);
    let (target, _dir) = receiver();
    let mut staging = target.staging().unwrap();
    {
        let hold = writer.log.copy_begin(Duration::from_secs(9));
        staging.begin(hold.point()).unwrap();
        let rows = writer.log.copy_base(hold.point(), None, 5000).unwrap();
        staging.add_base(&rows, false).unwrap();
    }
    writer.compact(200);
    let node = Node::start(&writer, TailServiceConfig::default());
    let staged = copy_member_state(&[node.url()], staging, Position(1), &copy_config()).await.unwrap();
    assert_eq!(staged.state().merge_point, Revision(199));
    let index = target.replace(staged).unwrap();
    assert_equal(&target, &index, &writer);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_without_a_source_reports_the_cause() {
    let (target, _dir) = receiver();
    let config = CopyConfig { attempts_max: 3, ..copy_config() };
    let staging = target.staging().unwrap();
    let failed = copy_member_state(&["http://127.0.0.1:1".to_owned()], staging, Position(1), &config).await;
    let failed = failed.err().unwrap().to_string();
    assert!(failed.contains("http://127.0.0.1:1"), "{failed}");
    // A member without any data can't serve as a source.
    let empty = Writer::new();
    let node = Node::start(&empty, TailServiceConfig::default());
    let staging = target.staging().unwrap();
    let failed = copy_member_state(&[node.url()], staging, Position(1), &config).await.err().unwrap().to_string();
    assert!(failed.contains("no data to copy"), "{failed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_switches_from_a_source_stuck_below_the_position() {
    let (mut behind, mut ahead) = (Writer::new(), Writer::new());
    behind.fill(100, 100);
    ahead.fill(200, 100);
    let nodes = [&behind, &ahead].map(|writer| Node::start(writer, TailServiceConfig::default()));
    let (target, _dir) = receiver();
    let urls = nodes.iter().map(Node::url).collect::<Vec<_>>();
    let wanted = ahead.log.state().applied;
    let staged = copy_member_state(&urls, target.staging().unwrap(), wanted, &copy_config()).await.unwrap();
    assert_eq!(staged.state().applied, wanted);
    let index = target.replace(staged).unwrap();
    assert_equal(&target, &index, &ahead);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_copies_values_above_the_old_message_limit() {
    let mut writer = Writer::new();
    writer.fill(3, 10);
    writer.write(&[("large", Some(&vec![7; 65 << 20]))]);
    let node = Node::start(&writer, TailServiceConfig::default());
    let (target, _dir) = receiver();
    let staging = target.staging().unwrap();
    let staged = copy_member_state(&[node.url()], staging, writer.log.state().applied, &copy_config()).await.unwrap();
    let index = target.replace(staged).unwrap();
    assert_equal(&target, &index, &writer);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_messages_of_a_transfer_may_take_longer_than_the_timeouts() {
    let mut writer = Writer::new();
    let facts = vec![Fact::ClusterVersion("3".repeat(500_000))];
    writer.tail = Tail::new(TailConfig { hot_bytes_max: 1 << 20 }, writer.tail.end(), facts);
    writer.fill(1, 500_000);
    let node = Node::start(&writer, TailServiceConfig::default());
    let link = SlowLink::to(&node.url()).await;
    let mut config = RemoteSourceConfig::new(vec![link.url.clone()], MemberId(50));
    (config.silence_max, config.bulk_silence_max) = (Duration::from_secs(1), Duration::from_secs(1));
    tokio::spawn(async move { link.pass(usize::MAX).await });
    let remote = RemoteSource::new(config).unwrap();
    let reading = tokio::task::spawn_blocking(move || {
        wait_until("the facts came", || remote.transfer_begin().is_ok());
        wait_until("the value came", || remote.transfer(&KeyRange::all(), None, usize::MAX).is_ok());
    });
    reading.await.unwrap();
}
