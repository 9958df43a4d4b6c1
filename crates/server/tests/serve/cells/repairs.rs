//! Cells that are emptied, restored, rolled back, moved and lost.

use std::process::Stdio;
use std::time::{Duration, Instant};

use tailwater_testkit::{time_limit, wait_until};

use super::{Cell, assemble, assert_refused, replace, two_cells};
use crate::cluster::Cluster;
use crate::support::{Server, command, get, request, tailwater};

#[test]
fn an_emptied_cell_is_detached_until_it_is_replaced() {
    let (home, mut cell) = two_cells();
    let restore = home.save("");
    cell.lose();
    cell.start();
    home.says("cells show", "Cell b: it is detached and serves no keys, because it was emptied");
    home.says("status", "was emptied");
    assert!(cell.ok("status").contains("the cell b is detached"));
    assert_eq!([get(cell.port, "/readyz").status, get(cell.port, "/livez").status], [503, 200]);
    home.refuses("put b 2", "tailwater cells replace");
    // FAILED_PRECONDITION, which etcdctl doesn't retry.
    let refusal = request(home.port, "POST", "/v3/maintenance/snapshot", "").body;
    assert!(refusal.contains(r#""code":9"#), "{refusal}");
    cell.refuses("put b 2", "tailwater cells replace");
    home.refuses(&format!("cells add b --prefix=b --cell={}", cell.url()), "tailwater cells replace");
    cell.refuses(&replace("b", &cell), "point --endpoints at a gateway or at a cell that is serving");

    cell.restore(&format!("{restore} --cell=home"));
    home.refuses(&replace("b", &cell), "has the data of the cell home");
    cell.restore(&format!("{restore} --cell=b"));
    home.refuses(&replace("c", &cell), "the cells are home, b");
    home.refuses(&replace("b", &cell).replace(" --accept-loss", ""), "add --accept-loss");
    assert!(home.ok(&(replace("b", &cell) + " --dry-run")).ends_with("Nothing was changed.\n"));
    cell.refuses("cells show", "was restored from a backup");
    home.ok(&replace("b", &cell));
    assert_eq!(home.ok(&replace("b", &cell)), "Nothing to do.\n");
    assert_eq!(cell.all(), "a 1 b 1");
}

#[test]
fn a_home_that_is_restored_alone_is_replaced_and_the_other_cell_loses_nothing() {
    let (mut home, cell) = two_cells();
    let (gateway, restore, lease) = (home.follower("--roles=gateway"), home.save(""), home.grant(600));
    gateway.ok(&format!("put b 2 --lease={lease}"));
    home.restore(&restore);
    home.says("cells show", "was emptied or restored alone");
    assert_eq!(gateway.ok("get b"), "b\n2\n");
    gateway.refuses(&replace("home", &home), "has the key \"b\", which is outside of its ranges");
    home.kill();

    let mut new = Cell::new();
    new.restore(&format!("{restore} --cell=home"));
    gateway.ok(&replace("home", &new));
    assert_eq!(gateway.all(), "a 1 b 2");
    gateway.says("status", "leader none");
    gateway.says("status", "change --upstream");
    assert!(gateway.ok(&format!("lease timetolive {lease}")).contains("TTL(600s)"));
    assert!(gateway.ok("member list").contains(&new.peer));
    gateway.ok(&format!("lease revoke {lease}"));
    assert_eq!(cell.all(), "a 1");
}

#[test]
fn a_cell_on_old_disks_or_with_a_forced_quorum_serves_nothing_until_the_loss_is_accepted() {
    let (mut home, mut cell) = two_cells();
    cell.kill();
    assert!(
        tailwater_testkit::command("cp")
            .args(["-a", &cell.path("data"), &cell.path("old")])
            .status()
            .unwrap()
            .success()
    );
    home.says("cells show", "no answer");
    cell.start();
    home.says("put b 2", "OK");
    // A home that starts asks all cells how far they are, before it serves.
    home.kill();
    home.start();
    home.ok("get a");
    cell.lose();
    std::fs::rename(cell.path("old"), cell.path("data")).unwrap();
    for flags in ["", "--force-new-cluster"] {
        cell.kill();
        cell.flags = flags.into();
        cell.start();
        cell.refuses("cells show", "was rolled back or forced");
        home.ok(&replace("b", &cell));
        assert_eq!(home.all(), "a 1 b 1");
    }
}

#[test]
fn a_lost_cell_is_left_out_of_a_snapshot_and_replaced_and_detaches_when_it_returns() {
    let ((home, mut cell), mut new) = (two_cells(), Cell::started(""));
    home.refuses(&replace("b", &new), "still serves");
    let save_all = format!("snapshot save {}", home.path("all"));
    home.ok(&save_all);
    cell.kill();
    home.refuses(&save_all, "--without b");
    home.refuses(&format!("{save_all} --without b"), "has the keys of a cell that this snapshot would leave out");
    command(&format!("snapshot export {} {}", cell.path("data"), cell.path("own"))).unwrap();
    home.refuses(&format!("restore --prefix=a --snapshot={}", cell.path("own")), "saved without the cell home");
    let restore = home.save("--without=b");
    assert_refused(command(&format!("{restore} --data-dir={}", new.path("b"))), "would lack its keys");
    assert_refused(command(&format!("{restore} --cell=b --data-dir={}", new.path("b"))), "saved without the cell b");
    std::fs::write(new.path("layout"), home.ok("cells show -w layout")).unwrap();
    let split = format!("{restore} --cell=b --layout={} --data-dir={}", new.path("layout"), new.path("b"));
    assert_refused(command(&split), "saved without the cell b");
    new.restore(&format!("{restore} --bump-revision=0 --accept-loss"));
    assert_eq!(new.all(), "a 1");
    home.refuses(&replace("b", &new), "already contains keys");
    new.ok("del a");
    home.ok(&replace("b", &new));
    home.ok("put b 2");

    cell.start();
    cell.refuses("cells show", "start those that took their place");
    cell.ok("cells leave");
    assert_eq!([home.all(), cell.all()], ["a 1 b 2", "b 1"]);
}

#[test]
fn a_removed_cell_keeps_its_keys_and_can_be_added_again() {
    let (home, cell) = two_cells();
    home.refuses("cells remove home", "can't be removed");
    home.refuses("cells remove b", "--accept-loss");
    cell.refuses("cells leave", "is still serving");
    home.ok("cells remove b --accept-loss");
    assert_eq!([home.ok("cells remove b"), home.all()], ["Nothing to do.\n", "a 1"]);
    home.ok("put b 2");
    home.ok("del b");
    cell.ok("cells leave");
    assert_eq!(cell.ok("cells leave"), "Nothing to do.\n");
    home.add("b", &cell);
    assert_eq!(home.all(), "a 1 b 1");
    home.ok("del b");
    cell.ok("cells remove b");
    assert_eq!(home.ok("cells show -w layout"), "home\n");
}

/// The second restore reaches only the revision of the first, so nothing but its time shows that it is newer.
#[test]
fn cells_that_go_back_past_a_repair_keep_their_gateway_and_prevail_over_an_old_cell() {
    let (mut home, mut cell) = two_cells();
    let (gateway, restore, mut new) = (home.follower("--roles=gateway"), home.save(""), Cell::new());
    cell.kill();
    home.restore(&format!("{restore} --cell=home"));
    cell.restore(&format!("{restore} --cell=b"));
    assemble(&[&home, &cell]).unwrap();
    home.restore(&format!("{restore} --cell=home"));
    cell.ok(&replace("home", &home));
    gateway.says("put b 2", "OK");

    cell.kill();
    home.restore(&format!("{restore} --cell=home"));
    new.restore(&format!("{restore} --cell=b"));
    assemble(&[&home, &new]).unwrap();
    assert_eq!(gateway.all(), "a 1 b 1");
    cell.start();
    cell.refuses("cells show", "was replaced");
    assert_eq!(home.all(), "a 1 b 1");
}

#[tokio::test]
async fn a_cell_that_was_replaced_in_a_pause_takes_no_write_itself() {
    let ((home, cell), new) = (two_cells(), Cell::started(""));
    let old = cell.server.as_ref().unwrap();
    let mut kv = old.kv().await;
    old.signal("STOP");
    home.ok(&replace("b", &new));
    let wake = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        old.signal("CONT");
    };
    let put = tailwater_api::etcdserverpb::PutRequest { key: "b".into(), ..Default::default() };
    // The node may hear of the new cell in time, and pass the put on to it.
    let is_acknowledged = tokio::join!(kv.put(put), wake).0.is_ok();
    cell.says("cells show", "was replaced");
    assert_eq!(home.all(), if is_acknowledged { "a 1 b" } else { "a 1" });
}

impl Cell {
    /// Starts the member at another peer URL. Returns the command that makes that known.
    pub(super) fn start_elsewhere(&mut self) -> String {
        self.peer = Self::new().peer;
        self.start();
        format!("member update {} --peer-urls={}", self.ok("member list").split(',').next().unwrap(), self.peer)
    }
}

#[test]
fn a_home_at_a_new_address_is_found_and_cells_that_all_moved_are_located() {
    let (mut home, mut cell) = two_cells();
    home.kill();
    let update = home.start_elsewhere();
    home.says("cells show", "link down");
    let new = Cell::started("");
    home.refuses(&format!("cells add c --prefix=c --cell={}", new.url()), "the cell c can't reach the cell home");
    home.ok(&update);
    home.says(&format!("put b 2 --lease={}", home.grant(600)), "OK");

    cell.kill();
    home.kill();
    let updates = [home.start_elsewhere(), cell.start_elsewhere()];
    home.ok(&updates[0]);
    cell.ok(&updates[1]);
    home.refuses(&format!("cells locate b --cell={}", new.url()), "another cluster");
    home.ok(&format!("cells locate b --cell={}", cell.url()));
    assert_eq!(cell.all(), "a 1 b 2");
}

#[test]
fn cells_are_assembled_without_a_member_only_if_the_loss_is_accepted() {
    let (mut home, cell) = two_cells();
    let (restore, mut cluster) = (home.save(""), Cluster::new());
    drop(cell);
    home.restore(&format!("{restore} --cell=home"));
    let mut members = [0, 1].map(|at| {
        cluster.restore(at, &format!("{} --cell=b", home.path("snapshot")));
        cluster.start(at, &[])
    });
    members.iter_mut().for_each(Server::wait_ready);
    let line = format!("cells assemble --cell={} --cell=http://127.0.0.1:{}", home.url(), members[0].port);
    let names_it = || command(&format!("{line} --dry-run")).is_ok_and(|plan| plan.contains("aren't responding"));
    wait_until("the plan names the third member", names_it);
    assert_refused(command(&line), "add --accept-loss");
    command(&format!("{line} --accept-loss")).unwrap();
    assert_eq!(home.all(), "a 1 b 1");
}

#[test]
fn the_parts_of_a_split_serve_only_together() {
    let (whole, [mut home, mut cell]) = (Cell::started(""), [Cell::new(), Cell::new()]);
    whole.ok("put a 1");
    whole.ok(&format!("put b 1 --lease={}", whole.grant(600)));
    std::fs::write(whole.path("layout"), "\u{feff}b prefix b\r\n").unwrap();
    std::fs::write(whole.path("typo"), "b prefix bb").unwrap();
    let restore = |layout, name| format!("{} --layout={} --cell={name}", whole.save(""), whole.path(layout));
    home.restore(&restore("layout", "home"));
    home.refuses("cells init", "cells assemble");
    assert_refused(assemble(&[&home]), "the cell b isn't serving");
    assert_refused(assemble(&[&home, &whole]), "wasn't restored with --cell");
    cell.restore(&restore("typo", "b"));
    assert_refused(assemble(&[&home, &cell]), "different key ranges");
    whole.ok("put c 1");
    cell.restore(&restore("layout", "b"));
    assert_refused(assemble(&[&home, &cell]), "restore all from one snapshot");
    let both = format!("--endpoints={},{}", home.url(), cell.url());
    let shown = tailwater(&["cells", "show", &both]).stdout(Stdio::piped()).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&shown.stdout).matches(" detached ").count(), 2, "{shown:?}");
    home.restore(&restore("layout", "home"));
    assemble(&[&cell, &home]).unwrap();
    assert_eq!(assemble(&[&home, &cell]).unwrap(), "Nothing to do.\n");
    assert_eq!(home.all(), "a 1 b 1 c 1");
}

#[test]
fn the_cure_for_nospace_reaches_every_cell() {
    let (home, cell) = (Cell::started(""), Cell::started("--quota-backend-bytes=1000000"));
    home.add("b", &cell);
    let value = || (0..6000).map(|_| format!("{:x}", rand::random::<u64>())).collect::<String>();
    wait_until("the cell is full", || home.run(&format!("put b {}", value())).is_err());
    home.says("cells show", "it has the alarm NOSPACE");
    home.ok("put a 1");
    let status: serde_json::Value = serde_json::from_str(&home.ok("endpoint status -w json")).unwrap();
    home.ok(&format!("compact {} --physical", status[0]["Status"]["header"]["revision"]));
    let all = home.ok("cells show -w endpoints");
    assert!(command(&format!("defrag --command-timeout=1m --endpoints={}", all.trim())).unwrap().contains(&cell.url()));
    home.ok("alarm disarm");
    home.ok("put b 1");
}

#[test]
fn timed_a_paused_cell_does_not_slow_down_calls_that_can_do_without_it() {
    let (home, cell) = two_cells();
    cell.server.as_ref().unwrap().signal("STOP");
    home.says("cells show", "no answer");
    for line in [&format!("lease revoke {}", home.grant(60)), "compact 2", "alarm list", "put a 2"] {
        let began = Instant::now();
        home.ok(line);
        assert!(began.elapsed() < time_limit(Duration::from_millis(1500)), "{line} has waited for the cell");
    }
}

#[test]
fn a_home_is_replaced_from_a_backup_that_is_older_than_the_password() {
    let (mut home, mut cell) = two_cells();
    for line in ["user add root:old", "user grant-role root root", "auth enable"] {
        home.ok(line);
    }
    home.login = "--user=root:old".into();
    let restore = home.save("");
    for line in ["user add admin:new", "user grant-role admin root", "user add guest:new"] {
        home.ok(line);
    }
    cell.login = "--user=guest:new".into();
    home.restore(&format!("{restore} --cell=home"));
    assert!(cell.ok("status").contains("\ncell home\n"));
    home.refuses(&format!("snapshot save {}", home.path("nightly")), "--detached");
    home.save("--detached");
    cell.refuses(&replace("home", &home), "permission denied");
    cell.login = "--user=admin:new".into();
    cell.ok(&replace("home", &home));
    assert_eq!(cell.all(), "a 1 b 1");
}
