//! Moves out of and into nearly full cells, and beside compactions.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tailwater_api::etcdserverpb::{self as pb, request_op::Request};

use super::{Cell, MOVE, assert_refused, home_and_spare};
use crate::cells::moved_backups::with_client;

const QUOTA: usize = 2_000_000;
const SMALL: &str = "--quota-backend-bytes=2000000";

impl Cell {
    /// Puts keys that count about `bytes` against the quota.
    fn fill(&self, prefix: &str, bytes: usize, value_bytes: usize) {
        let put = |number: &usize| {
            let key = format!("{prefix}/{number:030}").into();
            let put = pb::PutRequest { key, value: vec![b'v'; value_bytes].into(), ..Default::default() };
            pb::RequestOp { request: Some(Request::RequestPut(put)) }
        };
        with_client(self, async |mut client| {
            for numbers in Vec::from_iter(0..bytes / (80 + value_bytes)).chunks(60) {
                client
                    .txn(pb::TxnRequest { success: numbers.iter().map(put).collect(), ..Default::default() })
                    .await
                    .unwrap();
            }
        });
    }

    fn size(&self) -> usize {
        let status: serde_json::Value = serde_json::from_str(&self.ok("endpoint status -w json")).unwrap();
        status[0]["Status"]["dbSize"].as_u64().unwrap().try_into().unwrap()
    }

    /// Runs the move while a client puts `keys` in turn, and compacts after each if `compacts` is set.
    fn move_beside(&self, keys: &[&'static str], compacts: bool) -> Result<String, String> {
        let has_ended = AtomicBool::new(false);
        let write = || {
            with_client(self, async |mut client| {
                for key in keys.iter().cycle().take_while(|_| !has_ended.load(Ordering::Relaxed)) {
                    let put = client.put(pb::PutRequest { key: (*key).into(), ..Default::default() }).await.unwrap();
                    let revision = put.into_inner().header.unwrap().revision;
                    if compacts {
                        client.compact(pb::CompactionRequest { revision, physical: false }).await.unwrap();
                    }
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            });
        };
        std::thread::scope(|scope| {
            scope.spawn(write);
            let outcome = self.run(MOVE);
            has_ended.store(true, Ordering::Relaxed);
            outcome
        })
    }
}

#[test]
fn half_of_the_keys_leave_a_cell_at_95_percent_and_no_write_is_refused() {
    for value_bytes in [8, 20_000] {
        let (mut home, cell) = (Cell::started(SMALL), Cell::started(SMALL));
        home.add_spare("x", &cell);
        let first = home.server.as_ref().unwrap().revision_of("put a old");
        home.fill("b", QUOTA * 48 / 100, value_bytes);
        home.fill("m", QUOTA * 485 / 1000, value_bytes);
        assert!(home.size() >= QUOTA * 95 / 100);
        assert!(home.move_beside(&["a", "m1"], false).unwrap().contains("by which it may exceed its quota"));
        assert_eq!(home.size() > QUOTA, value_bytes == 8);
        home.kill();
        home.start();
        home.says(&format!("get a --rev={first}"), "old");
        let last = home.server.as_ref().unwrap().revision_of("put a new");
        assert_eq!(home.ok("alarm list"), "");

        // The allowance ends with the deletes.
        home.ok(&format!("compact {last} --physical"));
        tailwater_testkit::wait_until("the space is free", || home.size() < QUOTA / 2);
        let large = format!("put a {}", "v".repeat(100_000));
        assert_eq!((0..20).take_while(|_| home.run(&large).is_ok()).count(), 10);
    }
}

#[test]
fn the_plan_counts_like_the_quota_and_a_cancelled_move_leaves_its_target_writable() {
    let (mut home, cell) = (Cell::started(""), Cell::started(SMALL));
    home.add("x", &cell);
    let go_on = home.stall_moves();
    let moving = home.begin(MOVE).after("copying");
    home.fill("m", QUOTA * 3 / 2, 8);
    home.ok(&go_on);
    assert_refused(moving.finish(), "nearly full");
    assert!(cell.size() > QUOTA);
    let last = home.server.as_ref().unwrap().revision_of("put x 1");
    assert_eq!(home.ok("alarm list"), "");
    home.ok(&format!("compact {last} --physical"));
    home.says(&format!("{MOVE} --dry-run"), "the keys need 2.8 MiB");
}

#[test]
fn compactions_do_not_restart_the_copy_of_a_quiet_range() {
    let (home, _cell) = home_and_spare("");
    home.fill("m", 20_000_000, 20_000);
    home.move_beside(&["a"], true).unwrap();
    assert!(!home.server.unwrap().log().contains("a compaction dropped changes"));
}
