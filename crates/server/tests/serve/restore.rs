//! Tests `tailwater history`, `tailwater restore` and `--bump-revision=auto`.

mod undo;

use crate::cluster::Cluster;
use crate::support::{Server, command};

fn all(server: &Server) -> String {
    server.command("get --prefix /").unwrap().split_whitespace().collect::<Vec<_>>().join(" ")
}

fn run_all(server: &Server, lines: &str) {
    for line in lines.split(", ") {
        server.command(line).unwrap();
    }
}

#[test]
fn history_finds_the_revision_before_a_delete() {
    let server = Server::start(&[]);
    let terminating = r#"put /k {"metadata":{"deletionTimestamp":"now"}}"#;
    run_all(
        &server,
        &format!("put /k one, put /other 1, put /k two, put /other 2, {terminating}, del /k, put /other 3"),
    );
    let history = || server.command("history /k --values").unwrap().split_whitespace().collect::<Vec<_>>().join(" ");
    let since_two = r#"4 put two 6 put (terminating) {"metadata":{"deletionTimestamp":"now"}} 7 delete"#;
    assert_eq!(history(), format!("2 put one {since_two} Revision 5 is the last before it was deleted."));
    server.command("compact 5").unwrap();
    assert!(history().starts_with(since_two), "{}", history());
    assert!(server.command("history /never").unwrap_err().contains("no version of /never"));
}

#[test]
fn only_the_chosen_keys_go_back() {
    let server = Server::start(&[]);
    run_all(&server, "put /a/1 old, put /a/2 old, put /b old, put /bb old, put /c/1 old");
    run_all(&server, "del /a/1, put /a/2 new, put /a/3 new, del /b --prefix, del /c/1");
    let restore = |flags: &str| server.command(&format!("restore --revision=6 {flags}")).unwrap();
    assert!(restore("--prefix=/a/ --dry-run").starts_with("+ /a/1\n~ /a/2\n- /a/3\n"));
    restore("--prefix=/a/ --key=/b --missing");
    assert_eq!(all(&server), "/a/1 old /a/2 new /a/3 new /b old");
    restore("--prefix=/a/ --prefix=/a --prefix=/c/ --key=/a/1");
    assert_eq!(all(&server), "/a/1 old /a/2 old /b old /c/1 old");
    let mistyped = server.command("restore --revision=6 --key=/bb --prefix=/d/ --missing").unwrap_err();
    assert!(mistyped.contains("no key begins with /d/ at revision 6"), "{mistyped}");
    assert_eq!(all(&server), "/a/1 old /a/2 old /b old /c/1 old");
    assert!(server.command("restore --revision=99 --key=/b").unwrap_err().contains("future revision"));
    server.command("compact 8").unwrap();
    assert!(server.command("restore --revision=6 --key=/bb").unwrap_err().contains("--snapshot"));
}

#[test]
fn an_ended_lease_is_granted_again_only_if_its_ttl_is_known() {
    let (server, folder) = (Server::start(&[]), tempfile::tempdir().unwrap());
    let grant = || server.command("lease grant 600").unwrap().split(' ').nth(1).unwrap().to_owned();
    let (ended, alive, file) = (grant(), grant(), folder.path().join("backup").display().to_string());
    run_all(
        &server,
        &format!("put /ended 1 --lease={ended}, put /alive 1 --lease={alive}, put /plain 1, put /plain 2"),
    );
    run_all(&server, &format!("snapshot save {file}, lease revoke {ended}, del / --prefix"));
    assert!(server.command("restore --revision=5 --prefix=/ --dry-run").unwrap_err().contains("such as /ended\n"));
    assert!(server.command("restore --revision=5 --prefix=/").unwrap_err().contains("only 2 of 3 keys"));
    assert_eq!(all(&server), "/alive 1 /plain 2");
    server.command(&format!("restore --snapshot={file} --revision=4 --prefix=/")).unwrap();
    assert_eq!(all(&server), "/alive 1 /ended 1 /plain 1");
    assert!(server.command(&format!("lease timetolive {ended}")).unwrap().contains("TTL(600s)"));
    let beyond = server.command(&format!("restore --snapshot={file} --revision=6 --prefix=/"));
    assert!(beyond.unwrap_err().contains("revisions 1 to 5"));
}

#[test]
fn one_member_is_restored_above_the_clock_and_the_others_start_empty() {
    let (origin, mut cluster) = (Server::start(&[]), Cluster::new());
    let file = cluster.data(9).display().to_string();
    run_all(&origin, &format!("put /key 1, snapshot save {file}"));
    let urls =
        cluster.peer_urls.iter().enumerate().flat_map(|(at, urls)| urls.iter().map(move |url| format!("m{at}={url}")));
    let initial = urls.collect::<Vec<_>>().join(",");
    let said = command(&format!(
        "snapshot restore {file} --bump-revision=auto --name=m0 --data-dir={} --initial-advertise-peer-urls={} \
         --initial-cluster={initial}",
        cluster.data(0).display(),
        cluster.peer_urls[0].join(",")
    ));
    let mut members = [0, 1, 2].map(|at| cluster.start(at, &[]));
    members.iter_mut().for_each(Server::wait_ready);
    let revision = members[2].revision_of("get /key");
    assert!(said.unwrap().contains(&format!("raised to {revision}.")) && (1 << 40..10_i64.pow(14)).contains(&revision));
    assert_eq!(all(&members[2]), "/key 1");
    assert!(members[0].command("get /key --rev=2").unwrap_err().contains("compacted"));
    // The others are voters with all the data.
    let [restored, second, _third] = members;
    drop(restored);
    tailwater_testkit::wait_until("the others take a write", || second.command("put /key 2").is_ok());
}

#[test]
fn endpoints_of_two_clusters_and_a_file_that_is_being_saved_are_refused() {
    let ([one, other], folder) = ([(); 2].map(|()| Server::start(&[])), tempfile::tempdir().unwrap());
    let save = format!("snapshot save {}", folder.path().join("backup").display());
    for line in ["restore --revision=1 --prefix=/", "history /key", &save] {
        let refusal = command(&format!("{line} --endpoints=127.0.0.1:{},127.0.0.1:{}", one.port, other.port));
        assert!(refusal.unwrap_err().contains("different clusters"), "{line}");
    }
    let part = std::fs::File::create(folder.path().join("backup.part")).unwrap();
    part.lock().unwrap();
    assert!(one.command(&save).unwrap_err().contains("another command"));
    drop(part);
    one.command(&save).unwrap();
}

#[test]
fn deletes_make_room_in_a_quota_and_a_refused_restore_leaves_no_lease() {
    let (server, folder) = (Server::start(&[]), tempfile::tempdir().unwrap());
    let lease = server.command("lease grant 600").unwrap().split(' ').nth(1).unwrap().to_owned();
    let file = folder.path().join("backup").display().to_string();
    run_all(&server, &format!("put /a 1, put /b 1 --lease={lease}, snapshot save {file}, lease revoke {lease}"));
    run_all(&server, "del /a, put /z 1, quota set --prefix=/ --keys=1");
    server.command("restore --revision=2 --prefix=/").unwrap();
    assert_eq!(all(&server), "/a 1");
    assert!(
        server
            .command("restore --revision=3 --key=/b")
            .unwrap_err()
            .contains("none of the selected keys can be restored")
    );
    let refusal = server.command(&format!("restore --snapshot={file} --prefix=/")).unwrap_err();
    assert!(refusal.contains("nothing was written: / would have 2 keys"), "{refusal}");
    assert!(server.command("lease list").unwrap().contains("found 0 leases"));
}
