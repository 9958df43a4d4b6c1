//! Tests `--archive` and `tailwater archive` with a directory as the store.

mod accidents;
mod policy;

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use tailwater_api::etcdserverpb as pb;
use tailwater_testkit::free_port;
use tempfile::TempDir;

use crate::support::{Server, outcome, serve_flags, tailwater};

/// Makes a restore wait 9 s for a sign of life.
const SHORT_CLOCK: &str = "--unsafe-archive-heartbeat=3s";
/// For tests in which no living cluster can be taken for lost.
const SHORTEST_CLOCK: &str = "--unsafe-archive-heartbeat=1s";

/// Runs a command, and returns what it has printed: its output if it succeeds, and else its errors.
fn run(arguments: &[&str]) -> Result<String, String> {
    let output = tailwater(arguments).stdout(Stdio::piped()).output().unwrap();
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
    if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
}

fn ask(server: &Server, words: &str) -> String {
    let endpoints = format!("--endpoints=127.0.0.1:{}", server.port);
    run(&words.split(' ').chain([endpoints.as_str()]).collect::<Vec<_>>()).unwrap()
}

/// A server with an archive.
struct Archived {
    server: Server,
    home: TempDir,
    flag: String,
}

impl Archived {
    fn start() -> Self {
        Self::start_with(&[])
    }

    fn start_with(flags: &[&str]) -> Self {
        let home = tempfile::tempdir().unwrap();
        let flag = format!("--archive=file://{}", home.path().join("the archive").display());
        let archived = Self { server: Server::start_in(home.path(), &[flags, &[&flag]].concat()), home, flag };
        archived.await_revision(1);
        archived
    }

    fn await_revision(&self, revision: i32) {
        let begun = Instant::now();
        while self.server.find_metric("tailwater_archive_revision") < Some(revision.into()) {
            assert!(begun.elapsed() < Duration::from_secs(60), "{}", self.server.log());
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Makes a write that creates `revision`, and waits until a segment holds it.
    fn write(&self, revision: i32, words: &str) -> String {
        let answer = ask(&self.server, words);
        self.await_revision(revision);
        answer
    }

    fn command(&self, words: &str) -> Result<String, String> {
        run(&["archive"].into_iter().chain(words.split(' ')).chain([self.flag.as_str()]).collect::<Vec<_>>())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    /// Restores a point into a data directory, and starts a server there.
    fn restore(&self, name: &str, point: &str) -> Server {
        self.command(&format!("restore {point} {}", self.restore_flags(name))).unwrap();
        Server::start_in(&self.path(name), &[])
    }

    /// The flags that restore a member whose home is `name`.
    fn restore_flags(&self, name: &str) -> String {
        format!("--data-dir={} {}", self.path(name).join("data").display(), tailwater_testkit::own_peer_flags())
    }
}

#[test]
fn a_revision_comes_back_with_its_quotas() {
    let archived = Archived::start();
    ask(&archived.server, "quota set --prefix=/a/ --keys=1");
    archived.write(2, "put /a/1 v");
    archived.write(3, "put /b v");
    ask(&archived.server, "quota remove --prefix=/a/");
    archived.write(4, "put /a/2 v");
    let earlier = archived.restore("earlier", "--revision=2");
    assert!(earlier.command("put /a/2 v").unwrap_err().contains("database space exceeded"));
    assert_eq!(ask(&archived.restore("latest", "--latest"), "quota list"), "There are no quotas.\n");
}

#[test]
fn a_revision_comes_back_with_its_leases_and_users() {
    let archived = Archived::start();
    let lease = ask(&archived.server, "lease grant 5000").split(' ').nth(1).unwrap().to_owned();
    ask(&archived.server, "user add reader --no-password");
    archived.write(2, &format!("put /a one --lease={lease}"));
    archived.write(3, "put /b two");
    std::thread::sleep(Duration::from_millis(200));
    archived.write(4, &format!("lease revoke {lease}"));
    ask(&archived.server, "user delete reader");
    archived.write(5, "put /b three");

    let earlier = archived.restore("earlier", "--revision=3 --bump-revision=0");
    assert_eq!(ask(&earlier, "get / --prefix"), "/a\none\n/b\ntwo\n");
    assert!(ask(&earlier, &format!("lease timetolive {lease} --keys")).contains("TTL(5000s)"));
    assert_eq!(ask(&earlier, "user list"), "reader\n");
    assert!(ask(&earlier, "put /c four -w json").contains("\"revision\":4"));

    let latest = archived.restore("latest", "--latest --bump-revision=1000");
    assert_eq!((ask(&latest, "get / --prefix").as_str(), ask(&latest, "user list").as_str()), ("/b\nthree\n", ""));
    assert!(ask(&latest, "get /b -w json").contains("\"revision\":1005"));

    let history = archived.command("history /a --values").unwrap();
    let lines: Vec<Vec<&str>> = history.lines().map(|line| line.split_whitespace().collect()).collect();
    assert!(
        matches!(&lines[..], [put, delete] if put[0] == "2" && put[2..] == ["put", "one"] && delete[2] == "delete"),
        "{history}"
    );
    let before_delete = archived.restore("timed", &format!("--time={}", lines[1][1]));
    assert_eq!(ask(&before_delete, "get / --prefix"), "/a\none\n/b\ntwo\n");

    let file = archived.path("snapshot.db").display().to_string();
    archived.command(&format!("restore --revision=3 --snapshot={file}")).unwrap();
    crate::support::command(&format!("snapshot restore {file} {}", archived.restore_flags("file"))).unwrap();
    let from_file = Server::start_in(&archived.path("file"), &[]);
    assert_eq!(ask(&from_file, "get / --prefix") + &ask(&from_file, "user list"), "/a\none\n/b\ntwo\nreader\n");

    assert_eq!(archived.command("diff 2 5").unwrap(), "- /a\n+ /b\n");
    assert_eq!(archived.command("diff 3 5 --prefix=/b").unwrap(), "~ /b\n");
    let listed: serde_json::Value = serde_json::from_str(&archived.command("list -w json").unwrap()).unwrap();
    assert_eq!(listed[0]["stretches"][0]["last"]["revision"], 5);
    let beyond = archived.command(&format!("restore --revision=6 --snapshot={file}")).unwrap_err();
    assert!(beyond.contains("the archive, which ends at revision 5"), "{beyond}");
}

#[tokio::test]
async fn a_watch_from_the_restored_revision_gets_its_events() {
    let archived = Archived::start();
    ask(&archived.server, "put /a one");
    ask(&archived.server, "put /b two");
    archived.write(4, "del / --prefix");
    let restored = archived.restore("restored", "--latest --bump-revision=0");
    let create =
        pb::WatchCreateRequest { key: "/".into(), range_end: "0".into(), start_revision: 4, ..Default::default() };
    let request = pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) };
    let mut client = pb::watch_client::WatchClient::new(restored.channel().await);
    let mut responses = client.watch(futures_util::stream::iter([request])).await.unwrap().into_inner();
    assert!(responses.message().await.unwrap().unwrap().created);
    let response = tokio::time::timeout(Duration::from_secs(30), responses.message()).await.unwrap().unwrap().unwrap();
    let keys: Vec<_> = response.events.into_iter().map(|event| event.kv.unwrap().key).collect();
    assert_eq!(keys, ["/a", "/b"]);
}

#[test]
fn a_quiet_watcher_lists_again_after_a_restore() {
    let archived = Archived::start();
    ask(&archived.server, "put /quiet 1");
    ask(&archived.server, "put /other 1");
    archived.write(4, "del /quiet");
    for (name, bump) in [("reused", "0"), ("raised", "1000000"), ("clock", "auto")] {
        let restored = archived.restore(name, &format!("--revision=3 --bump-revision={bump}"));
        let next = restored.revision_of("get /quiet") + 1;
        restored.compact_past(next.max(5), "/other");
        assert_eq!((restored.resumes("/quiet", 5), restored.resumes("/quiet", next)), (false, bump == "auto"));
    }
}

#[test]
fn each_restore_with_default_flags_begins_above_the_one_before() {
    let archived = Archived::start();
    archived.write(2, "put /key 1");
    archived.write(3, "del /key");
    let mut seen = 3;
    for name in ["first", "second"] {
        let restored = archived.restore(name, "--revision=2");
        assert!(restored.revision_of("get /key") > seen && !restored.resumes("/key", seen + 1));
        assert_eq!(ask(&restored, "get /key"), "/key\n1\n");
        seen = restored.revision_of("del /key");
    }
}

#[test]
fn a_prefix_comes_back_into_the_running_cluster() {
    let archived = Archived::start();
    let server = &archived.server;
    let lease = ask(server, "lease grant 5000").split(' ').nth(1).unwrap().to_owned();
    for words in
        [&format!("put /app/leased 1 --lease={lease}"), "put /app/changed 1", "put /app/same 1", "put /other 1"]
    {
        ask(server, words);
    }
    for words in [&format!("lease revoke {lease}"), "put /app/changed 2", "put /app/new 2"] {
        ask(server, words);
    }
    archived.write(9, "put /other 2");
    let (restore, before) = (
        format!("restore --revision=5 --prefix=/app/ --endpoints=127.0.0.1:{}", server.port),
        ask(server, "get / --prefix"),
    );
    let shown = archived.command(&format!("{restore} --dry-run")).unwrap();
    assert!(shown.starts_with(&format!("~ /app/changed\n+ /app/leased  (lease {lease})\n- /app/new\n")), "{shown}");
    assert_eq!(ask(server, "get / --prefix"), before);
    archived.command(&restore).unwrap();
    assert_eq!(ask(server, "get / --prefix"), "/app/changed\n1\n/app/leased\n1\n/app/same\n1\n/other\n2\n");
    assert!(ask(server, &format!("lease timetolive {lease} --keys")).contains("/app/leased"));
}

fn segments(archive: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(archive.join("life-1/segments")).unwrap();
    let mut segments: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
    segments.sort();
    segments
}

#[test]
fn a_bad_segment_is_named_and_everything_before_it_is_restored() {
    let mut archived = Archived::start();
    archived.write(2, "put key before");
    archived.write(3, "put key the-lost-value");
    archived.write(4, "put key after");
    archived.server.signal("KILL");
    archived.server.wait();
    assert_eq!(archived.command("check").unwrap(), "The archive is whole.\n");
    let holds_value = |path: &&PathBuf| std::fs::read(path).unwrap().windows(10).any(|bytes| bytes == b"lost-value");
    let segment = segments(&archived.path("the archive")).iter().find(holds_value).unwrap().clone();
    let (whole, name) = (std::fs::read(&segment).unwrap(), segment.file_name().unwrap().to_str().unwrap());
    let with_byte = |at: usize| [&whole[..at], &[whole[at].wrapping_add(1)], &whole[at + 1..]].concat();
    for (number, (bytes, told)) in [
        (Some(with_byte(whole.len() / 2)), "is damaged: checksum mismatch".to_owned()),
        (Some(whole[..100].to_vec()), format!("is truncated: it has 100 of at least {} bytes", whole.len())),
        (Some(with_byte(4)), "has format 2, but this release reads only format 1".to_owned()),
        (None, "is missing".to_owned()),
    ]
    .into_iter()
    .enumerate()
    {
        bytes.map_or_else(|| std::fs::remove_file(&segment), |bytes| std::fs::write(&segment, bytes)).unwrap();
        assert!(archived.command("check").is_err());
        let data = archived.path(&format!("{number}/data"));
        let error = archived.command(&format!("restore --latest --data-dir={}", data.display())).unwrap_err();
        assert!(error.contains(&format!("life-1/segments/{name} {told}")), "{error}");
        assert!(error.contains("can still be restored, with --incarnation=1 --revision=2"), "{error}");
        assert_eq!(ask(&archived.restore(&number.to_string(), "--life=1 --revision=2"), "get key"), "key\nbefore\n");
    }
}

/// The writer looks for its base from time to time. After a restart, it must know its incarnation without its record.
#[test]
fn an_archive_that_is_deleted_under_its_writer_fills_again() {
    let mut archived = Archived::start_with(&[SHORT_CLOCK]);
    archived.write(2, "put early 1");
    for folder in ["lives", "life-1"] {
        std::fs::rename(archived.path("the archive").join(folder), archived.path(folder)).unwrap();
    }
    let begun = Instant::now();
    while !archived.command("list").is_ok_and(|list| list.contains("bases: 1")) {
        assert!(begun.elapsed() < Duration::from_secs(120), "{}", archived.server.log());
        std::thread::sleep(Duration::from_secs(1));
    }
    archived.server.signal("KILL");
    archived.server.wait();
    archived.server = Server::start_in(archived.home.path(), &[&archived.flag]);
    archived.write(3, "put late 2");
    assert!(!archived.command("list").unwrap().contains("Incarnation 2"));
    assert_eq!(ask(&archived.restore("copy", "--latest"), "get a z"), "early\n1\nlate\n2\n");
}

/// This test keeps the default intervals.
#[test]
fn no_second_cluster_begins_while_the_first_is_alive() {
    let archived = Archived::start();
    let second = |flags: &[&str]| {
        let (port, mut arguments) = (free_port(), vec![archived.flag.clone()]);
        arguments.splice(..0, serve_flags(port, &archived.path("second")));
        arguments.extend(flags.iter().map(|flag| (*flag).to_owned()));
        Server::spawn(port, archived.path("second.log"), &arguments)
    };
    let mut empty = second(&[]);
    empty.wait_for("start all members with --restore-from-archive");
    assert_eq!(empty.wait().code(), Some(1));
    let mut copy = second(&["--restore-from-archive"]);
    copy.wait_for("set --allow-unsafe=other-archive");
    assert_eq!(copy.wait().code(), Some(1));
    let mut restoring = second(&["--restore-from-archive", "--allow-unsafe=other-archive"]);
    restoring.wait_for("restoring from the archive, unless");
    restoring.wait_for("the archive still grows, so its cluster is alive");
    assert_eq!(restoring.wait().code(), Some(1));
}

#[test]
fn a_cluster_that_comes_back_after_its_restore_takes_no_writes_unless_it_is_kept() {
    let archived = Archived::start_with(&[SHORTEST_CLOCK]);
    archived.write(2, "put key kept");
    archived.server.signal("STOP");
    let (port, mut arguments) =
        (free_port(), vec![archived.flag.clone(), "--restore-from-archive".into(), SHORTEST_CLOCK.into()]);
    arguments.splice(..0, serve_flags(port, &archived.path("second")));
    arguments.push("--allow-unsafe=other-archive".into());
    let mut second = Server::spawn(port, archived.path("second.log"), &arguments);
    second.wait_ready();
    assert_eq!(ask(&second, "get key"), "key\nkept\n");
    assert!(second.revision_of("get key") > 1 << 40, "the revision comes from the clock");
    let mut first = archived.server;
    first.signal("CONT");
    first.wait_for("a different cluster has taken over this cluster's archive");
    assert!(ask(&first, "alarm list").contains("CORRUPT"));

    // The operator keeps the first cluster, and restarts it before it has taken the archive back.
    let advice = accidents::await_status(&first, "CORRUPT is raised for the whole cluster");
    assert!(advice.lines().nth(1).unwrap().contains("another cluster has replaced this one"), "{advice}");
    accidents::await_status(&first, "so this one has raised CORRUPT");
    second.signal("STOP");
    ask(&first, "alarm disarm");
    first.signal("KILL");
    first.wait();
    let mut first = first.again(archived.home.path().join("again.log"));
    first.wait_for("added a base to the archive");
    ask(&first, "put key later");
    second.signal("CONT");
    second.wait_for("raising the CORRUPT alarm");
}

#[test]
fn a_fanout_with_an_archive_shows_the_frames_that_it_keeps() {
    const VALUE_BYTES: u16 = 10_000;
    let (member, home) = (Server::start(&[]), tempfile::tempdir().unwrap());
    let peer_url = member.arguments.iter().find_map(|flag| flag.strip_prefix("--listen-peer-urls=")).unwrap();
    let upstream = format!("--upstream={peer_url}");
    let archive = format!("--archive=file://{}", home.path().display());
    let fanout = Server::start_bare(&["--roles=fanout,gateway", &upstream, &archive]);
    for key in ["a", "b", "c"] {
        ask(&member, &format!("put {key} {}", "v".repeat(VALUE_BYTES.into())));
    }
    let begun = Instant::now();
    while fanout.find_metric("tailwater_fanout_recent_frames_bytes") < Some(3.0 * f64::from(VALUE_BYTES)) {
        assert!(begun.elapsed() < Duration::from_secs(60), "{}", fanout.log());
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn wrong_flags_are_named() {
    let home = tempfile::tempdir().unwrap();
    let key = home.path().join("key");
    std::fs::write(&key, "too short\n").unwrap();
    let (archive, key) =
        (format!("--archive=file://{}", home.path().display()), format!("--archive-key-file={}", key.display()));
    for (arguments, told) in [
        (&["serve", "--archive=/var/backup"][..], "must have the form s3://BUCKET/PREFIX, gs://BUCKET/PREFIX"),
        (&["serve", "--restore-from-archive"], "requires --archive"),
        (&["serve", &archive, &key], "--archive-key-file"),
        (&["serve", &archive, "--roles=gateway", "--upstream=http://127.0.0.1:1"], "a node that has all keys"),
        (&["serve", &archive, "--unsafe-archive-heartbeat=0s"], "must be from 1s to 10s"),
        (&["serve", &archive, "--archive-interval=1m"], "must be from 100ms to 10s"),
        (&["archive", "list"], "specify the archive with --archive"),
        (&["archive", "list", &archive], "no cluster has written to"),
        (&["archive", "restore", "--time=noon", &archive], "such as 2026-01-02T03:04:05Z"),
    ] {
        let (code, errors) = outcome(tailwater(arguments));
        assert!(code == Some(1) && errors.contains(told), "{arguments:?}: {errors}");
    }
    let mut by_variable = tailwater(&["archive", "list"]);
    by_variable.env("TAILWATER_ARCHIVE", archive.trim_start_matches("--archive="));
    assert!(outcome(by_variable).1.contains("no cluster has written to"));
}
