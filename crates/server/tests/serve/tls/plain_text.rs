//! Tests that no command tries plain text if TLS files are named anywhere, by the bytes that it sends.

use std::io::{ErrorKind, Read as _};
use std::net::TcpListener;
use std::process::{Command, Stdio};

use tailwater_testkit::{Process, wait_until};

use super::*;
use crate::support::{outcome, serve_flags, tailwater};

/// How a client begins: with a record of the TLS handshake, or with the preface of HTTP/2.
const TLS: [u8; 2] = [22, 3];
const PLAIN: [u8; 2] = *b"PR";

const COMMANDS: [&str; 16] = [
    "put key value",
    "status",
    "du",
    "top --once",
    "history /key",
    "quota list",
    "quota set --prefix=/ --keys=9",
    "snapshot save backup",
    "restore --revision=2 --prefix=/",
    "restore --revision=2 --prefix=/ --yes",
    "move",
    "move --status",
    "cells show",
    "cells init",
    "cells add b --prefix=b --cell=ADDRESS",
    "cells locate b --cell=ADDRESS",
];

/// TLS files, and a port that looks at what a command sends.
struct Wire {
    home: tempfile::TempDir,
    ca_file: String,
    client: Files,
    listener: TcpListener,
}

impl Wire {
    fn new() -> Self {
        let home = tempfile::tempdir().unwrap();
        let authority = Authority::new(home.path(), "clients");
        let listener = TcpListener::bind(("127.0.0.1", free_port())).unwrap();
        listener.set_nonblocking(true).unwrap();
        let ca_file = authority.file().display().to_string();
        Self { ca_file, client: authority.sign("client", &CLIENT), home, listener }
    }

    /// Prepares a command. ADDRESS stands for the port, and AUTHORITY for the authority's file.
    fn command(&self, line: &str, variables: &[(&str, &str)]) -> Command {
        let address = self.listener.local_addr().unwrap().to_string();
        let filled = |text: &str| text.replace("AUTHORITY", &self.ca_file).replace("ADDRESS", &address);
        let mut command = tailwater(&[]);
        command.args(line.split(' ').map(filled)).current_dir(&self.home);
        command.envs(variables.iter().map(|(name, value)| (name, filled(value))));
        command
    }

    /// Returns the first bytes of the command's first connection, and then kills the command.
    fn first_bytes(&self, command: &mut Command) -> [u8; 2] {
        // Discard the connections of the previous command.
        while self.listener.accept().is_ok() {}
        let what = format!("{command:?} connects");
        let _running = Process::spawn(command.stderr(Stdio::inherit())).unwrap();
        let mut connection = None;
        wait_until(&what, || {
            connection = self.listener.accept().ok();
            connection.is_some()
        });
        let mut bytes = [0; 2];
        connection.unwrap().0.read_exact(&mut bytes).unwrap();
        bytes
    }

    #[track_caller]
    fn assert_begins_with(&self, expected: [u8; 2], line: &str, variables: &[(&str, &str)]) {
        assert_eq!(self.first_bytes(&mut self.command(line, variables)), expected, "{line} with {variables:?}");
    }
}

#[test]
fn every_command_begins_with_tls_if_a_flag_or_a_variable_asks_for_it() {
    let wire = Wire::new();
    let (cert, key) = (wire.client.cert.to_str().unwrap(), wire.client.key.to_str().unwrap());
    for command in COMMANDS {
        let line = format!("{command} --endpoints=ADDRESS --user=root:secret");
        wire.assert_begins_with(TLS, &format!("{line} --cacert=AUTHORITY"), &[]);
        wire.assert_begins_with(TLS, &line, &[("ETCDCTL_CACERT", "AUTHORITY")]);
    }
    let line = "snapshot save backup --endpoints=ADDRESS --user=root:secret";
    wire.assert_begins_with(TLS, line, &[("ETCDCTL_CERT", cert), ("ETCDCTL_KEY", key)]);
    wire.assert_begins_with(TLS, line, &[("ETCDCTL_INSECURE_SKIP_TLS_VERIFY", "true")]);
    wire.assert_begins_with(TLS, line, &[("ETCDCTL_INSECURE_TRANSPORT", "false")]);
    wire.assert_begins_with(
        TLS,
        "snapshot restore --from=ADDRESS --user=root:secret",
        &[("ETCDCTL_CACERT", "AUTHORITY")],
    );
}

#[test]
fn an_endpoint_that_says_http_gets_plain_text() {
    let wire = Wire::new();
    for command in ["put key value", "snapshot save backup", "bench put"] {
        wire.assert_begins_with(
            PLAIN,
            &format!("{command} --endpoints=http://ADDRESS"),
            &[("ETCDCTL_CACERT", "AUTHORITY")],
        );
        wire.assert_begins_with(PLAIN, &format!("{command} --endpoints=ADDRESS"), &[]);
    }
}

#[test]
fn a_second_cluster_gets_tls_although_the_first_says_http() {
    let (wire, first) = (Wire::new(), Server::start(&[]));
    let endpoints = format!("--endpoints=http://127.0.0.1:{}", first.port);
    for line in ["put key value", "cells init"] {
        assert_eq!(outcome(wire.command(&format!("{line} {endpoints}"), &[])).0, Some(0));
    }
    for command in ["cells add b --prefix=b --cell=ADDRESS", "cells locate b --cell=ADDRESS", "make-mirror ADDRESS"] {
        wire.assert_begins_with(TLS, &format!("{command} {endpoints}"), &[("ETCDCTL_CACERT", "AUTHORITY")]);
    }
}

#[test]
fn bench_refuses_to_ignore_tls_variables() {
    let wire = Wire::new();
    let line = "bench put --endpoints=ADDRESS --user=root:secret";
    let (code, errors) = outcome(wire.command(line, &[("ETCDCTL_CACERT", "AUTHORITY")]));
    assert!(code == Some(1) && errors.contains("give --cacert"), "{errors}");
    assert_eq!(wire.listener.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
    wire.assert_begins_with(TLS, &format!("{line} --cacert=AUTHORITY"), &[("ETCDCTL_CACERT", "AUTHORITY")]);
}

#[test]
fn a_member_reaches_its_discovery_registry_with_tls() {
    let wire = Wire::new();
    for flag in ["--discovery-cacert=AUTHORITY", "--discovery-insecure-skip-tls-verify"] {
        let serve = serve_flags(free_port(), Path::new("data")).join(" ");
        let discovery = "--discovery-endpoints=ADDRESS --discovery-token=new --discovery-user=root:secret";
        wire.assert_begins_with(TLS, &format!("{serve} {discovery} {flag}"), &[]);
    }
}
