//! The ways out of a damaged archive, a wrong restore and a wrong flag.

use tailwater_testkit::wait_until;

use super::*;
use crate::cluster::kill;

/// Waits until `tailwater status` has a text, and returns what follows it.
pub(super) fn await_status(server: &Server, text: &str) -> String {
    let begun = Instant::now();
    loop {
        let status = ask(server, "status");
        if let Some((_, rest)) = status.split_once(text) {
            return rest.to_owned();
        }
        assert!(begun.elapsed() < Duration::from_secs(60), "{status}");
        std::thread::sleep(Duration::from_millis(200));
    }
}

impl Archived {
    /// Replaces the cluster with a restored one at the same peer URL, but with another cluster ID.
    fn replace(&mut self, point: &str) {
        let members = ask(&self.server, "member list");
        let peer = members.split(", ").nth(3).unwrap();
        self.server.signal("KILL");
        self.server.wait();
        std::fs::remove_dir_all(self.path("data")).unwrap();
        let member = format!(
            "--initial-cluster=default={peer} --initial-advertise-peer-urls={peer} --initial-cluster-token=other"
        );
        self.command(&format!("restore {point} {member} --data-dir={}", self.path("data").display())).unwrap();
        self.server = self.server.again(self.path(&format!("{}.log", free_port())));
        self.server.wait_ready();
    }
}

#[test]
fn a_base_and_a_prune_make_a_damaged_archive_whole() {
    let archived = Archived::start_with(&[SHORT_CLOCK]);
    archived.write(2, "put a 1");
    archived.write(3, "put b 2");
    std::fs::write(&segments(&archived.path("the archive"))[1], "other bytes").unwrap();
    assert!(archived.command("check").unwrap_err().contains("`archive restore --latest` would fail"));
    assert!(archived.command("base").unwrap().starts_with("Stored a base at revision 3"));
    archived.write(4, "put c 3");
    assert!(archived.command("prune --keep=0s").unwrap_err().contains("must be greater than 0"));
    assert!(archived.command("prune --keep=1h").unwrap().starts_with("Nothing to delete"));
    assert!(archived.command("prune --keep-latest --dry-run").unwrap().starts_with("Would delete"));
    assert!(archived.command("check").unwrap_err().contains("can restore up to revision 4"));
    assert!(archived.command("prune --keep-latest").unwrap().starts_with("Deleted"));
    assert!(archived.command("prune --keep-latest").unwrap().starts_with("Nothing to delete"));
    assert_eq!(archived.command("check").unwrap(), "The archive is whole.\n");
    assert_eq!(ask(&archived.restore("copy", "--latest"), "get a z"), "a\n1\nb\n2\nc\n3\n");
}

#[test]
fn a_missing_key_is_not_called_damage() {
    let key = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&key, "5a".repeat(32)).unwrap();
    let archived = Archived::start_with(&[&format!("--archive-key-file={}", key.path().display())]);
    let error = archived.command("check").unwrap_err();
    assert!(error.contains("no key") && !error.contains("incomplete or damaged"), "{error}");
}

#[test]
fn each_restore_goes_above_the_last_and_archives_again_under_another_id() {
    let mut archived = Archived::start_with(&[SHORTEST_CLOCK]);
    archived.write(2, "put key first");
    archived.replace("--revision=2 --bump-revision=1000000000");
    // This cluster is replaced before it begins an incarnation.
    archived.server.wait_for("the archive's latest history differs from this cluster's");
    archived.replace("--revision=2 --bump-revision=1000000000");
    assert!(archived.write(2_000_000_003, "put key third -w json").contains("\"revision\":2000000003"));
}

#[test]
fn another_cluster_gets_the_archive_only_by_hand_over() {
    let mut archived = Archived::start_with(&[SHORTEST_CLOCK]);
    archived.write(2, "put key first");
    archived.command(&format!("restore --latest --bump-revision=0 {}", archived.restore_flags("moved"))).unwrap();
    let moved = Server::start_in(&archived.path("moved"), &[&archived.flag, SHORTEST_CLOCK]);
    let mut old = std::mem::replace(&mut archived.server, moved);
    kill(&mut old);
    let shown = await_status(&archived.server, "run `tailwater archive ");
    for _ in 0..2 {
        assert!(archived.command(shown.split('`').next().unwrap()).unwrap().contains("incarnation 2"));
    }
    archived.write(3, "put key second");
    assert!(archived.command("hand-over 1234").unwrap_err().contains("a cluster is still writing"));
    let mut old = old.again(archived.path("old.log"));
    old.wait_ready();
    await_status(&old, "raised CORRUPT");
}

impl Archived {
    /// Restores the latest point under the old cluster's ID, but with other ports, and starts it.
    fn start_restored(&self, name: &str, bump: &str) -> Server {
        let peer = self.server.arguments.iter().find_map(|flag| flag.strip_prefix("--listen-peer-urls=")).unwrap();
        let data = self.path(&format!("{name}/data"));
        let restore = format!("restore --revision=2 --bump-revision={bump} --data-dir={}", data.display());
        self.command(&format!("{restore} --initial-advertise-peer-urls={peer} --initial-cluster=default={peer}"))
            .unwrap();
        let port = free_port();
        let mut arguments = serve_flags(port, &data);
        arguments.extend([self.flag.clone(), SHORTEST_CLOCK.into()]);
        Server::spawn(port, self.path(&format!("{name}.log")), &arguments)
    }
}

#[test]
fn a_restore_stops_only_a_cluster_that_was_down() {
    for was_down in [true, false] {
        let mut archived = Archived::start_with(&[SHORTEST_CLOCK]);
        archived.write(2, "put key first");
        // A paused cluster is like one that can't reach the store.
        archived.server.signal(if was_down { "KILL" } else { "STOP" });
        let _restored = archived.start_restored("restored", "auto");
        wait_until("it has taken over", || archived.command("list").unwrap().contains("Incarnation 2"));
        if !was_down {
            archived.server.signal("CONT");
            await_status(&archived.server, "give this cluster another --archive");
        }
        if !was_down {
            archived.server.signal("KILL");
        }
        archived.server.wait();
        let mut again = archived.server.again(archived.path("again.log"));
        again.wait_ready();
        await_status(&again, if was_down { "raised CORRUPT" } else { "give this cluster another --archive" });
        assert_eq!(again.command("put key second").is_err(), was_down);
    }
}

#[test]
fn a_member_that_was_restored_below_its_archive_does_not_serve() {
    let mut archived = Archived::start_with(&[SHORTEST_CLOCK]);
    archived.write(2, "put key first");
    archived.write(3, "put key second");
    kill(&mut archived.server);
    let mut restored = archived.start_restored("restored", "0");
    restored.wait_for("have seen revision 3");
    assert_eq!(restored.wait().code(), Some(1));
}

#[test]
fn no_empty_cluster_is_restored_from_the_folder_above_an_archive() {
    let (archived, port) = (Archived::start(), free_port());
    let mut arguments = serve_flags(port, &archived.path("second"));
    arguments.extend([format!("--archive=file://{}", archived.home.path().display()), "--restore-from-archive".into()]);
    let mut second = Server::spawn(port, archived.path("second.log"), &arguments);
    second.wait_for("contains no archive, but does contain other objects");
    assert_eq!(second.wait().code(), Some(1));
}

#[test]
fn an_empty_archive_restores_no_empty_cluster_unless_that_is_allowed() {
    let (home, port) = (tempfile::tempdir().unwrap(), free_port());
    let mut arguments = serve_flags(port, &home.path().join("data"));
    let archive = format!("--archive=file://{}", home.path().join("mistyped").display());
    arguments.extend([archive, "--restore-from-archive".into()]);
    let mut refused = Server::spawn(port, home.path().join("refused.log"), &arguments);
    refused.wait_for("set --allow-unsafe=empty-cluster");
    assert_eq!(refused.wait().code(), Some(1));
    arguments.push("--allow-unsafe=empty-cluster".into());
    Server::spawn(port, home.path().join("allowed.log"), &arguments).wait_ready();
}

#[test]
fn a_longer_interval_makes_fewer_segments() {
    let (begun, archived) = (Instant::now(), Archived::start_with(&["--archive-interval=2s"]));
    archived.write(2, "put key 1");
    archived.write(3, "put key 2");
    assert!(segments(&archived.path("the archive")).len() as f64 <= 1.0 + begun.elapsed().as_secs_f64() / 1.8);
}

impl Archived {
    /// Kills the server, lets `change` work on its files, and starts it with further flags.
    fn restart(&mut self, flags: &[&str], change: impl FnOnce(&Self)) {
        self.server.signal("KILL");
        self.server.wait();
        change(self);
        let usual = self.server.arguments.clone();
        self.server.arguments.extend(flags.iter().map(|flag| (*flag).to_owned()));
        self.server = self.server.again(self.path(&format!("{}.log", free_port())));
        self.server.arguments = usual;
    }

    fn rename(&self, from: &str, to: &str) {
        std::fs::remove_dir_all(self.path(to)).ok();
        std::fs::rename(self.path(from), self.path(to)).unwrap();
    }
}

#[test]
fn the_first_member_of_a_grown_cluster_does_not_restore_alone() {
    let mut archived = Archived::start();
    ask(&archived.server, &format!("member add m2 --learner --peer-urls=http://127.0.0.1:{}", free_port()));
    archived.write(2, "put key value");
    archived.restart(&["--restore-from-archive"], |it| it.rename("data", "lost"));
    archived.server.wait_for("--initial-cluster lacks 1 of the cluster's 2 peer URLs");
    assert_eq!(archived.server.wait().code(), Some(1));
}

/// A restored cluster takes writes while it waits for the archive, which still ends with the writes that it has undone.
#[test]
fn a_disaster_just_after_a_restore_does_not_bring_back_undone_writes() {
    let mut archived = Archived::start_with(&[SHORTEST_CLOCK]);
    archived.write(2, "put key good");
    archived.write(3, "put key undone");
    // With the default heartbeat, the restored cluster waits for 30 s.
    archived.server.arguments.retain(|flag| flag != SHORTEST_CLOCK);
    archived.replace("--revision=2");
    archived.server.wait_for("the archive's latest history differs from this cluster's");
    archived.restart(&["--restore-from-archive", SHORTEST_CLOCK], |it| it.rename("data", "lost"));
    assert!(archived.command("check").unwrap_err().contains("incomplete"));
    let refusal = archived.command(&format!("restore --latest {}", archived.restore_flags("copy"))).unwrap_err();
    assert!(refusal.contains("--incarnation=1 --revision=3"), "{refusal}");
    archived.server.wait_for("set --allow-unsafe=incomplete-archive");
    assert_eq!(archived.server.wait().code(), Some(1));

    let flags = ["--restore-from-archive", "--allow-unsafe=incomplete-archive", SHORTEST_CLOCK];
    archived.server.arguments.extend(flags.map(String::from));
    archived.server = archived.server.again(archived.path("allowed.log"));
    archived.server.wait_ready();
    assert_eq!(ask(&archived.server, "get key"), "key\nundone\n");
}

#[test]
fn a_survivor_continues_the_archive_but_an_empty_cluster_with_its_id_does_not() {
    let mut archived = Archived::start_with(&[SHORTEST_CLOCK]);
    archived.write(2, "put key first");
    archived.restart(&["--force-new-cluster"], |_| ());
    archived.server.wait_for("added a base to the archive");
    archived.restart(&[], |it| [("data", "lost"), ("the archive", "real")].iter().for_each(|(a, b)| it.rename(a, b)));
    archived.server.wait_for("added a base to the archive");
    (0..30).for_each(|_| drop(ask(&archived.server, "put key other")));
    archived.restart(&[], |it| it.rename("real", "the archive"));
    archived.server.wait_ready();
    assert!(await_status(&archived.server, "began without that data").contains("archive hand-over"));
}

#[test]
fn writes_that_a_rollback_has_lost_show_in_the_status() {
    let mut archived = Archived::start_with(&[SHORTEST_CLOCK]);
    archived.restart(&[], |it| {
        tailwater_testkit::command("cp").arg("-a").args([it.path("data"), it.path("old")]).status().unwrap();
    });
    archived.server.wait_ready();
    archived.write(2, "put key lost");
    archived.restart(&[], |it| it.rename("old", "data"));
    archived.server.wait_ready();
    await_status(&archived.server, "only incarnation 1 of the archive has its writes up to revision 2");
    assert!(archived.command("history key --incarnation=9").unwrap_err().contains("the latest is incarnation 2"));
}

#[test]
fn a_member_with_data_starts_without_its_archives_directory() {
    let mut archived = Archived::start_with(&[SHORTEST_CLOCK]);
    archived.restart(&[], |it| {
        it.rename("the archive", "away");
        std::fs::write(it.path("the archive"), "").unwrap();
    });
    archived.server.wait_ready();
    await_status(&archived.server, "the archive's store");
    archived.server.signal("STOP");
    std::fs::remove_file(archived.path("the archive")).unwrap();
    archived.rename("away", "the archive");
    archived.server.signal("CONT");
    archived.write(2, "put key value");
    assert_eq!(archived.command("diff 1 2").unwrap(), "+ key\n");
}
