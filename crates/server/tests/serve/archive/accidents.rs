//! The ways out of a damaged archive, a wrong restore and a wrong flag.

use super::*;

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
    assert!(archived.command("check").unwrap_err().contains("`archive restore --latest` fails"));
    assert!(archived.command("base").unwrap().starts_with("Stored a base at revision 3"));
    archived.write(4, "put c 3");
    assert!(archived.command("prune --keep=0s").unwrap_err().contains("must be above 0"));
    assert!(archived.command("prune --keep=1h").unwrap().starts_with("Nothing to delete"));
    assert!(archived.command("prune --keep-latest --dry-run").unwrap().starts_with("Would delete"));
    assert!(archived.command("check").unwrap_err().contains("reaches revision 4"));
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
    assert!(error.contains("no key") && !error.contains("isn't whole"), "{error}");
}

#[test]
fn each_restore_goes_above_the_last_and_archives_again_under_another_id() {
    let mut archived = Archived::start_with(&[SHORTEST_CLOCK]);
    archived.write(2, "put key first");
    archived.replace("--revision=2 --bump-revision=1000000000");
    // This cluster is replaced before it begins a life.
    archived.server.wait_for("the archive ends in another history");
    archived.replace("--revision=2 --bump-revision=1000000000");
    assert!(archived.write(2_000_000_003, "put key third -w json").contains("\"revision\":2000000003"));
}

#[test]
fn another_cluster_gets_the_archive_only_by_hand_over() {
    let mut archived = Archived::start_with(&[SHORTEST_CLOCK]);
    archived.write(2, "put key first");
    archived.command(&format!("restore --latest --data-dir={}", archived.path("moved/data").display())).unwrap();
    archived.server = Server::start_in(&archived.path("moved"), &[&archived.flag, SHORTEST_CLOCK]);
    let shown = await_status(&archived.server, "run `tailwater archive ");
    for _ in 0..2 {
        assert!(archived.command(shown.split('`').next().unwrap()).unwrap().contains("life 2"));
    }
    archived.write(3, "put key second");
    assert!(archived.command("hand-over 1234").unwrap_err().contains("a cluster still writes"));
}

#[test]
fn no_empty_cluster_is_restored_from_the_folder_above_an_archive() {
    let (archived, port) = (Archived::start(), free_port());
    let mut arguments = serve_flags(port, &archived.path("second"));
    arguments.extend([format!("--archive=file://{}", archived.home.path().display()), "--restore-from-archive".into()]);
    let mut second = Server::spawn(port, archived.path("second.log"), &arguments);
    second.wait_for("holds no archive but other things");
    assert_eq!(second.wait().code(), Some(1));
}

#[test]
fn a_longer_interval_makes_fewer_segments() {
    let (begun, archived) = (Instant::now(), Archived::start_with(&["--archive-interval=2s"]));
    archived.write(2, "put key 1");
    archived.write(3, "put key 2");
    assert!(segments(&archived.path("the archive")).len() as f64 <= 1.0 + begun.elapsed().as_secs_f64() / 1.8);
}
