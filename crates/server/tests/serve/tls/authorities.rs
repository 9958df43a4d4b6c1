//! Tests a cluster whose peer ports trust another authority than its client ports.

use super::*;
use crate::support::command;

#[test]
fn maintenance_needs_only_a_client_certificate_and_the_rights_of_root() {
    let home = tempfile::tempdir().unwrap();
    let (clients, peers) = (Authority::new(home.path(), "clients"), Authority::new(home.path(), "peers"));
    let (serving, inner) = (clients.sign("serving", &NODE), peers.sign("inner", &NODE));
    let (port, peer) = (free_port(), format!("https://127.0.0.1:{}", free_port()));
    let start = |name: &str, own: &[String]| {
        let mut arguments = vec![
            "serve".to_owned(),
            format!("--name={name}"),
            flag("peer-cert-file", &inner.cert),
            flag("peer-key-file", &inner.key),
            flag("peer-trusted-ca-file", &peers.file()),
            "--peer-client-cert-auth".to_owned(),
        ];
        arguments.extend_from_slice(own);
        let mut server = Server::spawn(port, home.path().join(format!("{name}.log")), &arguments);
        server.wait_ready();
        server
    };
    let member = start(
        "member",
        &[
            "--roles=consensus".to_owned(),
            flag("data-dir", &home.path().join("data")),
            format!("--listen-peer-urls={peer}"),
            format!("--initial-advertise-peer-urls={peer}"),
            format!("--initial-cluster=member={peer}"),
        ],
    );
    let _fanout = start(
        "fanout",
        &[
            "--roles=fanout,gateway".to_owned(),
            format!("--upstream={peer}"),
            format!("--listen-client-urls=https://127.0.0.1:{port}"),
            format!("--advertise-client-urls=https://127.0.0.1:{port}"),
            flag("cert-file", &serving.cert),
            flag("key-file", &serving.key),
            flag("trusted-ca-file", &clients.file()),
            "--client-cert-auth".to_owned(),
        ],
    );
    let [root, alice] =
        ["root", "alice"].map(|common_name| clients.sign(common_name, &Wanted { common_name, ..CLIENT }));
    let run = |user: &Files, line: &str| {
        let files = [flag("cacert", &clients.file()), flag("cert", &user.cert), flag("key", &user.key)].join(" ");
        command(&format!("{line} --endpoints=https://127.0.0.1:{port} {files}"))
    };
    for line in
        ["user add root --no-password", "user add alice --no-password", "user grant-role root root", "auth enable"]
    {
        run(&root, line).unwrap();
    }

    run(&alice, "status --wait=30s").unwrap();
    assert!(run(&alice, "endpoint status --cluster").unwrap().starts_with(&peer));
    for line in ["defrag --command-timeout=1m", "defrag --cluster --command-timeout=1m", "endpoint hashkv --cluster"] {
        assert!(run(&alice, line).unwrap_err().contains("permission denied"), "{line}");
        run(&root, line).unwrap();
    }
    assert_eq!(member.log().matches("finished defragment").count(), 2);
}
