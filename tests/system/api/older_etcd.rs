//! Restores snapshots of etcd 3.4 and 3.5, and compares the result with what those servers answered.
//!
//! `older_etcd/record.sh` made the files from Debian's builds of etcd.

use std::path::Path;

use tailwater_testkit::{command, left_out, tool};
use tailwater_tests::{Kind, program};

use crate::api::snapshots::restored;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshots_of_older_releases_keep_history_leases_and_users() {
    let etcdctl = match program(Kind::Tailwater).and_then(|_| tool("etcdctl")) {
        Ok(etcdctl) => etcdctl,
        Err(error) => return left_out("snapshots of older releases", &format!("{error:#}")),
    };
    let path = format!("{}:{}", etcdctl.parent().unwrap().display(), std::env::var("PATH").unwrap());
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/older_etcd");
    for version in ["3.4.23", "3.5.16"] {
        let server = restored(Kind::Tailwater, &folder.join(format!("{version}.db")), &["--bump-revision=0"]).await;
        let mut read = command(folder.join("read.sh"));
        let output = read.env("PATH", &path).env("ETCDCTL_ENDPOINTS", server.url()).output().unwrap();
        assert!(output.status.success(), "{version}: {}", String::from_utf8_lossy(&output.stderr));
        let expected = std::fs::read_to_string(folder.join(format!("{version}.txt"))).unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stdout), expected, "{version}");
    }
}
