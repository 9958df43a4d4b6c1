//! Cells together with other features. docs/reference/cells.md has the table.

use super::{Cell, replace, two_cells};
use crate::tls::pki::{Authority, NODE};

#[test]
fn with_auth_repairs_need_root_and_a_new_home_gets_the_newest_users() {
    let (mut home, mut cell) = two_cells();
    for line in ["user add root:secret", "user grant-role root root", "auth enable"] {
        home.ok(line);
    }
    (home.login, cell.login) = ("--user=root:secret".into(), "--user=root:secret".into());
    let restore = home.save("");
    home.ok("user add late:secret");
    home.restore(&format!("{restore} --cell=home"));
    cell.ok(&replace("home", &home));
    cell.lose();
    cell.start();
    home.ok(&replace("b", &cell));
    assert_eq!(cell.all(), "a 1");
    (home.login, cell.login) = ("--user=late:secret".into(), String::new());
    home.refuses("cells remove b", "permission denied");
    cell.refuses("get b", "user name is empty");
    // Only a client with the rights learns that a write touches two cells.
    home.refuses("del a c", "permission denied");
    cell.login = "--user=root:secret".into();
    cell.refuses("del a c", "touches home and b");
}

#[test]
fn with_mutual_tls_a_cell_is_added_and_replaced() {
    let folder = tempfile::tempdir().unwrap();
    let authority = Authority::new(folder.path(), "authority");
    let (files, ca) = (authority.sign("node", &NODE), authority.file());
    let (cert, key, ca) = (files.cert.display(), files.key.display(), ca.display());
    let flags = format!("--cert-file={cert} --key-file={key} --trusted-ca-file={ca} --client-cert-auth");
    let [home, mut cell] = [Cell::new(), Cell::new()].map(|mut cell| {
        (cell.scheme, cell.peer) = ("https", cell.peer.replace("http", "https"));
        cell.flags = format!("{flags} {}", flags.replace("--", "--peer-"));
        cell.login = format!("--cert={cert} --key={key} --cacert={ca}");
        cell.start();
        cell
    });
    home.add("b", &cell);
    home.ok("put b 1");
    cell.restore(&format!("{} --cell=b", home.save("")));
    home.ok(&replace("b", &cell));
    assert_eq!(home.all(), "b 1");
}

#[test]
fn relays_fanouts_with_prefixes_and_quotas_outlast_a_replacement() {
    let (home, mut cell) = two_cells();
    let peer = Cell::new().peer;
    let relay = cell
        .follower(&format!("--roles=fanout,gateway --listen-peer-urls={peer} --initial-advertise-peer-urls={peer}"));
    let relay = Cell { peer, ..relay };
    let (leaf, partial) =
        (relay.follower("--roles=fanout,gateway"), cell.follower("--roles=fanout,gateway --prefixes=bb"));
    home.says("quota set --prefix=b --keys=2", "2");
    partial.says("put bb 1", "OK");
    cell.restore(&format!("{} --cell=b", home.save("")));
    for node in [&relay, &leaf, &partial] {
        node.says("cells show", "a cell is detached");
    }
    home.ok(&replace("b", &cell));
    for node in [&relay, &leaf, &partial] {
        assert_eq!(node.all(), "a 1 b 1 bb 1");
        node.refuses("put bc 1", "database space exceeded");
    }
}

#[test]
fn a_mirror_is_refused_as_a_home_and_as_a_cell() {
    let (source, (home, mut cell)) = (Cell::started(""), two_cells());
    let mirror = Cell::started(&format!("--follow-etcd={}", source.url()));
    mirror.refuses("cells init", "mirror");
    home.refuses(&format!("cells add c --prefix=c --cell={}", mirror.url()), "mirror");
    cell.kill();
    home.refuses(&replace("b", &mirror), "mirror");
}
