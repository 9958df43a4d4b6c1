//! Tests that all commands take the same flags and variables, with TLS and auth.

use std::process::Stdio;

use tailwater_testkit::wait_until;

use super::*;
use crate::support::{serve_flags, tailwater};

const READS: [&str; 6] = ["status --wait=30s", "du", "top --once", "quota list", "history /key", "cells show"];

/// The certificates and files that all clusters of the test share.
struct Site {
    home: tempfile::TempDir,
    authority: Authority,
    serving: Files,
    client: Files,
}

impl Site {
    fn new() -> Self {
        let home = tempfile::tempdir().unwrap();
        let authority = Authority::new(home.path(), "clients");
        let (serving, client) = (authority.sign("serving", &NODE), authority.sign("client", &CLIENT));
        Self { home, authority, serving, client }
    }

    fn start(&self, name: &str, flags: &[String]) -> Server {
        let port = free_port();
        let mut arguments = serve_flags(port, &self.home.path().join(name));
        arguments.extend([
            format!("--listen-client-urls=https://127.0.0.1:{port}"),
            format!("--advertise-client-urls=https://127.0.0.1:{port}"),
            flag("cert-file", &self.serving.cert),
            flag("key-file", &self.serving.key),
            flag("trusted-ca-file", &self.authority.file()),
            "--client-cert-auth".to_owned(),
            "--bcrypt-cost=4".to_owned(),
        ]);
        arguments.extend_from_slice(flags);
        let mut server = Server::spawn(port, self.home.path().join(format!("{name}.log")), &arguments);
        server.wait_ready();
        server
    }

    fn start_with_auth(&self, name: &str, flags: &[String]) -> Server {
        let server = self.start(name, flags);
        for line in ["put /key 1", "user add root:secret", "user grant-role root root", "auth enable"] {
            self.by_flags(&server, line).unwrap();
        }
        server
    }

    /// Runs a command. The first `flags` settings are given as flags, and the others as variables.
    fn run(&self, server: &Server, line: &str, flags: usize) -> Result<(), String> {
        let text = |path: &Path| path.display().to_string();
        let settings = [
            ("endpoints", format!("127.0.0.1:{}", server.port)),
            ("cacert", text(&self.authority.file())),
            ("cert", text(&self.client.cert)),
            ("key", text(&self.client.key)),
            ("user", "root:secret".to_owned()),
        ];
        let mut command = tailwater(&line.split(' ').collect::<Vec<_>>());
        command.args(settings[..flags].iter().map(|(name, value)| format!("--{name}={value}")));
        command.envs(settings[flags..].iter().map(|(name, value)| (format!("ETCDCTL_{}", name.to_uppercase()), value)));
        let output = command.current_dir(&self.home).stdin(Stdio::null()).stdout(Stdio::piped()).output().unwrap();
        if output.status.success() {
            Ok(())
        } else {
            Err(format!("{line}: {}", String::from_utf8_lossy(&output.stderr)))
        }
    }

    fn by_flags(&self, server: &Server, line: &str) -> Result<(), String> {
        self.run(server, line, ALL_FLAGS)
    }
}

const ALL_FLAGS: usize = 5;

#[test]
fn flags_name_the_cluster_for_all_commands_and_variables_only_for_those_that_read() {
    let site = Site::new();
    let archive = format!("--archive=file://{}", site.home.path().join("archive").display());
    let server = site.start_with_auth("home", std::slice::from_ref(&archive));
    wait_until("the key is archived", || crate::support::command(&format!("archive history /key {archive}")).is_ok());
    let changes = [
        "snapshot save backup",
        "restore --revision=2 --key=/key",
        "restore --snapshot=backup --prefix=/",
        &format!("restore --revision=2 --key=/key {archive}"),
        &format!("archive restore --revision=2 --prefix=/ {archive}"),
        "quota set --prefix=/ --keys=9",
        "quota remove --prefix=/",
        "cells init",
        "cells upgrade",
    ];
    for flags in [ALL_FLAGS, 1] {
        for line in changes.into_iter().chain(READS) {
            site.run(&server, line, flags).unwrap();
        }
    }
    for line in READS {
        site.run(&server, line, 0).unwrap();
    }
    let others = [
        "move",
        "move --status",
        "bench put --total=1",
        "cells add b --cell=127.0.0.1:1 --prefix=b",
        "cells replace b --cell=127.0.0.1:1",
        "cells locate b --cell=127.0.0.1:1",
        "cells remove b",
        "cells leave",
        "cells order per-node",
    ];
    for line in changes.into_iter().chain(others) {
        let refusal = site.run(&server, line, 0).unwrap_err();
        let named = [format!("127.0.0.1:{}", server.port), "127.0.0.1:2379".to_owned()];
        assert!(named.iter().all(|address| refusal.contains(address)), "{refusal}");
    }
}

#[test]
fn flags_name_the_cluster_for_a_move_and_for_changes_of_cells() {
    let site = Site::new();
    let source = site.start_with_auth("source", &[]);
    let password = site.home.path().join("password");
    std::fs::write(&password, "secret").unwrap();
    let follow = [
        format!("--follow-etcd=https://127.0.0.1:{}", source.port),
        flag("follow-etcd-ca-file", &site.authority.file()),
        flag("follow-etcd-cert-file", &site.client.cert),
        flag("follow-etcd-key-file", &site.client.key),
        "--follow-etcd-user=root".to_owned(),
        flag("follow-etcd-password-file", &password),
    ];
    let home = site.start("home", &follow);
    let run = |line: &str| site.by_flags(&home, line).unwrap();
    for line in ["move --plan", "move", "move --status", "move --finish", "bench put --total=1", "cells init"] {
        run(line);
    }
    let lost = site.start("lost", &[]);
    run(&format!("cells add b --prefix=b --cell=127.0.0.1:{}", lost.port));
    drop(lost);
    let new = site.start("new", &[]);
    run(&format!("cells replace b --accept-loss --cell=127.0.0.1:{}", new.port));
    run(&format!("cells locate b --cell=127.0.0.1:{}", new.port));
    run("cells remove b");
    wait_until("the removed cell leaves", || site.by_flags(&new, "cells leave").is_ok());
}
