use tailwater_api::tail::settings::Tokens;
use tailwater_config::flags::{names, serve_flags};

use super::*;

/// The flags that each node takes only from its own command line, by reason.
const OWN: &[&str] = &[
    // Who the node is, and where.
    "name roles upstream upstream-policy prefixes data-dir wal-dir listen-client-urls advertise-client-urls
     listen-peer-urls initial-advertise-peer-urls listen-client-http-urls listen-metrics-urls socket-reuse-port
     set-member-localaddr advertise-tier",
    // Only members act on these. Other nodes report the quota of their source beside its size.
    "initial-cluster initial-cluster-state initial-cluster-token early-election replace-lost-members members-file
     max-learners strict-reconfig-check initial-corrupt-check corrupt-check-time compact-hash-check
     compact-hash-check-time force-new-cluster skip-unreadable-entries auto-compaction-retention auto-compaction-mode
     quota-backend-bytes auto-disarm-nospace raft-log-bytes snapshot-count discovery-srv discovery-srv-name
     discovery-endpoints discovery-token discovery-dial-timeout discovery-request-timeout discovery-keepalive-time
     discovery-keepalive-timeout discovery-insecure-transport discovery-insecure-skip-tls-verify discovery-cert
     discovery-key discovery-cacert discovery-user discovery-password follow-etcd follow-etcd-ca-file
     follow-etcd-cert-file follow-etcd-key-file follow-etcd-user follow-etcd-password-file follow-etcd-password
     follow-etcd-insecure-skip-tls-verify",
    // What the machine can afford.
    "cache-bytes soft-memory-bytes transfer-rate-bytes window-bytes stream-chunk-bytes watch-memory-bytes
     list-memory-bytes max-concurrent-streams",
    // How it detects silent sources and clients, and how it ends connections.
    "heartbeat-interval stuck-timeout grpc-keepalive-interval grpc-keepalive-timeout max-connection-age
     max-connection-age-grace rebalance-tier progress-on-close drain-grace",
    // Who may reach it.
    "allow-unsafe enable-grpc-gateway cors host-whitelist public-quota-metrics cert-file key-file client-cert-file client-key-file
     replica-server-names auto-tls peer-cert-file peer-key-file peer-client-cert-file peer-client-key-file
     peer-skip-client-san-verification peer-auto-tls self-signed-cert-validity cipher-suites tls-min-version
     tls-max-version",
    // What it records, and where.
    "metrics log-level log-format log-outputs enable-log-rotation log-rotation-config-json
     warning-unary-request-duration warning-apply-duration audit-rotation-config-json enable-distributed-tracing distributed-tracing-address distributed-tracing-service-name
     distributed-tracing-instance-id distributed-tracing-sampling-rate distributed-tracing-keys
     distributed-tracing-ca-file archive archive-endpoint archive-ca-file archive-credentials archive-key-file
     archive-retention archive-retention-bytes archive-interval archive-queue-bytes unsafe-archive-heartbeat
     restore-from-archive",
];

/// The flags from which a member derives its policy.
const POLICY: &str = "client-cert-auth trusted-ca-file client-crl-file client-cert-allowed-hostname peer-client-cert-auth
    peer-trusted-ca-file peer-crl-file peer-cert-allowed-cn peer-cert-allowed-hostname audit-log audit-level audit-prefix
    audit-on-failure";

/// Each inherited flag with its default, and with a value that is inherited.
const INHERITED: [(&str, &str, &str); flag::ALL.len()] = [
    ("max-request-bytes", "1536KiB", "10MiB"),
    ("max-txn-ops", "128", "1000"),
    ("election-timeout", "1s", "5s"),
    ("watch-progress-notify-interval", "10m", "5s"),
    ("watch-progress-pace", "2ms", "0"),
    ("resume-quiet-watches", "true", "false"),
    ("grpc-keepalive-min-time", "5s", "1s"),
    ("reported-version", tailwater_config::flags::REPORTED_VERSION, "3.6.9"),
    ("auth-token", "simple", ""),
    ("auth-token-ttl", "5m", "10s"),
    ("bcrypt-cost", "10", "4"),
];

const FANOUT: &str = "--roles=fanout --upstream=http://127.0.0.1:1";
const GATEWAY: &str = "--roles=gateway --upstream=http://127.0.0.1:1";

pub(super) fn config(line: &str) -> Config {
    let arguments: Vec<_> = line.split_whitespace().map(str::to_owned).collect();
    Config::from_flags(&serve_flags(&arguments).expect("known flags")).expect("valid flags")
}

fn in_use(node: &Config, members: &[&str]) -> InUse {
    let members: Vec<_> = members.iter().map(|line| config(line).settings()).collect();
    rule::inherit(&node.settings(), &node.given, &members, BTreeSet::from([7]))
}

/// Returns the flags that a fanout without any inherits. Their order must not matter.
fn inherited(members: &[&str]) -> String {
    let fanout = config(FANOUT);
    let found = in_use(&fanout, members);
    assert_eq!(found, in_use(&fanout, &members.iter().copied().rev().collect::<Vec<_>>()));
    flag::changed(&fanout.settings(), &found.settings).join(" ")
}

fn differences(node: &str, members: &[&str]) -> Option<String> {
    let node = config(node);
    let own = if node.roles.is_member() { node.settings() } else { in_use(&node, members).settings };
    let members: Vec<_> = members.iter().map(|line| ("m".to_owned(), config(line).settings())).collect();
    differences::find(&own, node.roles, &node.given, &members).map(|(_, detail)| detail)
}

/// Returns a file with a secret, and the flag that uses it.
fn jwt(secret: &str) -> (tempfile::NamedTempFile, String) {
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(file.path(), secret).expect("written");
    let flag = format!("--auth-token=jwt,sign-method=HS256,priv-key={}", file.path().display());
    (file, flag)
}

#[test]
fn every_flag_is_either_the_nodes_own_or_inherited() {
    let own = OWN.iter().chain([&POLICY]).flat_map(|flags| flags.split_whitespace());
    let mut classified: Vec<_> = own.chain(flag::ALL.map(|flag| flag.name)).collect();
    for name in names() {
        let at = classified.iter().position(|classified| *classified == name);
        classified.remove(at.unwrap_or_else(|| panic!("inherit --{name} if a client can notice it, or add it to OWN")));
    }
    assert!(classified.is_empty(), "{classified:?} are no flags, or are listed twice");
}

#[test]
fn the_manual_lists_exactly_the_inherited_flags() {
    let page = include_str!("../../../../docs/reference/settings.md");
    let section = page.split("\n## ").find(|section| section.starts_with("Inherited")).expect("the section");
    let rows = section.lines().filter_map(|line| line.strip_prefix("| `--")?.split('`').next());
    assert_eq!(rows.collect::<BTreeSet<_>>(), flag::ALL.map(|flag| flag.name).into());
}

#[test]
fn each_flag_is_inherited_unless_the_node_has_it_even_with_its_default() {
    for ((name, default, other), flag) in INHERITED.into_iter().zip(flag::ALL) {
        assert_eq!(name, flag.name);
        let (fanout, member) = (config(FANOUT), format!("--{name}={other}"));
        let found = fanout.with_settings(&in_use(&fanout, &[&member]).settings).settings();
        assert_ne!(found, fanout.settings(), "--{name}");
        assert_eq!(found, config(&member).settings(), "--{name}");
        let explicit = config(&format!("{FANOUT} --{name}={default}"));
        assert_eq!(flag::changed(&in_use(&explicit, &[&member]).settings, &fanout.settings()), [""; 0], "--{name}");
    }
}

#[test]
fn limits_below_the_default_are_inherited_once_all_members_have_them() {
    let strict = "--max-request-bytes=1000 --max-txn-ops=5 --election-timeout=500ms --grpc-keepalive-min-time=1m";
    assert_eq!(
        inherited(&[strict, "--max-request-bytes=1KiB --max-txn-ops=4"]),
        "--max-request-bytes=1KiB --max-txn-ops=5"
    );
    assert_eq!(inherited(&[strict, ""]), "");
    let with_own = |limit| in_use(&config(&format!("{FANOUT} --max-txn-ops={limit}")), &[strict]).settings.txn_ops_max;
    assert_eq!([with_own(3), with_own(900)], [3, 5]);
}

#[test]
fn a_node_keeps_its_defaults_if_no_member_reports_settings() {
    assert_eq!(inherited(&[]), "");
}

#[test]
fn members_that_differ_are_combined_by_a_fixed_rule() {
    for (members, expected) in [
        (&["--max-txn-ops=500", "", "--max-txn-ops=200"][..], "--max-txn-ops=500"),
        (&["", "", "--election-timeout=10s"], ""),
        (&["", "--election-timeout=5s", "--election-timeout=10s"], "--election-timeout=5s"),
        (&["--watch-progress-notify-interval=5s", ""], "--watch-progress-notify-interval=5s"),
        (&["--resume-quiet-watches=false", ""], "--resume-quiet-watches=false"),
        (&["--reported-version=3.6.10", "--reported-version=3.6.9", ""], "--reported-version=3.6.9"),
        (&["--auth-token-ttl=10", "--auth-token-ttl=20"], "--auth-token-ttl=20s"),
        (&["--auth-token-ttl=10", "--auth-token-ttl=0"], ""),
        (&["--bcrypt-cost=4", "--bcrypt-cost=99"], ""),
        (&["--auth-token=", "--auth-token=", ""], "--auth-token=none"),
        (&["--auth-token=", ""], ""),
    ] {
        assert_eq!(inherited(members), expected, "{members:?}");
    }
}

#[test]
fn jwts_are_delegated_unless_the_node_has_a_key() {
    let ((_first, first), (_second, second)) = (jwt("a first secret"), jwt("a second secret"));
    let fanout = config(FANOUT);
    let found = in_use(&fanout, &[&first, &second, ""]);
    assert_eq!((found.settings.tokens(), found.member_keys), (Tokens::Jwt, Some([7].into())));
    assert_eq!(in_use(&fanout, &[&first, "", ""]).member_keys, None);
    assert_eq!(in_use(&config(&format!("{FANOUT} {first}")), &[&first]).member_keys, None);
}

#[test]
fn only_differences_that_fail_calls_are_reported() {
    let ((_first, first), (_second, second)) = (jwt("a first secret"), jwt("a second secret"));
    let raised = "--max-txn-ops=500 --max-request-bytes=4MiB";
    for (node, members, flag) in [
        (FANOUT.to_owned(), &[raised, "", &first][..], None),
        (FANOUT.to_owned(), &["--max-request-bytes=1000"], None),
        (format!("{FANOUT} --max-txn-ops=128"), &[raised], Some("--max-txn-ops is 128 here, but 500 at m")),
        (format!("{FANOUT} --max-txn-ops=900 --auth-token-ttl=1"), &[raised], None),
        (format!("{GATEWAY} --max-txn-ops=128 --auth-token=simple"), &[raised, &first], None),
        (format!("{GATEWAY} --max-request-bytes=1MiB"), &[raised], Some("--max-request-bytes")),
        (format!("{FANOUT} --max-request-bytes=8MiB"), &[raised], Some("--max-request-bytes")),
        (format!("{FANOUT} --grpc-keepalive-min-time=9s"), &[""], Some("--grpc-keepalive-min-time")),
        (format!("{FANOUT} --auth-token=simple"), &[&first], Some("--auth-token is simple here, but jwt")),
        (format!("{FANOUT} {first}"), &[&first], None),
        (format!("{FANOUT} {first}"), &[&second], Some("--auth-token")),
        (format!("{FANOUT} {first}"), &["--roles=consensus"], None),
        ("--election-timeout=10s".to_owned(), &[""], None),
        (String::new(), &["--max-txn-ops=500"], Some("--max-txn-ops")),
        (raised.to_owned(), &[""], None),
        (format!("--roles=consensus {first}"), &[&second], Some("--auth-token")),
    ] {
        let found = differences(&node, members);
        let is_right = match (&found, flag) {
            (Some(found), Some(flag)) => found.starts_with(flag),
            (found, flag) => found.is_none() && flag.is_none(),
        };
        assert!(is_right, "{node} with {members:?}: {found:?}");
    }
}
