use clap::Parser;
use tailwater_data_dir::Locked;

use super::*;
use crate::urls::Place;

#[derive(Parser)]
struct Line {
    #[command(flatten)]
    flags: Flags,
}

fn config(arguments: &[&str]) -> Result<Config, String> {
    let line = std::iter::once("serve").chain(arguments.iter().copied());
    Config::from_flags(&Line::try_parse_from(line).expect("known flags").flags)
}

/// Opens the data directory, and initializes it for a single member if it is empty.
fn data_dir(config: &Config) -> DataDir {
    match DataDir::lock(&config.data_dir).expect("nobody else uses it") {
        Locked::Begun(begun) => begun,
        Locked::Empty(empty) => empty.begin(config.founding.as_ref().expect("a member").beginning()).expect("written"),
    }
}

#[test]
fn defaults_match_etcd() {
    let config = config(&[]).expect("valid");
    assert_eq!(config.data_dir, PathBuf::from("default.tailwater"));
    assert_eq!(config.client_listens[0].place, Place::Port("127.0.0.1:2379".parse().expect("an address")));
    let directory = tempfile::tempdir().expect("a directory");
    let config = Config { data_dir: directory.path().join("data"), ..config };
    let consensus = config.consensus(&data_dir(&config));
    assert_eq!((consensus.election_ticks, consensus.lease_ttl_min), (10, 2));
    assert_eq!(consensus.request_timeout, Duration::from_secs(7));
    assert_eq!(consensus.quota_bytes, 2 << 30);
    let identity = config.founding.as_ref().expect("a member").identity;
    assert_eq!(config.fanout(identity).progress_interval, Duration::from_secs(600));
    assert_eq!(config.api_server(identity).message_bytes_max(), 2 << 20);
}

#[test]
fn the_stuck_timeout_outlasts_an_election_by_default() {
    for (flag, seconds) in [("--name=default", 15), ("--election-timeout=10s", 50), ("--stuck-timeout=1m", 60)] {
        assert_eq!(config(&[flag]).expect("valid").stuck_timeout, Duration::from_secs(seconds));
    }
}

#[test]
fn initialized_member_ignores_initial_cluster_flags() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().to_str().expect("a name in UTF-8");
    let begun = config(&["--data-dir", path]).expect("valid");
    drop(data_dir(&begun));
    for flags in [&["--initial-cluster-state=existing"][..], &["--initial-cluster=other=http://localhost:2380"]] {
        let again = config(&[&["--data-dir", path], flags].concat()).expect("valid");
        assert!(data_dir(&again).is_existing);
    }
}

#[test]
fn invalid_flags_are_rejected_with_a_fix() {
    let cases: &[(&[&str], &str)] = &[
        (&["--listen-client-urls=http://127.0.0.1:1"], "--advertise-client-urls is required"),
        (&["--initial-cluster=other=http://localhost:2380"], "must contain \"default\""),
        (&["--initial-cluster=default=http://localhost:1"], "make them equal"),
        (&["--initial-cluster-state=existing"], "needs --initial-cluster"),
        (&["--stuck-timeout=0s"], "must be at least 4s"),
        (&["--election-timeout=400"], "at least five times --heartbeat-interval"),
        (&["--heartbeat-interval=858993460"], "at least five times --heartbeat-interval"),
        (&["--listen-client-http-urls=https://127.0.0.1:1"], "must be provided for client url https://127.0.0.1:1"),
        (&["--heartbeat-interval=0"], "at least 1 ms"),
        (&["--auto-compaction-mode=x"], "must be periodic or revision"),
        (&["--auto-compaction-retention=5x"], "not a duration"),
        (&["--watch-progress-notify-interval=50ms"], "at least 100ms"),
        (&["--watch-progress-pace=1s"], "at most 100ms"),
        (&["--log-level=loud"], "must be debug"),
        (&["--listen-metrics-urls=https://127.0.0.1:1"], "must be provided for metrics secure url"),
        (&["--listen-metrics-urls=ftp://127.0.0.1:1"], "must begin with http://"),
        (&["--listen-peer-urls=http://127.0.0.1"], "host and a port"),
        (&["--listen-peer-urls=https://127.0.0.1:1"], "cannot listen on TLS for 127.0.0.1:1"),
        (
            &["--listen-client-urls=https://127.0.0.1:1", "--advertise-client-urls=https://127.0.0.1:1"],
            "must be provided for client url https://127.0.0.1:1 with HTTPS scheme",
        ),
        (&["--cipher-suites=TLS_FOO"], "unexpected TLS cipher suite \"TLS_FOO\""),
        (&["--tls-min-version=TLS1.1"], "unexpected TLS version \"TLS1.1\""),
        (&["--log-format=xml"], "must be json or console"),
        (&["--log-outputs=/nowhere/at/all"], "--log-outputs: \"/nowhere/at/all\""),
        (&["--stream-chunk-bytes=1"], "at least 4096"),
        (&["--roles=relay"], "must be member, fanout, gateway, or consensus"),
        (&["--roles=fanout,gateway"], "needs --upstream"),
        (&["--upstream=http://127.0.0.1:1"], "for fanouts and gateways"),
        (&["--roles=consensus", "--upstream=http://127.0.0.1:1"], "for fanouts and gateways"),
        (&["--roles=fanout,gateway", "--upstream=127.0.0.1:1"], "must begin with http://"),
        (&["--prefixes=/a/"], "--prefixes is for fanouts"),
        (&["--roles=fanout,gateway", "--upstream=http://h:1", "--prefixes=/a/,"], "contains an empty prefix"),
        (
            &["--roles=fanout,gateway", "--upstream=http://h:1", "--initial-advertise-peer-urls=http://h:2"],
            "without --listen-peer-urls",
        ),
        (&["--reported-version=3"], "major.minor.patch"),
        (&["--skip-unreadable-entries"], "needs --force-new-cluster"),
    ];
    for (arguments, part) in cases {
        let reason = config(arguments).expect_err("refused");
        assert!(reason.contains(part), "{arguments:?}: {reason}");
        assert!(!reason.contains('\n'), "{reason}");
    }
}

#[test]
fn sizes_and_times_take_units() {
    for (plain, with_unit) in [
        ("--quota-backend-bytes=8589934592", "--quota-backend-bytes=8GiB"),
        ("--raft-log-bytes=134217728", "--raft-log-bytes=128MiB"),
        ("--cache-bytes=536870912", "--cache-bytes=512MiB"),
        ("--window-bytes=1073741824", "--window-bytes=1GiB"),
        ("--stream-chunk-bytes=32768", "--stream-chunk-bytes=32KiB"),
        ("--watch-memory-bytes=536870912", "--watch-memory-bytes=0.5GiB"),
        ("--list-memory-bytes=1000000", "--list-memory-bytes=1MB"),
        ("--max-request-bytes=2097152", "--max-request-bytes=2MiB"),
        ("--heartbeat-interval=50", "--heartbeat-interval=50ms"),
        ("--election-timeout=2000", "--election-timeout=2s"),
        ("--auth-token-ttl=600", "--auth-token-ttl=10m"),
        ("--auto-compaction-retention=2", "--auto-compaction-retention=2h"),
    ] {
        let [plain, with_unit, default] = [&[plain][..], &[with_unit], &[]].map(|flags| {
            let config = config(flags).expect("valid");
            Config { founding: None, ..config }
        });
        // `given` has the text of the flags.
        let parsed = |config: &Config| format!("{:?}", Config { given: Given::default(), ..config.clone() });
        assert_eq!(parsed(&plain), parsed(&with_unit));
        let [plain, default] = [plain, default].map(|config| format!("{config:?}"));
        assert_ne!(plain, default);
    }
}

#[test]
fn request_limit_is_capped_at_the_replication_limit() {
    let limit = |flag: &str| config(&[flag]).expect("valid").request_bytes_max;
    assert_eq!(limit("--max-request-bytes=104857600"), 100 << 20);
    assert_eq!(limit("--max-request-bytes=4294967295"), 240 << 20);
}

#[test]
fn retention_is_hours_a_duration_or_revisions() {
    let mode = |arguments: &[&str]| config(arguments).expect("valid").auto_compaction;
    assert_eq!(mode(&[]), AutoCompaction::Off);
    let hour = AutoCompaction::Periodic(Duration::from_secs(3600));
    assert_eq!(mode(&["--auto-compaction-retention=1"]), hour);
    assert_eq!(mode(&["--auto-compaction-retention=60m"]), hour);
    let revision = ["--auto-compaction-mode=revision", "--auto-compaction-retention=1000"];
    assert_eq!(mode(&revision), AutoCompaction::Revisions(1000));
}

#[test]
fn roles_determine_the_listeners() {
    let fanout = config(&["--roles=fanout,gateway", "--upstream=http://b:2,http://a:1"]).expect("valid");
    assert_eq!(fanout.upstream, ["http://b:2", "http://a:1"]);
    assert!(fanout.founding.is_none() && fanout.peer_listens.is_empty() && fanout.peer_urls.is_empty());
    assert_eq!(fanout.client_urls, ["http://localhost:2379"]);
    let relay = ["--roles=fanout,gateway", "--upstream=http://a:1", "--listen-peer-urls=http://127.0.0.1:7"];
    assert_eq!(config(&relay).expect("valid").peer_urls, ["http://127.0.0.1:7"]);
    let member = config(&["--roles=consensus"]).expect("valid");
    assert!(member.client_listens.is_empty() && member.client_urls.is_empty());
    assert_eq!(member.peer_urls, ["http://localhost:2380"]);
}

#[test]
fn own_tools_respect_the_minimum_ping_interval() {
    let config = config(&[]).expect("valid");
    let link = LinkConfig::for_client_urls(config.tls.client_dialer.clone());
    assert!(link.keepalive_interval > config.keepalive.pings_apart);
}

#[test]
fn connect_timeout_grows_with_the_election_timeout() {
    for (flags, seconds) in [(&[][..], 1), (&["--election-timeout=500"], 1), (&["--election-timeout=5000"], 5)] {
        assert_eq!(config(flags).expect("valid").link().connect_timeout, Duration::from_secs(seconds));
    }
}
