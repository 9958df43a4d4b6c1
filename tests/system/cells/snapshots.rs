//! One snapshot of all cells, and its restore into one cell or several.

use std::path::Path;
use std::process::Command;

use tailwater_api::etcdserverpb::{self as pb, lease_client::LeaseClient};
use tailwater_testkit::{eventually, left_out, tool};
use tailwater_tests::cluster::connect;
use tailwater_tests::{Kind, Options, Server, program};

use crate::cells::support::{add, keys, list, put, three_cells, try_put};

fn run(command: &mut Command) -> anyhow::Result<()> {
    let output = command.output()?;
    anyhow::ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

pub(super) async fn restored(kind: Kind, tool: &Path, file: &Path, flags: &[&str]) -> Server {
    let restore = |data: &Path, peer: &str| {
        let mut command = tailwater_testkit::command(tool);
        command.args(["snapshot", "restore"]).arg(file).arg("--data-dir").arg(data).args(flags);
        run(command
            .arg(format!("--initial-cluster=default={peer}"))
            .arg(format!("--initial-advertise-peer-urls={peer}")))
    };
    Server::start_on(kind, &Options::default(), restore).await.unwrap()
}

#[tokio::test]
async fn a_snapshot_of_three_cells_is_restored_into_one_into_two_and_into_etcd() {
    let (cells, directory, tailwater) =
        (three_cells().await, tempfile::tempdir().unwrap(), program(Kind::Tailwater).unwrap());
    let (url, file) = (cells[2].url(), directory.path().join("snapshot"));
    LeaseClient::new(connect(url).unwrap()).lease_grant(pb::LeaseGrantRequest { id: 7, ttl: 600 }).await.unwrap();
    for key in ["b1", "a", "c", "b1", "z"] {
        put(url, key).await;
    }
    let last = try_put(url, "b2", 7).await.unwrap();
    let saved = list(url).await;
    run(tailwater_testkit::command(&tailwater).args(["snapshot", "save", "--endpoints", url]).arg(&file)).unwrap();
    drop(cells);

    let mut homes = vec![restored(Kind::Tailwater, &tailwater, &file, &[]).await];
    let cell = restored(Kind::Tailwater, &tailwater, &file, &["--prefix", "b"]).await;
    homes.push(restored(Kind::Tailwater, &tailwater, &file, &["--prefix", "b", "--except"]).await);
    assert_eq!(keys(&list(homes[1].url()).await), ["a", "c", "z"]);
    add(homes[1].url(), cell.url(), "b").unwrap();
    match (program(Kind::Etcd), tool("etcdutl")) {
        (Ok(_), Ok(etcdutl)) => homes.push(restored(Kind::Etcd, &etcdutl, &file, &[]).await),
        _ => left_out("a snapshot of cells in etcd", "no etcd or etcdutl"),
    }
    for url in homes.iter().map(Server::url) {
        assert_eq!(list(url).await, saved);
        assert!(put(url, "b3").await > last);
        LeaseClient::new(connect(url).unwrap()).lease_revoke(pb::LeaseRevokeRequest { id: 7 }).await.unwrap();
        eventually("all keys are restored", async || {
            (keys(&list(url).await) == ["a", "b1", "b3", "c", "z"]).then_some(())
        })
        .await;
    }
}
