//! Restores and copies show their progress, and an accident leaves no half of a store in use.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use tailwater_testkit::{acceptance, wait_until};

use crate::cluster::{Cluster, kill};
use crate::support::{Server, command, limited, outcome, tailwater};

/// Saves 12 MB that don't compress, half of them compacted. Returns the file, and the hash of its history.
fn backup(cluster: &Cluster) -> (PathBuf, serde_json::Value) {
    let (origin, file) = (Server::start(&[]), cluster.data(9));
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let mut kv = origin.kv().await;
        for at in 0..120 {
            let mut value = vec![0; 100_000];
            rand::fill(&mut value[..]);
            let key = format!("/{}", at * 7 % 110).into();
            let put = tailwater_api::etcdserverpb::PutRequest { key, value: value.into(), ..Default::default() };
            kv.put(put).await.unwrap();
        }
    });
    origin.command("compact 60 --physical").unwrap();
    origin.command(&format!("snapshot save {}", file.display())).unwrap();
    (file, hash(&origin))
}

fn hash(server: &Server) -> serde_json::Value {
    let answer: serde_json::Value = serde_json::from_str(&server.command("endpoint hashkv -w json").unwrap()).unwrap();
    Some(answer[0]["HashKV"]["hash"].clone()).filter(serde_json::Value::is_number).unwrap()
}

/// Returns the command line that restores the first member, as a cluster of its own.
fn restore_line(cluster: &Cluster, file: &Path) -> String {
    let (file, data, url) = (file.display(), cluster.data(0), &cluster.peer_urls[0][1]);
    format!(
        "snapshot restore {file} --bump-revision=0 --name=m0 --data-dir={} --initial-advertise-peer-urls={url} \
         --initial-cluster=m0={url}",
        data.display()
    )
}

fn kills() -> usize {
    if acceptance() { 50 } else { 3 }
}

#[test]
fn a_damaged_snapshot_leaves_nothing_behind() {
    let cluster = Cluster::new();
    let (file, _) = backup(&cluster);
    let whole = fs::read(&file).unwrap();
    let flipped = |at: usize| {
        let mut bytes = whole.clone();
        bytes[at] ^= 1;
        bytes
    };
    // The ID of the first leaf, a value, and the checksum itself.
    let flips = [3 * 4096, whole.len() / 2, whole.len() - 1].map(|at| (flipped(at), "checksum does not match"));
    let cuts = [(whole.len() / 2, "is truncated"), (whole.len() - 1, "checksum at the end of the file is missing")];
    for (bytes, reason) in flips.into_iter().chain(cuts.map(|(end, reason)| (whole[..end].to_vec(), reason))) {
        fs::write(&file, bytes).unwrap();
        let said = command(&restore_line(&cluster, &file)).unwrap_err();
        assert!(said.contains(reason) && !cluster.data(0).exists(), "{said}");
    }
    // Nor does it harm a member that is already there.
    fs::write(&file, &whole).unwrap();
    command(&restore_line(&cluster, &file)).unwrap();
    fs::write(&file, flipped(whole.len() / 2)).unwrap();
    command(&restore_line(&cluster, &file)).unwrap_err();
    assert!(cluster.data(0).join("state/CURRENT").exists());
}

#[test]
fn a_restore_that_is_killed_or_cannot_write_is_whole_or_never_served() {
    let mut cluster = Cluster::new();
    let (file, expected) = backup(&cluster);
    let line = restore_line(&cluster, &file);
    let restore = || tailwater(&line.split(' ').collect::<Vec<_>>());
    let (code, said) = outcome(limited("trap '' XFSZ; ulimit -f 1000", &restore()));
    assert!(code == Some(1) && said.contains("File too large"), "{said}");
    assert!(said.contains(&format!("can't write to {}", cluster.data(0).display())), "{said}");
    let mut check = |is_whole: Option<bool>| {
        let data = cluster.data(0);
        let has_identity = data.join("IDENTITY").exists();
        assert!(is_whole.is_none_or(|is_whole| is_whole == has_identity));
        if has_identity {
            let mut member = cluster.start(0, &[]);
            member.wait_ready();
            assert_eq!(hash(&member), expected);
        } else if data.join("IDENTITY.tmp").exists() {
            let mut member = cluster.start(0, &[]);
            assert!(!member.wait().success() && member.log().contains("interrupted restore"), "{}", member.log());
        }
        fs::remove_dir_all(data).ok();
    };
    check(Some(false));
    let began = Instant::now();
    command(&line).unwrap();
    let took = began.elapsed();
    check(Some(true));
    for _ in 0..kills() {
        let mut restoring = restore().spawn().unwrap();
        std::thread::sleep(rand::random_range(Duration::ZERO..took));
        restoring.kill().unwrap();
        restoring.wait().unwrap();
        check(None);
    }
}

/// Starts a restored member. It has no raft log from which another could catch up.
fn start_source(cluster: &mut Cluster, rate: &str) -> Server {
    let (file, _) = backup(cluster);
    command(&restore_line(cluster, &file)).unwrap();
    let mut source = cluster.start(0, &[&format!("--transfer-rate-bytes={rate}")]);
    source.wait_ready();
    source
}

/// Returns the learner's ID.
fn add_learner(cluster: &Cluster, source: &Server) -> u64 {
    let added = source.command(&format!("member add m1 --learner -w json --peer-urls={}", cluster.peer_urls[1][0]));
    serde_json::from_str::<serde_json::Value>(&added.unwrap()).unwrap()["member"]["ID"].as_u64().unwrap()
}

/// With so little memory, the learner stores its progress often.
fn start_learner(cluster: &mut Cluster) -> Server {
    let initial = format!("--initial-cluster=m0={},m1={}", cluster.peer_urls[0][1], cluster.peer_urls[1][0]);
    cluster.start(1, &["--initial-cluster-state=existing", &initial, "--cache-bytes=5MiB"])
}

#[test]
fn a_learner_is_defragmented() {
    let mut cluster = Cluster::new();
    let url = cluster.peer_urls[0][1].clone();
    let mut source =
        cluster.start(0, &[&format!("--initial-cluster=m0={url}"), &format!("--initial-advertise-peer-urls={url}")]);
    source.wait_ready();
    add_learner(&cluster, &source);
    let mut learner = start_learner(&mut cluster);
    learner.wait_ready();
    learner.command("defrag").unwrap();
    learner.wait_for("finished defragment");
    assert!(learner.command("put key 1").unwrap_err().contains("rpc not supported for learner"));
}

#[test]
fn status_shows_how_far_a_member_has_copied() {
    let mut cluster = Cluster::new();
    let source = start_source(&mut cluster, "1MiB");
    add_learner(&cluster, &source);
    let _learner = start_learner(&mut cluster);
    wait_until("status shows the copy", || {
        let mut status = tailwater(&["status", &format!("--endpoints=http://127.0.0.1:{}", source.port)]);
        let text = String::from_utf8(status.stdout(std::process::Stdio::piped()).output().unwrap().stdout).unwrap();
        let parts = ["m1: copying the state: ", " of 11.4 MiB, ", "iB/s, ", "s left"];
        text.lines().any(|line| parts.iter().all(|part| line.contains(part)))
    });
}

#[test]
fn a_copy_is_whole_after_kills() {
    let mut cluster = Cluster::new();
    let source = start_source(&mut cluster, "6MiB");
    let mut killed = 0;
    while killed < kills() {
        let id = add_learner(&cluster, &source);
        let mut learner = start_learner(&mut cluster);
        learner.wait_for("copying the state of another member");
        while killed < kills() {
            std::thread::sleep(rand::random_range(Duration::ZERO..Duration::from_secs(1)));
            if learner.log().contains("ready to serve client requests") {
                break;
            }
            kill(&mut learner);
            killed += 1;
            learner = start_learner(&mut cluster);
        }
        learner.wait_ready();
        assert!(learner.log().contains(r#""agree":1,"disagree":0"#), "{}", learner.log());
        drop(learner);
        source.command(&format!("member remove {id:x}")).unwrap();
        fs::remove_dir_all(cluster.data(1)).unwrap();
    }
}
