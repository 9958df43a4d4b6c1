//! Mistakes and losses around a move, and the way out of each.

use super::*;

#[test]
fn a_cell_is_not_added_under_a_second_name_or_with_the_urls_of_two_clusters() {
    let (home, cell) = home_and_spare("");
    let again = format!("cells add y --cell={}", cell.url());
    home.refuses(&again, "points to the cell x");
    home.ok(MOVE);
    home.refuses(&again, "points to the cell x");
    let other = Cell::started("");
    home.refuses(&format!("cells add y --cell={},{}", other.url(), cell.url()), "different clusters");
}

#[test]
fn a_home_from_before_a_move_is_accepted_with_todays_layout() {
    for is_rolled_back in [false, true] {
        let (mut home, cell) = home_and_spare("");
        let [backup, old_disk, layout] = ["backup.db", "old", "layout"].map(|name| home.path(name));
        home.ok(&format!("snapshot save {backup}"));
        home.kill();
        assert!(
            tailwater_testkit::command("cp").args(["-a", &home.path("data"), &old_disk]).status().unwrap().success()
        );
        home.start();
        home.says(MOVE, "has the keys now");
        home.spread_table();
        cell.ok("put m1 2");
        std::fs::write(&layout, cell.layout()).unwrap();

        let restore = format!("snapshot restore {backup} --cell=home");
        if is_rolled_back {
            home.lose();
            std::fs::rename(&old_disk, home.path("data")).unwrap();
            home.spawn();
            cell.says(&replace("home", &home), "snapshot save --detached");
            std::fs::remove_file(&backup).unwrap();
            home.ok(&format!("snapshot save {backup} --detached"));
        } else {
            home.restore(&restore);
            cell.says(&replace("home", &home), "restore again with --layout");
        }
        home.restore(&format!("{restore} --layout={layout}"));
        cell.says(&replace("home", &home), "Applying this plan");
        assert_eq!(cell.all(), "a 1 m1 2");
    }
}

#[test]
fn cancelling_returns_while_the_target_is_lost() {
    let (mut home, mut cell) = home_and_spare("");
    let moving = home.lose_during(MOVE, &mut cell);
    let printed = home.ok("cells move --cancel");
    assert!(printed.contains("The move is cancelled.") && printed.contains("must delete its copy"), "{printed}");
    assert_refused(moving.finish(), "the move is stuck");
    assert_eq!(home.ok("get m1"), "m1\n1\n");
}

#[test]
fn keys_do_not_move_to_a_cell_that_advertises_a_wrong_client_url() {
    let (home, mut cell) = home_and_spare("");
    let unused = format!("http://127.0.0.1:{}", tailwater_testkit::free_port());
    for (url, state) in [(unused, "no answer"), (home.url(), "advertises the client URL of another cell")] {
        cell.kill();
        cell.flags = format!("--advertise-client-urls={url}");
        cell.start();
        home.says("cells show", state);
        cell.says(MOVE, "can't reach the cell x at its client URLs");
    }
    assert_eq!(home.layout(), "home\nx none\n");
}
