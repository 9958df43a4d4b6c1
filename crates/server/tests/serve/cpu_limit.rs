//! Tests a server whose cgroup limits its CPU time. Plain files in a mount namespace stand for the cgroup.

use tailwater_testkit::{command, free_port, left_out};

use crate::support::{Server, serve_flags};

/// Sets a limit of `$QUOTA` microseconds in each 100,000, for both versions of cgroups.
const SET_LIMIT: &str = r#"
    mount -t tmpfs none /sys/fs/cgroup
    for group in $(cut -d: -f3 /proc/self/cgroup); do
        for root in . cpu cpu,cpuacct; do
            folder=/sys/fs/cgroup/$root$group
            mkdir -p "$folder"
            echo cpu >"$folder/cgroup.controllers"
            echo "$QUOTA 100000" >"$folder/cpu.max"
            echo "$QUOTA" >"$folder/cpu.cfs_quota_us"
            echo 100000 >"$folder/cpu.cfs_period_us"
        done
    done
    exec "$0" "$@"
"#;

#[test]
fn a_limit_is_rounded_up_to_whole_threads() {
    let has_namespaces = command("unshare").args(["-rm", "true"]).status().is_ok_and(|status| status.success());
    if !has_namespaces || std::thread::available_parallelism().unwrap().get() < 2 {
        return left_out("a limit on CPU time", "it needs mount namespaces and two cores");
    }
    for (quota, threads) in [(50_000, 1), (100_000, 1), (190_000, 2)] {
        let (home, port) = (tempfile::tempdir().unwrap(), free_port());
        let limit = format!(r#"export QUOTA={quota}; exec unshare -rm sh -ec '{SET_LIMIT}' "$0" "$@""#);
        let flags = serve_flags(port, &home.path().join("data"));
        let mut server = Server::spawn_limited(&limit, port, home.path().join("log"), &flags);
        server.wait_ready();
        assert_eq!(server.threads().iter().filter(|(name, _)| name == "clients").count(), threads, "{quota}");
    }
}
