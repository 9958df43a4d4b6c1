//! What etcd's users do works here too, or fails with the reason.

use std::fs;
use std::path::Path;

use tailwater_testkit::free_port;

use crate::cluster::kill;
use crate::support::{Server, command, outcome, serve_flags, tailwater};

/// Restores `source` into the folder `name` of `home`, and starts a member on it.
fn restored(home: &Path, name: &str, source: &str, flags: &[&str]) -> Server {
    let port = free_port();
    let mut arguments = serve_flags(port, &home.join(name));
    let (data, peer) = (&arguments[1], arguments.last().unwrap());
    let initial = peer.replace("--initial-advertise-peer-urls", "--initial-cluster=default");
    command(&format!("snapshot restore {source} {data} {peer} {initial}")).unwrap();
    arguments.extend(flags.iter().map(|&flag| flag.to_owned()));
    let mut server = Server::spawn(port, home.join(format!("{name}.log")), &arguments);
    server.wait_ready();
    server
}

fn resumes_a_quiet_watch(server: &Server) -> bool {
    let next = server.revision_of("put /quiet 1") + 1;
    server.compact_past(next, "/busy");
    server.resumes("/quiet", next)
}

#[test]
fn a_restored_folder_stops_the_member_and_both_ways_out_work() {
    let home = tempfile::tempdir().unwrap();
    let (mut server, data) = (Server::start_in(home.path(), &[]), home.path().join("data"));
    server.command("put key saved").unwrap();
    fs::create_dir_all(data.join("member/snap")).unwrap();
    server.command(&format!("snapshot save {}/member/snap/db", data.display())).unwrap();
    server.command("put key current").unwrap();
    kill(&mut server);
    for _ in 0..2 {
        let mut refused = server.again(home.path().join("log"));
        assert!(!refused.wait().success());
        assert!(refused.log().contains(&format!("`tailwater snapshot restore {} --data-dir=NEW`", data.display())));
        assert!(refused.log().contains(&format!("`mv {0}/member {0}/member.unused`", data.display())));
    }
    assert_eq!(restored(home.path(), "new", data.to_str().unwrap(), &[]).command("get key").unwrap(), "key\nsaved\n");
    fs::rename(data.join("member"), data.join("member.unused")).unwrap();
    let mut kept = server.again(home.path().join("log"));
    kept.wait_ready();
    assert_eq!(kept.command("get key").unwrap(), "key\ncurrent\n");
}

#[test]
fn the_folder_that_a_move_has_left_is_not_restored_in_place_of_the_newer_data() {
    let home = tempfile::tempdir().unwrap();
    let (mut server, data) = (Server::start_in(home.path(), &[]), home.path().join("data"));
    server.command("put key old").unwrap();
    fs::create_dir_all(data.join("member/snap")).unwrap();
    server.command(&format!("snapshot save {}/member/snap/db", data.display())).unwrap();
    server.command("put key current").unwrap();
    kill(&mut server);
    // Without a record, a member accepts a folder that it has run beside.
    fs::remove_file(data.join("ETCD_FOLDER")).unwrap();
    fs::File::open(data.join("member")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    let mut server = server.again(home.path().join("log"));
    server.wait_ready();
    let (data, new) = (data.display(), home.path().join("new"));
    assert!(server.command(&format!("restore --snapshot={data} --key=key")).unwrap_err().contains("or add --yes"));
    kill(&mut server);
    for source in [data.to_string(), format!("{data}/member/snap/db")] {
        let refusal = command(&format!("snapshot restore {source} --data-dir={}", new.display())).unwrap_err();
        assert!(refusal.contains(&format!("`tailwater snapshot export {data} FILE`")) && !new.exists(), "{refusal}");
    }
    let old = restored(home.path(), "new", &format!("{data} --accept-loss"), &[]);
    assert_eq!(old.command("get key").unwrap(), "key\nold\n");
}

#[test]
fn a_new_store_resumes_quiet_watches_only_if_it_was_founded_with_the_flag() {
    for flags in [&[][..], &["--resume-quiet-watches=true"]] {
        let home = tempfile::tempdir().unwrap();
        let mut server = Server::start_in(home.path(), flags);
        let peer = server.arguments.iter().find_map(|flag| flag.strip_prefix("--listen-peer-urls=")).unwrap();
        let fanout = Server::start_bare(&["--roles=fanout", &format!("--upstream={peer}")]);
        assert_eq!([&server, &fanout].map(resumes_a_quiet_watch), [!flags.is_empty(); 2]);
        for signal in ["KILL", "TERM"] {
            server.signal(signal);
            server.wait();
            server = server.again(home.path().join("log"));
            server.wait_ready();
            assert_eq!(resumes_a_quiet_watch(&server), !flags.is_empty(), "after {signal}");
        }
    }
}

#[test]
fn a_restored_store_resumes_quiet_watches_only_if_its_revision_came_from_a_clock() {
    let (home, origin) = (tempfile::tempdir().unwrap(), Server::start(&[]));
    let file = home.path().join("backup").display().to_string();
    origin.command("put key 1").unwrap();
    origin.command(&format!("snapshot save {file}")).unwrap();
    let clock = restored(home.path(), "clock", &format!("{file} --bump-revision=auto"), &[]);
    let fixed = format!("{file} --bump-revision=5000000000000000 --mark-compacted");
    let fixed = restored(home.path(), "fixed", &fixed, &["--resume-quiet-watches=true"]);
    fixed.command(&format!("snapshot save {file}")).unwrap();
    for flags in ["", " --bump-revision=auto"] {
        let data = home.path().join("ahead");
        let refusal = command(&format!("snapshot restore {file} --data-dir={}{flags}", data.display())).unwrap_err();
        assert!(refusal.contains("ahead of the clock") && !data.exists(), "{refusal}");
    }
    let ahead = restored(home.path(), "ahead", &format!("{file} --bump-revision=min:1000000000"), &[]);
    assert_eq!([&clock, &fixed, &ahead].map(resumes_a_quiet_watch), [true, false, false]);
}

/// The member can't tell a restart from a rollback of its disk. The fanout keeps running, and sees no revision fall.
#[test]
fn a_restart_of_the_only_member_suspends_quiet_watches_at_all_nodes() {
    let home = tempfile::tempdir().unwrap();
    let mut server = Server::start_in(home.path(), &["--resume-quiet-watches=true"]);
    let peer = server.arguments.iter().find_map(|flag| flag.strip_prefix("--listen-peer-urls=")).unwrap();
    let fanout = Server::start_bare(&["--roles=fanout", &format!("--upstream={peer}")]);
    assert_eq!([&server, &fanout].map(resumes_a_quiet_watch), [true; 2]);
    server.signal("TERM");
    server.wait();
    server.arguments.retain(|flag| !flag.starts_with("--resume-quiet-watches"));
    let mut server = server.again(home.path().join("log"));
    server.wait_ready();
    tailwater_testkit::wait_until("the fanout serves", || fanout.command("put /back 1").is_ok());
    assert_eq!([&server, &fanout].map(resumes_a_quiet_watch), [false; 2]);
}

#[test]
fn a_flag_wins_over_its_variable() {
    let [named, exported] = [(); 2].map(|()| Server::start(&[]));
    let mut put = tailwater(&["put", "key", "1", &format!("--endpoints=127.0.0.1:{}", named.port)]);
    put.env("ETCDCTL_ENDPOINTS", format!("127.0.0.1:{}", exported.port));
    assert_eq!(outcome(put), (Some(0), String::new()));
    assert_eq!([named, exported].map(|it| it.command("get key").unwrap()), ["key\n1\n", ""]);
}
