//! Nodes with fewer flags than the others keep the archive's history and encryption.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use tailwater_testkit::wait_until;

use super::accidents::await_status;
use super::*;
use crate::cluster::kill;

const DAYS_90: &str = "2160h0m0s";
const NEEDS_KEY: &str = "give it the archive's key with --archive-key-file";
const ALLOW: &str = "--allow-unsafe=plain-archive";
const CREDENTIALS: &str = "export AWS_ACCESS_KEY_ID=test AWS_SECRET_ACCESS_KEY=test AWS_REGION=us-east-1";

fn fanout(member: &Server, flags: &[&str]) -> Server {
    let peer_url = member.arguments.iter().find_map(|flag| flag.strip_prefix("--listen-peer-urls=")).unwrap();
    Server::start_bare(&[&["--roles=fanout", &format!("--upstream={peer_url}"), SHORTEST_CLOCK], flags].concat())
}

fn is_writing(server: &Server) -> bool {
    server.find_metric("tailwater_archive_is_writing") == Some(1.0)
}

/// Writes a key that repeats `digit`, and returns the flag that names it.
fn key_flag(home: &Path, digit: &str) -> String {
    std::fs::write(home.join(digit), digit.repeat(64)).unwrap();
    format!("--archive-key-file={}", home.join(digit).display())
}

impl Archived {
    /// Restarts the member with these flags in place of its further ones.
    fn restart_with(&mut self, flags: &[&str]) {
        kill(&mut self.server);
        self.server.arguments.retain(|flag| !flag.starts_with("--archive-"));
        self.server.arguments.extend(flags.iter().map(|flag| (*flag).to_owned()));
        self.server = self.server.again(self.path(&format!("{}.log", free_port())));
        self.server.wait_ready();
    }

    fn await_recorded(&self, flags: &str) {
        wait_until(flags, || outcome(tailwater(&["archive", "list", &self.flag])).1.contains(flags));
    }

    fn has_expired(&self) -> bool {
        self.path("the archive/life-1/kept").exists()
    }
}

#[test]
fn a_fanout_keeps_as_much_history_as_the_members() {
    let archived = Archived::start_with(&[SHORTEST_CLOCK, "--archive-retention=90d"]);
    for flags in [&[][..], &["--archive-retention=1ms"]] {
        let mut fanout = fanout(&archived.server, &[flags, &[&archived.flag]].concat());
        fanout.wait_for(DAYS_90);
        wait_until("the fanout writes", || is_writing(&fanout));
        archived.command("base").unwrap();
    }
    assert!(!archived.has_expired());
}

#[test]
fn a_retention_stays_until_a_flag_replaces_it() {
    let mut archived =
        Archived::start_with(&[SHORTEST_CLOCK, "--archive-retention=90d", "--archive-retention-bytes=5000000"]);
    archived.await_recorded(DAYS_90);
    archived.restart_with(&[]);
    archived.server.wait_for(DAYS_90);
    archived.command("base").unwrap();
    assert!(!archived.has_expired());

    // The fanout writes, and the member that has the flag only waits.
    let fanout = fanout(&archived.server, &[&archived.flag]);
    wait_until("the fanout writes", || is_writing(&fanout));
    archived.restart_with(&["--archive-retention=1s"]);
    archived.await_recorded("--archive-retention=1s --archive-retention-bytes=5000000");
    wait_until("the first base expires", || archived.has_expired());
}

#[test]
fn nothing_expires_by_default_while_a_members_flags_are_unknown() {
    let mut archived = Archived::start_with(&[SHORTEST_CLOCK]);
    archived.server.wait_for("168h0m0s");
    ask(&archived.server, &format!("member add m2 --learner --peer-urls=http://127.0.0.1:{}", free_port()));
    archived.server.wait_for("no history expires by age");
}

#[test]
fn a_fanout_without_the_members_key_serves_and_leaves_the_archive_to_them() {
    let keys = tempfile::tempdir().unwrap();
    let mut archived = Archived::start_with(&[SHORTEST_CLOCK]);
    let plain = fanout(&archived.server, &[&archived.flag]);
    wait_until("the fanout writes", || is_writing(&plain));
    archived.restart_with(&[&key_flag(keys.path(), "a")]);
    await_status(&plain, NEEDS_KEY);
    let other = fanout(&archived.server, &[&archived.flag, &key_flag(keys.path(), "b")]);
    await_status(&other, "it can't decrypt the object policy");
    ask(&plain, "put key the-secret-value");
    archived.await_revision(2);
    let is_plain = |path: &PathBuf| std::fs::read(path).unwrap().windows(12).any(|bytes| bytes == b"secret-value");
    assert!(!segments(&archived.path("the archive")).iter().any(is_plain));
    assert!(!is_writing(&plain) && !is_writing(&other));

    archived.restart_with(&[]);
    await_status(&archived.server, "it can't decrypt the object policy");
}

#[test]
fn a_restore_needs_an_amount_if_it_cannot_read_the_end_of_its_archive() {
    let keys = tempfile::tempdir().unwrap();
    let key = key_flag(keys.path(), "a");
    let archived = Archived::start_with(&[&key]);
    let file = keys.path().join("backup").display().to_string();
    ask(&archived.server, &format!("snapshot save {file}"));
    let restore = |name, flags: &[&str]| {
        let data = format!("--data-dir={}", archived.path(name).display());
        run(&[&["snapshot", "restore", &file, &archived.flag, &data], flags].concat())
    };
    let refusal = restore("refused", &[]).unwrap_err();
    assert!(refusal.contains("highest revision is unknown") && !archived.path("refused").exists(), "{refusal}");
    restore("with the key", &[&key]).unwrap();
    restore("with an amount", &["--bump-revision=min:1000000000"]).unwrap();
}

#[test]
fn a_cell_follows_the_policy_of_its_home() {
    let keys = tempfile::tempdir().unwrap();
    let key = key_flag(keys.path(), "a");
    let home = Archived::start_with(&[SHORTEST_CLOCK, &key, "--archive-retention=90d"]);
    wait_until("the policy is recorded", || home.path("the archive/policy").exists());
    await_status(&Server::start(&[&format!("{}/cells/a", home.flag)]), "the home cell encrypts it");
    assert!(!home.path("the archive/cells/a/lives").exists());
    Server::start(&[&format!("{}/cells/b", home.flag), &key]).wait_for(DAYS_90);
}

/// Just enough of S3 for a writer. Its listings are empty, which an archive must tolerate.
struct Bucket {
    objects: Arc<Mutex<BTreeMap<String, Vec<u8>>>>,
    endpoint: String,
}

impl Bucket {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = format!("--archive-endpoint=http://{}", listener.local_addr().unwrap());
        let bucket = Self { objects: Arc::default(), endpoint };
        let objects = bucket.objects.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                Self::answer(&stream, &mut objects.lock().unwrap()).ok();
            }
        });
        bucket
    }

    fn answer(mut stream: &TcpStream, objects: &mut BTreeMap<String, Vec<u8>>) -> std::io::Result<()> {
        let mut reader = BufReader::new(stream);
        let head: Vec<_> = (&mut reader).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
        let header = |name: &str| head.iter().find_map(|line| line.strip_prefix(name));
        let mut body = vec![0; header("content-length: ").map_or(0, |length| length.parse().unwrap())];
        reader.read_exact(&mut body)?;
        let mut words = head.iter().flat_map(|line| line.split(' '));
        let (method, name) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
        let (status, body) = match (method, objects.get(name).cloned()) {
            ("PUT", Some(_)) if header("if-none-match").is_some() => (412, Vec::new()),
            ("PUT", _) => {
                objects.insert(name.to_owned(), body);
                (200, Vec::new())
            }
            _ if name.contains("list-type") => (200, b"<ListBucketResult></ListBucketResult>".to_vec()),
            (_, Some(object)) => (200, object),
            (_, None) => (404, b"<Error><Code>NoSuchKey</Code></Error>".to_vec()),
        };
        let fields = "connection: close\r\netag: \"1\"\r\nlast-modified: Thu, 01 Jan 2026 00:00:00 GMT";
        write!(stream, "HTTP/1.1 {status} \r\n{fields}\r\ncontent-length: {}\r\n\r\n", body.len())?;
        stream.write_all(if method == "HEAD" { &[] } else { &body })
    }

    fn is_empty(&self) -> bool {
        self.objects.lock().unwrap().is_empty()
    }
}

/// Starts the node that `base` describes with an archive in a bucket, without waiting for it.
fn with_bucket(home: &Path, (port, base): &(u16, Vec<String>), flags: &[&str]) -> Server {
    let flags = flags.iter().chain(&["--archive=s3://backups/main", SHORTEST_CLOCK]).map(|flag| (*flag).to_owned());
    let arguments: Vec<_> = base.iter().cloned().chain(flags).collect();
    Server::spawn_limited(CREDENTIALS, *port, home.join(format!("{}.log", free_port())), &arguments)
}

/// Returns the port and the flags of a node that was started without an archive, and has been killed.
fn stopped(mut server: Server) -> (u16, Vec<String>) {
    kill(&mut server);
    (server.port, server.arguments.clone())
}

#[test]
fn a_new_archive_in_a_bucket_needs_a_key_or_a_choice() {
    let (bucket, home, port) = (Bucket::start(), tempfile::tempdir().unwrap(), free_port());
    let home = home.path();
    let mut founder = with_bucket(home, &(port, serve_flags(port, &home.join("data"))), &[&bucket.endpoint]);
    founder.wait_for(ALLOW);
    assert_eq!(founder.wait().code(), Some(1));
    assert!(!home.join("data").exists());

    let node = stopped(Server::start_in(home, &[]));
    let mut member = with_bucket(home, &node, &[&bucket.endpoint]);
    member.wait_ready();
    await_status(&member, "--archive-key-file");
    assert!(bucket.is_empty());
    kill(&mut member);

    // Once the archive exists, it goes on without the choice.
    for (revision, flags) in [(2, &[&bucket.endpoint, ALLOW][..]), (3, &[&bucket.endpoint])] {
        let mut member = with_bucket(home, &node, flags);
        member.wait_ready();
        ask(&member, "put key value");
        wait_until("it is archived", || member.find_metric("tailwater_archive_revision") >= Some(revision.into()));
        kill(&mut member);
    }
}

#[test]
fn a_fanout_does_not_begin_the_archive_of_a_member_that_has_a_key() {
    let (bucket, home) = (Bucket::start(), tempfile::tempdir().unwrap());
    let home = home.path();
    // The member can't reach the bucket, so the fanouts get there first.
    let closed = format!("--archive-endpoint=http://127.0.0.1:{}", free_port());
    let mut member = with_bucket(home, &stopped(Server::start_in(home, &[])), &[&closed, &key_flag(home, "a")]);
    member.wait_ready();
    for (flag, told) in [(ALLOW, NEEDS_KEY), (&key_flag(home, "b"), "to begin the archive with its key")] {
        let mut node = stopped(fanout(&member, &[]));
        node.1.retain(|flag| flag != SHORTEST_CLOCK);
        let mut fanout = with_bucket(home, &node, &[&bucket.endpoint, flag]);
        fanout.wait_ready();
        await_status(&fanout, told);
    }
    assert!(bucket.is_empty());
}

#[test]
fn no_node_begins_an_archive_again_on_the_disk_below_its_mount() {
    let mut archived = Archived::start();
    let directory = archived.path("the archive");
    let record = archived.path("data/ARCHIVE_MOUNT");
    assert!(record.exists());
    // This is what a member finds if the directory was a mount point at its last start.
    kill(&mut archived.server);
    std::fs::write(&record, directory.display().to_string()).unwrap();
    std::fs::remove_dir_all(&directory).unwrap();
    archived.server = archived.server.again(archived.path("again.log"));
    archived.server.wait_ready();
    await_status(&archived.server, "is no longer mounted");
    let mut fanout = fanout(&archived.server, &[&archived.flag]);
    fanout.wait_ready();
    await_status(&fanout, "its disk may not be mounted");
    assert!(!directory.join("lives").exists());
}
