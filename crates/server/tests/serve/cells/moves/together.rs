//! Moves together with other features. docs/reference/cells.md has the table.

use tailwater_api::etcdserverpb as pb;

use super::{Cell, MOVE, MOVE_BACK, assert_refused, home_and_spare};

const SMALL: &str = "--quota-backend-bytes=1000000";

impl Cell {
    /// Puts more into the moving range than fits into a cell that runs with [`SMALL`].
    fn put_too_much(&self) {
        for key in 0..12 {
            let value: String = (0..6000).map(|_| format!("{:016x}", rand::random::<u64>())).collect();
            self.ok(&format!("put mbig{key} {value}"));
        }
    }
}

#[test]
fn with_auth_only_root_moves_keys_and_permissions_follow_them() {
    let (mut home, mut cell) = home_and_spare("");
    for line in [
        "user add root:secret",
        "user grant-role root root",
        "user add app:secret",
        "role add app",
        "role grant-permission app --prefix readwrite m",
        "user grant-role app app",
        "auth enable",
    ] {
        home.ok(line);
    }
    cell.refuses(MOVE, "user name is empty");
    home.login = "--user=root:secret".into();
    cell.login = "--user=app:secret".into();
    for line in [MOVE, "cells move --cancel"] {
        cell.refuses(line, "permission denied");
    }
    home.ok(MOVE);
    cell.ok("put m1 2");
    cell.refuses("put a 2", "permission denied");
    home.login.clear();
    assert!(home.run("get m1").is_err());
}

#[test]
fn a_lease_lists_a_key_once_while_both_cells_have_it() {
    let (mut home, cell) = home_and_spare("");
    let lease = home.grant(600);
    home.ok(&format!("put m1 2 --lease={lease}"));
    let go_on = home.stall_moves();
    let mut moving = home.begin(MOVE).after("copying");
    home.ok(&go_on);
    let mut has_ended = false;
    while !has_ended {
        has_ended = moving.process.exit_status().is_some();
        let listed = cell.ok(&format!("lease timetolive {lease} --keys"));
        assert!(listed.contains("attached keys([m1])"), "{listed}");
    }
    moving.finish().unwrap();
}

#[test]
fn a_quota_moves_with_its_keys_and_holds_throughout() {
    let (mut home, cell) = home_and_spare("");
    home.ok("quota set --prefix=m1 --keys=1");
    home.refuses("cells move --prefix=m11 --to=x", "would cover keys of two cells");
    let go_on = home.stall_moves();
    let moving = home.begin(MOVE).after("copying");
    home.refuses("quota set --prefix=m1 --keys=2", "keys are moving");
    home.refuses("quota remove --prefix=m1", "keys are moving");
    home.ok("quota set --prefix=a --keys=1");
    home.says("put m11 1", "database space exceeded");
    home.ok(&go_on);
    moving.finish().unwrap();
    for _ in 0..2 {
        cell.says("put m11 1", "database space exceeded");
        assert_eq!(home.ok("quota list").matches("m1").count(), 1);
        home.ok(MOVE_BACK);
    }
    home.ok("quota remove --prefix=m1");
    home.ok(MOVE);
    home.ok("put m11 1");
}

#[test]
fn keys_that_do_not_fit_stay_and_raise_no_alarm() {
    let (mut home, cell) = home_and_spare(SMALL);
    let go_on = home.stall_moves();
    let moving = home.begin(MOVE).after("copying");
    home.put_too_much();
    home.ok(&go_on);
    assert_refused(moving.finish(), "nearly full");
    home.refuses(MOVE, "has room for");
    assert_eq!([home.ok("alarm list"), home.layout()], ["", "home\nx none\n"]);
    assert_eq!(home.moved_keys().len(), 13);
    cell.stores(0);
}

#[test]
fn fanouts_whose_prefixes_lack_the_keys_get_a_warning_and_pass_calls_on() {
    let (home, cell) = home_and_spare("");
    let fanouts = [("narrow", "m1"), ("wide", "m,z")]
        .map(|(name, prefixes)| cell.follower(&format!("--roles=fanout --name={name} --prefixes={prefixes}")));
    home.ok("put m2 1");
    cell.says("status", "narrow");
    cell.says("status", "wide");
    let printed = home.begin(MOVE).finish().unwrap();
    assert!(printed.contains("warning: narrow: the --prefixes of these fanouts lack the keys"), "{printed}");
    for fanout in &fanouts {
        assert_eq!(fanout.all(), "a 1 m1 1 m2 1");
    }
}

#[test]
fn a_write_may_not_cross_the_new_border_and_an_emptied_cell_is_removed_without_a_compaction() {
    let (home, cell) = home_and_spare("");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let put_both = || {
        let put = |key: &'static str| {
            let put = pb::PutRequest { key: key.into(), value: "2".into(), ..Default::default() };
            pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
        };
        let txn = pb::TxnRequest { success: vec![put("a"), put("m1")], ..Default::default() };
        runtime.block_on(async { cell.server.as_ref().unwrap().kv().await.txn(txn).await.map(drop) })
    };
    let first = home.server.as_ref().unwrap().revision_of("put a 1");
    home.ok(MOVE);
    let refusal = put_both().unwrap_err();
    assert_eq!(refusal.code(), tonic::Code::FailedPrecondition, "{refusal}");
    assert!(refusal.message().contains("touches home and x"), "{refusal}");
    assert_eq!(home.all(), "a 1 m1 1");
    home.ok(MOVE_BACK);
    put_both().unwrap();

    let start = home.server.as_ref().unwrap().revision_of("get a") + 1;
    home.ok("cells remove x");
    assert_eq!([home.all(), home.layout()], ["a 2 m1 2", "home\n"]);
    assert_eq!(home.ok(&format!("get a --rev={first}")), "a\n1\n");
    assert!(home.server.as_ref().unwrap().resumes("a", start));
}

#[test]
fn large_values_move_in_several_carries() {
    let (home, cell) = home_and_spare("");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut kv = runtime.block_on(home.server.as_ref().unwrap().kv());
    for key in 0..12u8 {
        let put =
            pb::PutRequest { key: format!("mbig{key}").into(), value: vec![key; 1 << 20].into(), ..Default::default() };
        runtime.block_on(kv.put(put)).unwrap();
    }
    assert!(home.ok(MOVE).contains("Keys moved: 13."));
    for key in 0..12u8 {
        let get = pb::RangeRequest { key: format!("mbig{key}").into(), ..Default::default() };
        assert!(runtime.block_on(kv.range(get)).unwrap().into_inner().kvs[0].value == vec![key; 1 << 20]);
    }
    cell.stores(13);
}
