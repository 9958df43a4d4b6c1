//! Tests that all commands take the same flags and variables, with TLS and auth.

use std::process::Stdio;

use super::*;
use crate::support::{serve_flags, tailwater};

const READS: [&str; 6] = ["status --wait=30s", "du", "top --once", "quota list", "history /key", "cells show"];

#[test]
fn flags_name_the_cluster_for_all_commands_and_variables_only_for_those_that_read() {
    let home = tempfile::tempdir().unwrap();
    let authority = Authority::new(home.path(), "clients");
    let (serving, client) = (authority.sign("serving", &NODE), authority.sign("client", &CLIENT));
    let (port, archive) = (free_port(), format!("--archive=file://{}", home.path().join("archive").display()));
    let url = format!("https://127.0.0.1:{port}");
    let mut arguments = serve_flags(port, &home.path().join("data"));
    arguments.extend([
        format!("--listen-client-urls={url}"),
        format!("--advertise-client-urls={url}"),
        flag("cert-file", &serving.cert),
        flag("key-file", &serving.key),
        flag("trusted-ca-file", &authority.file()),
        "--client-cert-auth".to_owned(),
        "--bcrypt-cost=4".to_owned(),
        archive.clone(),
    ]);
    let mut server = Server::spawn(port, home.path().join("log"), &arguments);
    server.wait_ready();
    let text = |path: &Path| path.display().to_string();
    let settings = [
        ("endpoints", format!("127.0.0.1:{port}")),
        ("cacert", text(&authority.file())),
        ("cert", text(&client.cert)),
        ("key", text(&client.key)),
        ("user", "root:secret".to_owned()),
    ];
    // The first `flags` settings are given as flags, and the others as variables.
    let run = |line: &str, flags: usize| {
        let mut command = tailwater(&line.split(' ').collect::<Vec<_>>());
        command.args(settings[..flags].iter().map(|(name, value)| format!("--{name}={value}")));
        command.envs(settings[flags..].iter().map(|(name, value)| (format!("ETCDCTL_{}", name.to_uppercase()), value)));
        let output = command.current_dir(home.path()).stdin(Stdio::null()).stdout(Stdio::piped()).output().unwrap();
        if output.status.success() {
            Ok(())
        } else {
            Err(format!("{line}: {}", String::from_utf8_lossy(&output.stderr)))
        }
    };
    let by_flags = |line: &str| run(line, settings.len());
    for line in ["put /key 1", "user add root:secret", "user grant-role root root", "auth enable"] {
        by_flags(line).unwrap();
    }
    tailwater_testkit::wait_until("the key is archived", || {
        crate::support::command(&format!("archive history /key {archive}")).is_ok()
    });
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
    for flags in [settings.len(), 1] {
        for line in changes.into_iter().chain(READS) {
            run(line, flags).unwrap();
        }
    }
    for line in READS {
        run(line, 0).unwrap();
    }
    let others =
        ["move", "move --status", "cells add b --cell=127.0.0.1:1 --prefix=b", "cells remove b", "cells leave"];
    for line in changes.into_iter().chain(others) {
        let refusal = run(line, 0).unwrap_err();
        assert!(refusal.contains(&format!("127.0.0.1:{port}")) && refusal.contains("127.0.0.1:2379"), "{refusal}");
    }
}
