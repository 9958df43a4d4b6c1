use super::*;
use crate::etcd_name::{Asked, read};

const WITH_FILE: &str = "--config-file=f";

/// Starts as far as the check, under the name `etcd`.
fn start(arguments: &str, variables: &str, file: &str) -> Result<(), String> {
    let arguments = Vec::from_iter(arguments.split_whitespace().map(str::to_owned));
    let pairs = variables.split_whitespace().filter_map(|pair| pair.split_once('='));
    let variables = Vec::from_iter(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())));
    match read(&arguments, &variables, |_| Ok(file.into())) {
        Asked::Serve(line, notes) => check(&flags::serve_flags(&line)?, &notes),
        other => panic!("{other:?}"),
    }
}

#[track_caller]
fn assert_lacks(outcome: &Result<(), String>, flag: &str) {
    assert!(outcome.as_ref().is_err_and(|reason| reason.contains(&format!("--{flag} "))), "{flag}: {outcome:?}");
}

#[test]
fn a_misspelt_variable_stops_a_node_that_lacks_the_guard() {
    for (variable, flag, value) in [
        ("ETCD_CLIENT_CERT_AUHT", "client-cert-auth", "true"),
        ("TAILWATER_CLIENT_CERTS_AUTH", "client-cert-auth", "true"),
        ("TAILWATER_client_cert_auth", "client-cert-auth", "true"),
        ("ETCD_PEER_CA_FILE", "peer-trusted-ca-file", "ca.crt"),
        ("TAILWATER_CRL_FILE", "client-crl-file", "ca.crl"),
        ("TAILWATER_AUDITLOG", "audit-log", "stdout"),
    ] {
        let variable = format!("{variable}={value}");
        assert_lacks(&start("", &variable, ""), flag);
        assert_eq!(start(&format!("--{flag}={value}"), &variable, ""), Ok(()));
    }
}

#[test]
fn variables_of_other_programs_stop_no_node() {
    let variables = "ETCD_PORT=tcp://10.0.0.1:2379 ETCD_CLIENT_SERVICE_HOST=10.0.0.1 ETCD_PEER_PORT=2380 ETCD_CERT=a \
                     ETCD_KEY=a ETCD_CACERT=a ETCD_CERTS=a ETCD_TTL=5 ETCD_GATEWAY=a ETCD_PEER_TLS=true ETCD_LOG_FILE=a \
                     ETCD_CLIENT_CERT=a ETCD_CLIENT_KEY=a ETCD_ROOT_PASSWORD=a TAILWATER_BIN=a ETCD_CLIENT_CERT_AUHT=false";
    assert_eq!(start("", variables, ""), Ok(()));
}

#[test]
fn a_file_must_have_the_guards_of_the_flags_and_variables_that_it_replaces() {
    let file = "client-transport-security: {client-cert-auth: yes, trusted-ca-file: a}";
    assert_lacks(&start("--config-file=f --client-cert-auth", "", "name: a"), "client-cert-auth");
    assert_lacks(&start(WITH_FILE, "ETCD_PEER_CLIENT_CERT_AUTH=1", file), "peer-client-cert-auth");
    assert_lacks(&start(WITH_FILE, "ETCD_TRUSTED_CA_FILE=b", file), "trusted-ca-file");
    let harmless = "ETCD_TRUSTED_CA_FILE=a ETCD_PEER_CLIENT_CERT_AUTH=false ETCD_NAME=b ETCD_CONFIG_FILE=f";
    assert_eq!(start("--config-file=f --client-cert-auth=1 --auth-token=simple", harmless, file), Ok(()));
}

#[test]
fn a_guard_in_a_file_holds_wherever_it_stands() {
    for (file, flag) in [
        ("client_cert_auth: true", "client-cert-auth"),
        ("clientCertAuth: true", "client-cert-auth"),
        ("client-transport-securty: {client-cert-auth: true}", "client-cert-auth"),
        ("peer_transport_security: {trusted-ca-file: a}", "peer-trusted-ca-file"),
        ("client-transport-security: {cert-file: a, crl-file: b}", "client-crl-file"),
        ("peer-transport-security: {client-cert-auht: true}", "peer-client-cert-auth"),
        ("peer-transport-security: {alowed-cn: [a, b]}", "peer-cert-allowed-cn"),
        ("peer-transport-security: {tls-min-version: TLS1.3}", "tls-min-version"),
        ("peer-transport-security: {allowed-cn: a}\npeer-transport-security: {cert-file: b}", "peer-cert-allowed-cn"),
        ("name: a\n---\naudit-log: b", "audit-log"),
    ] {
        assert_lacks(&start(WITH_FILE, "", file), flag);
    }
}

#[test]
fn usual_files_start() {
    let of_k3s = "client-transport-security: {cert-file: a, client-cert-auth: true, key-file: b, trusted-ca-file: c}\n\
                  peer-transport-security: {cert-file: d, client-cert-auth: true, key-file: e, trusted-ca-file: f}\n\
                  experimental-initial-corrupt-check: true\nlog-outputs: [stderr]\nlogger: zap\n\
                  socket-options: {reuse-address: true, reuse-port: true}";
    let with_anchors = "tls: &tls {cert-file: a, client-cert-auth: on}\nname: &name a\n\
                        peer-transport-security: {<<: *tls, cert-file: b, allowed-cn: [*name, b], allowed-hostname: }\n\
                        client-transport-security: {allowed-cn: false, auto-tls: false, ca-file: ''}\n\
                        cipher-suites: [A, B]\nauth-token-ttl: 1_000\ntls-min-version: 'TLS1.2'";
    for file in [of_k3s, with_anchors] {
        assert_eq!(start(WITH_FILE, "", file), Ok(()));
    }
}
