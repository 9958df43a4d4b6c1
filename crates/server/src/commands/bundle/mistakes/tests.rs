use super::*;

/// Checks a new member's settings, with `before` from line 10 on, and with `after` at their end.
fn mistake(before: &str, after: &str) -> Option<String> {
    let node = Node::parse(Role::Member, "m1=192.0.2.1").expect("valid");
    let mut settings = Settings::new(&node);
    settings.set_founds(true);
    let edited = Settings::parse(&format!("{before}\n{}{after}\n", settings.as_written()), 10);
    check(&edited, &node).err().map(|error| format!("{error:#}"))
}

fn assert_named(cases: &[(&str, &str)]) {
    for (line, reason) in cases {
        let found = mistake(line, "").unwrap_or_default();
        assert!(found.starts_with("line 10") && found.contains(reason), "{line}: {found}");
        assert!(!found.contains("secret"), "{found}");
    }
}

#[test]
fn edits_that_mean_what_they_look_like_pass() {
    for line in [
        "# a=b \\\n\n; c\nAWS_REGION=eu-west-1\nSSL_CERT_FILE=/a\nHTTPS_PROXY=http://a\nRUST_BACKTRACE=1",
        "  TAILWATER_AUTO_TLS = '1' ",
        "TAILWATER_QUOTA_BACKEND_BYTES=16GiB",
        "TAILWATER_INITIAL_CLUSTER_STATE=existing",
        "TAILWATER_AUDIT_PREFIX=/a#b/, /c d/,\\\n  /e/",
        "TAILWATER_AUDIT_PREFIX=\"/a # b\"",
        "TAILWATER_LOG_ROTATION_CONFIG_JSON={\"maxsize\": 1, \"compress\": true}",
        "TAILWATER_FOLLOW_ETCD_PASSWORD=#pa$$w'o$rd\nAWS_SECRET_ACCESS_KEY='$a\\b'",
        "ETCD_MAX_TXN_OPS=256\nETCD_EXPERIMENTAL_MAX_LEARNERS=2\nETCD_NAME=m1",
    ] {
        assert_eq!(mistake("", line), None, "{line}");
    }
}

#[test]
fn values_that_systemd_reads_otherwise_are_named() {
    assert_named(&[
        ("export A=secret", "must be NAME=VALUE"),
        ("quota-backend-bytes: 1", "must be NAME=VALUE"),
        ("A=/secret/ # why", "the comment after it"),
        ("A= ; secret", "the comment after the ="),
        ("A=\"secret\" # why", "after its closing quote"),
        ("A='secret\nB='b'", "isn't closed"),
        ("A=secret\"", "at its end"),
        ("A=secret\\\nAWS_REGION=b", "joins the next line"),
        ("A=secret\\b", "systemd drops"),
        ("A=secret AWS_REGION=b", "another setting"),
        ("Environment=AWS_REGION=secret", "another setting"),
        ("A=%H", "nothing expands"),
        ("A==secret", "a second ="),
        ("A=/secret/ /b/", "like a list"),
        ("A=[/secret/]", "like a list"),
        ("A=\"${secret}\"", "nothing expands"),
        ("A=“secret”", "curly quote"),
        ("A=\u{a0}secret", "invisible"),
    ]);
}

#[test]
fn lines_without_an_effect_are_named() {
    assert_named(&[
        ("TAILWATER_QUOTA_BACKEND_BYTE=1", "is it TAILWATER_QUOTA_BACKEND_BYTES?"),
        ("TAILWATR_AUDIT_LOG=a", "is it TAILWATER_AUDIT_LOG?"),
        ("etcd_audit_log=a", "is it TAILWATER_AUDIT_LOG?"),
        ("AUDIT_LOG=a", "is it TAILWATER_AUDIT_LOG?"),
        ("TAILWATER_MAX_TXN_OPS=many", "max-txn-ops"),
        ("TAILWATER_QUOTA_BACKEND_BYTES=1", "overrides it"),
        ("ETCD_QUOTA_BACKEND_BYTES=1", "TAILWATER_QUOTA_BACKEND_BYTES in line"),
        ("ETCD_EXPERIMENTAL_MAX_LEARNERS=2\nETCD_MAX_LEARNERS=3", "ETCD_MAX_LEARNERS in line 11"),
        ("ETCD_CONFIG_FILE=/a", "has no effect"),
        ("ETCD_DATA_DIR=/a", "use TAILWATER_DATA_DIR"),
    ]);
}

#[test]
fn a_member_must_say_whether_it_founds() {
    assert!(mistake("", &format!("{STATE}=")).is_some_and(|found| found.contains("must be set to existing")));
}

#[test]
fn a_guard_that_only_the_bundle_has_is_a_mistake() {
    let node = Node::parse(Role::Member, "m1=192.0.2.1").expect("valid");
    let with = |line: &str| Settings::parse(&format!("{}{line}\n", Settings::new(&node).as_written()), 1);
    let passes = |bundle: &str, machine: &str| check_kept(&with(bundle), &node, &with(machine), "file").is_ok();
    assert!(!passes("TAILWATER_CLIENT_CRL_FILE=/a", ""));
    assert!(!passes("ETCD_PEER_CERT_ALOWED_CN=m1", ""));
    assert!(passes("TAILWATER_CLIENT_CRL_FILE=/a", "ETCD_CLIENT_CRL_FILE=/b"));
    assert!(passes("TAILWATER_QUOTA_BACKEND_BYTES=1GiB", "TAILWATER_CLIENT_CERT_AUTH=false"));
}
