//! One tenant of many: its file, and its way into another cluster.

mod limits;

use std::path::Path;

use tempfile::TempDir;

use super::tenants::{refused, run_all};
use super::*;
use crate::support::command;

const ROOT: &str = "--user=root:rootword";

/// Adds a user with a role, a quota and a key of their own.
fn add(server: &Server, name: &str) {
    for line in [
        format!("user add {name}:word-of-{name}"),
        format!("role add {name}"),
        format!("role grant-permission {name} readwrite /{name}/ --prefix"),
        format!("user grant-role {name} {name}"),
        format!("quota set --prefix=/{name}/ --keys=100"),
        format!("put /{name}/key value-of-{name}"),
    ] {
        server.command(&line).expect(&line);
    }
}

fn lock_up(server: &Server) {
    run_all(server, "user add root:rootword; user grant-role root root; auth enable");
}

/// Returns the ID of a new lease.
async fn grant(server: &Server, id: i64) -> String {
    let request = pb::LeaseGrantRequest { id, ttl: 600 };
    pb::lease_client::LeaseClient::new(server.channel().await).lease_grant(request).await.unwrap();
    format!("{id:x}")
}

/// Returns a cluster with the tenants `mover` and `stranger`, and the file of the first.
async fn saved(flags: &[&str]) -> (Server, TempDir, String) {
    let old = Server::start(&[flags, &["--bcrypt-cost=4"]].concat());
    add(&old, "mover");
    add(&old, "stranger");
    old.command(&format!("put /mover/leased v --lease={}", grant(&old, 7).await)).unwrap();
    old.command(&format!("put /stranger/leased v --lease={}", grant(&old, 8).await)).unwrap();
    lock_up(&old);
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("mover.db").display().to_string();
    let said = old.command(&format!("snapshot save {file} --prefix=/mover/ {ROOT}")).unwrap();
    assert!(said.contains("Keys: 2, leases: 1, users: 1, roles: 1, quotas: 1"), "{said}");
    (old, folder, file)
}

#[track_caller]
fn assert_has_only_the_mover(file: &Path) {
    let text = String::from_utf8_lossy(&std::fs::read(file).unwrap()).into_owned();
    assert!(text.contains("value-of-mover") && !text.contains("stranger") && !text.contains("root"));
    assert_eq!(text.matches("$04$").count(), 1, "one password hash");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tenants_file_has_nothing_of_the_others() {
    let archive = tempfile::tempdir().unwrap();
    let archive = format!("--archive=file://{}", archive.path().display());
    let (old, folder, file) = saved(&[&archive]).await;
    assert_has_only_the_mover(Path::new(&file));
    old.command(&format!("snapshot save {file} --prefix=/mover/ {ROOT}")).unwrap();
    old.command(&format!("put /mover2/key v {ROOT}")).unwrap();
    let other = folder.path().join("other.db");
    for (words, reason) in [
        (format!("{file} --prefix=/stranger/ {ROOT}"), "other keys than these"),
        (format!("{file} {ROOT}"), "other keys than these"),
        (format!("{} --prefix=/mover {ROOT}", other.display()), "also matches /mover2/key"),
        (format!("{} --prefix=/typo/ {ROOT}", other.display()), "no key begins with /typo/"),
        (format!("{} --prefix=/mover/ --user=mover:word-of-mover", other.display()), "permission denied"),
    ] {
        refused(&old, &format!("snapshot save {words}"), reason);
    }
    let revision = old.revision_of(&format!("get x {ROOT}"));
    refused(
        &old,
        &format!("restore --prefix=/mover --revision={} --yes {ROOT}", revision - 1),
        "also matches /mover2/key",
    );
    let export =
        format!("archive restore --revision={revision} --prefix=/mover/ --snapshot={} {archive}", other.display());
    tailwater_testkit::wait_until("the point is archived", || command(&export).is_ok());
    assert_has_only_the_mover(&other);
    old.command(&format!("user revoke-role mover mover {ROOT}")).unwrap();
    refused(&old, &format!("snapshot save {file} --prefix=/mover/ {ROOT}"), "Keep that file");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_moved_tenant_lists_again_and_its_new_neighbour_does_not() {
    let (old, _folder, file) = saved(&[]).await;
    let known = old.revision_of(&format!("get x {ROOT}"));
    let tier = Tier::with_flags(&["--name=fanout".into()]);
    add(&tier.member, "local");
    tier.member.command(&format!("put /local/leased v --lease={}", grant(&tier.member, 7).await)).unwrap();
    let before = tier.member.revision_of("get x");
    let mut watches = Vec::new();
    for (server, range) in [&tier.member, &tier.fanouts[0], &tier.gateway]
        .into_iter()
        .flat_map(|it| [(it, "/mover/gone/"), (it, "/local/")])
    {
        let mut watch = Watch::open(server).await;
        watch.create(prefix(range), 0).await;
        assert!(watch.next().await.created);
        watches.push(watch);
    }
    // The leader refuses the jump for nodes that it takes for old ones, so it must have heard from all.
    tailwater_testkit::wait_until("all nodes report", || {
        tier.member.command("top").unwrap().contains("with clients: 3")
    });
    let restore = format!("restore --prefix=/mover/ --snapshot={file} --with-users-and-quotas");
    assert!(tier.gateway.command(&format!("{restore} --dry-run")).unwrap().contains("the user mover"));
    refused(&tier.gateway, &restore, "--yes");
    assert_eq!(tier.member.revision_of("get x"), before);
    tier.gateway.command(&format!("{restore} --yes")).unwrap();

    let written = tier.member.revision_of("put /local/next v");
    assert!(written > known + 1_000_000_000);
    for pair in watches.chunks_mut(2) {
        assert_eq!(pair[0].next().await.compact_revision, known + 1_000_000_000);
        assert_eq!(pair[1].next().await.events[0].kv.as_ref().unwrap().mod_revision, written);
    }
    for server in [&tier.member, &tier.fanouts[0], &tier.gateway] {
        refused(server, &format!("get /mover/ --prefix --rev={known}"), "compacted");
        server.command(&format!("get /local/ --prefix --rev={before}")).unwrap();
    }
    // The lease's ID is taken here, so the key has got another.
    assert!(!tier.member.command("lease timetolive 7 --keys").unwrap().contains("/mover/"));
    assert!(tier.member.command("quota list").unwrap().contains("/mover/"));
    // A second run is harmless, but not once the tenant has written here.
    tier.member.command(&format!("{restore} --yes")).unwrap();
    tier.member.command("put /mover/new v").unwrap();
    refused(&tier.member, &format!("{restore} --yes"), "may run here already");
    // A snapshot still has the neighbour's history from before the jump.
    run_all(
        &tier.member,
        &format!("snapshot save {file}.all; restore --snapshot={file}.all --revision={before} --prefix=/local/"),
    );
    lock_up(&tier.member);
    assert!(tier.member.command("get /mover/key --user=mover:word-of-mover").unwrap().contains("value-of-mover"));
}

#[test]
fn an_empty_folder_of_a_moved_tenant_is_never_taken_for_quiet() {
    let (_old, _folder, file) = tokio::runtime::Runtime::new().unwrap().block_on(saved(&[]));
    let new = Server::start(&["--resume-quiet-watches=true"]);
    let before = new.revision_of("put /local/key v");
    new.command(&format!("restore --prefix=/mover/ --snapshot={file} --yes")).unwrap();
    new.compact_past(new.revision_of("get x"), "/other");
    assert_eq!(["/mover/gone/", "/local/quiet/"].map(|folder| new.resumes(folder, before)), [false, true]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tenant_arrives_in_a_cell_and_leaves_it() {
    let (_old, _folder, file) = saved(&[]).await;
    let (home, cell) = (Server::start(&[]), Server::start(&[]));
    run_all(&home, &format!("cells init; cells add b --prefix=/mover/ --cell=127.0.0.1:{}", cell.port));
    let before = home.revision_of("put /local/key v");
    home.command(&format!("restore --prefix=/mover/ --snapshot={file} --with-users-and-quotas --yes")).unwrap();
    refused(&cell, &format!("get /mover/key --rev={before}"), "compacted");
    cell.command(&format!("get /local/key --rev={before}")).unwrap();
    let said = cell.command(&format!("snapshot save {file}.again --prefix=/mover/")).unwrap();
    assert!(said.contains("Keys: 2, leases: 1, users: 1, roles: 1, quotas: 1"), "{said}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_that_cannot_finish_writes_nothing_and_its_dry_run_says_so() {
    let (_old, _folder, file) = saved(&[]).await;
    let new = Server::start(&["--bcrypt-cost=4"]);
    let restore = format!("restore --prefix=/mover/ --snapshot={file} --yes");
    for (obstacle, more, reason, removal) in [
        ("quota set --prefix=/mover/ --keys=1", "", "would have 2 keys", "quota remove --prefix=/mover/"),
        ("quota set --prefix=/mover/ --keys=9", " --with-users-and-quotas", "differs", "quota remove --prefix=/mover/"),
        ("user add mover:other", " --with-users-and-quotas", "differs", "user delete mover"),
    ] {
        new.command(obstacle).unwrap();
        refused(&new, &format!("{restore}{more}"), reason);
        refused(&new, &format!("{restore}{more} --dry-run"), reason);
        assert_eq!(new.revision_of("get x"), 1);
        new.command(removal).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_roots_restore_passes_the_limit_on_history() {
    let tier = Tier::with_flags(&[]);
    add(&tier.member, "a");
    let large = |letter: &str| format!("put /a/key {}", letter.repeat(20_000));
    let good = tier.member.revision_of(&large("g"));
    run_all(&tier.member, &format!("quota set --prefix=/a/ --history-bytes=30000; put /a/newer v; {}", large("b")));
    lock_up(&tier.member);
    let restore = format!("restore --prefix=/a/ --revision={good} --yes");
    refused(&tier.gateway, &format!("{restore} --user=a:word-of-a"), "only root's restore");
    assert_ne!(tier.member.command(&format!("get /a/newer {ROOT}")).unwrap(), "");
    tier.gateway.command(&format!("{restore} {ROOT}")).unwrap();
    assert!(tier.member.command(&format!("get /a/key {ROOT}")).unwrap().contains("ggg"));
    refused(&tier.member, &format!("{} {ROOT}", large("r")), "space exceeded");
}

#[test]
fn a_directory_that_was_just_restored_can_be_exported() {
    let (server, folder) = (Server::start(&[]), tempfile::tempdir().unwrap());
    let path = folder.path().display();
    run_all(&server, &format!("put /a/key v; snapshot save {path}/all.db"));
    command(&format!("snapshot restore {path}/all.db --data-dir={path}/data")).unwrap();
    command(&format!("snapshot export {path}/data {path}/again.db")).unwrap();
}
