//! Mirrors of an etcd that has auth enabled.

use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use prost::Message;
use tailwater_api::{authpb, errors, etcdserverpb as pb};
use tailwater_client::Watch;
use tailwater_mirror::Dialer as _;
use tailwater_testkit::{PATIENCE, until};
use tailwater_tests::RawClient;

use super::secured::{Secured, Site};
use super::support::{put_request, refusal, turn};
use crate::auth::client::{add_user, ask, enable, grant_role, login, manage, password, range, revoke_role};

const AS_ROOT: &str = "--cacert=ca.pem --cert=root.pem --key=root.key";
const DONE: &str = "done";
const STUCK_SOON: &str = "--stuck-timeout=4s";

/// Starts an etcd where the password user `right` and the certificate user `carol` may use the prefix `a`.
async fn etcd_with_auth(site: &Site, flags: &str) -> Secured {
    let etcd = site.etcd("etcd", flags).await;
    enable(&etcd.raw()).await;
    let (root, options) = (site.client(&etcd, "root"), Some(authpb::UserAddOptions { no_password: true }));
    root.user_add(pb::AuthUserAddRequest { name: "carol".into(), options, ..Default::default() }).await.unwrap();
    root.user_grant_role(grant_role("carol", "right")).await.unwrap();
    etcd
}

fn followed_by_password(site: &Site, etcd: &Secured) -> String {
    site.write("password", &format!("\u{feff}{}\r\n", password("root")));
    format!("--follow-etcd={} --follow-etcd-password-file=password", etcd.url)
}

/// Returns the error's message, or [`DONE`].
async fn outcome(client: &RawClient, method: &str, request: impl Message) -> String {
    let answer = client.unary(&format!("/etcdserverpb.{method}"), request.encode_to_vec().into()).await;
    answer.map_or_else(|failure| failure.message, |_| DONE.into())
}

async fn write(client: &RawClient, key: &str) -> String {
    outcome(client, "KV/Put", put_request(key, "", 0)).await
}

/// This read needs neither the leader nor the etcd.
async fn read(client: &RawClient, key: &str) -> String {
    outcome(client, "KV/Range", pb::RangeRequest { serializable: true, ..range(key, "") }).await
}

async fn until_read_says(client: &RawClient, text: &str) {
    until(&format!("a read says {text:?}"), async || read(client, "a").await.contains(text)).await;
}

fn watch_of_a() -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { key: "a".into(), start_revision: 1, ..Default::default() }
}

/// Returns `false` if the watch ends instead.
async fn gets_event(watch: &mut Watch) -> bool {
    loop {
        match tokio::time::timeout(PATIENCE, watch.next()).await.unwrap() {
            Ok(Some(response)) if !response.events.is_empty() => return true,
            Ok(Some(response)) if !response.canceled => {}
            _ => return false,
        }
    }
}

fn new_password(name: &str, password: &str) -> pb::AuthUserChangePasswordRequest {
    pb::AuthUserChangePasswordRequest { name: name.into(), password: password.into(), ..Default::default() }
}

async fn move_and_undo(members: usize, by_certificate: bool) {
    let Some(_turn) = turn("a move with auth").await else { return };
    let site = Site::new();
    let etcd = etcd_with_auth(&site, "").await;
    let follow = if by_certificate { etcd.followed_by_certificate() } else { followed_by_password(&site, &etcd) };
    let nodes = site.mirror(members, &follow, "").await;
    let fanout = &nodes[members];
    let run = async |line: &str| site.run(&format!("{line} --endpoints={} {AS_ROOT}", fanout.tls_url)).await;

    // One token, one lease and one watch last through all phases.
    let (right, wrong) = (login(&fanout.raw(), "right").await, login(&fanout.raw(), "wrong").await);
    let carol = site.client(fanout, "carol");
    let (id, mut watch) = (super::support::grant(&carol, 600).await, carol.watch(watch_of_a()));
    let mut check = async || {
        carol.put(put_request("a", "", id)).await.unwrap();
        assert!(gets_event(&mut watch).await);
        assert_eq!(carol.lease_keep_alive(id).await.unwrap().ttl, 600);
        assert_eq!([write(&right, "a1").await, read(&right, "a").await], [DONE; 2]);
        let revoked = outcome(&wrong, "Lease/LeaseRevoke", pb::LeaseRevokeRequest { id }).await;
        assert_eq!([write(&right, "z").await, read(&right, "z").await, revoked], [errors::PERMISSION_DENIED; 3]);
        assert!(carol.put(put_request("z", "", 0)).await.unwrap_err().to_string().contains("permission denied"));
        assert_eq!(write(&fanout.raw(), "a").await, errors::USER_EMPTY);
    };
    check().await;
    if members > 1 {
        let clients = [0, 1, 2].map(|at| site.client(&nodes[at], "root"));
        let status = async |at: usize| clients[at].status(pb::StatusRequest {}).await.unwrap();
        let all = [status(0).await, status(1).await, status(2).await];
        let leader = all.iter().position(|one| one.leader == one.header.unwrap().member_id).unwrap();
        let target_id = all[(leader + 1) % 3].header.unwrap().member_id;
        clients[leader].move_leader(pb::MoveLeaderRequest { target_id }).await.unwrap();
        check().await;
    }
    add_user(&login(&etcd.raw(), "root").await, "late").await;
    assert!(run("move --yes").await.unwrap().contains("The data was equal at the move"));
    login(&fanout.raw(), "late").await;
    check().await;
    assert_eq!(read(&login(&etcd.raw(), "wrong").await, "a").await, errors::PERMISSION_DENIED, "under the fence");

    let undo = async |to: &Secured| {
        run(&format!("move --undo --standby={}", if by_certificate { &to.tls_url } else { &to.url })).await
    };
    if members == 1 {
        // Both sides get the same auth revision, but another password.
        run("snapshot save other.db").await.unwrap();
        let other = site.etcd("other", "").await;
        site.client(&other, "root").user_change_password(new_password("late", "there")).await.unwrap();
        site.client(fanout, "root").user_change_password(new_password("late", "here")).await.unwrap();
        let refused = refusal(undo(&other).await);
        assert!(refused.contains("doesn't have the same users, passwords and roles"), "{refused}");
    }
    run("snapshot save standby.db").await.unwrap();
    let standby = site.etcd("standby", "").await;
    undo(&standby).await.unwrap();
    check().await;
    assert_eq!(write(&login(&standby.raw(), "right").await, "a").await, DONE);
    assert!(gets_event(&mut watch).await);
    assert!(nodes.iter().all(|node| !node.process.log().contains(&password("root"))));
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_keep_their_rights_through_a_move_and_an_undo_with_roots_password() {
    move_and_undo(3, false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_keep_their_rights_through_a_move_and_an_undo_with_roots_certificate() {
    move_and_undo(1, true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_at_the_etcd_end_only_the_rights_that_they_revoke() {
    let Some(_turn) = turn("changed rights").await else { return };
    let site = Site::new();
    let etcd = etcd_with_auth(&site, "").await;
    let nodes = site.mirror(1, &followed_by_password(&site, &etcd), "").await;
    let (direct, fanout) = (site.client(&etcd, "root"), &nodes[1]);
    let (right, wrong) = (login(&fanout.raw(), "right").await, login(&fanout.raw(), "wrong").await);
    let mut watches = ["root", "carol"].map(|user| site.client(fanout, user).watch(watch_of_a()));
    assert_eq!(write(&right, "a").await, DONE);
    assert!(gets_event(&mut watches[0]).await && gets_event(&mut watches[1]).await);

    direct.user_revoke_role(revoke_role("right", "right")).await.unwrap();
    assert_eq!(write(&right, "a").await, errors::PERMISSION_DENIED, "writes have no delay");
    direct.user_change_password(new_password("wrong", "new")).await.unwrap();
    assert_eq!(write(&wrong, "z").await, errors::INVALID_AUTH_TOKEN);
    direct.user_delete(pb::AuthUserDeleteRequest { name: "carol".into() }).await.unwrap();
    assert!(!gets_event(&mut watches[1]).await);

    // The mirror's own password changes.
    site.write("password", "new");
    direct.user_change_password(new_password("root", "new")).await.unwrap();
    site.client(fanout, "root").put(put_request("a", "", 0)).await.unwrap();
    assert!(gets_event(&mut watches[0]).await);
    assert_eq!(nodes[0].process.log().matches("copying etcd").count(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn auth_is_switched_on_and_off_at_the_etcd() {
    let Some(_turn) = turn("switched auth").await else { return };
    let site = Site::new();
    let etcd = site.etcd("etcd", "").await;
    // With this certificate, none of the mirror's ordinary calls fails when auth is enabled.
    let nodes = site.mirror(1, &etcd.followed_by_certificate(), "").await;
    let raises = || nodes[0].process.log().matches("the format level was raised").count();
    let before = raises();
    enable(&etcd.raw()).await;
    until_read_says(&nodes[1].raw(), errors::USER_EMPTY).await;
    assert!(raises() > before, "without auth, a mirror stays below that level");
    assert_eq!(write(&login(&nodes[1].raw(), "right").await, "a").await, DONE);
    manage(&login(&etcd.raw(), "root").await, "AuthDisable", pb::AuthDisableRequest {}).await;
    until_read_says(&nodes[1].raw(), DONE).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_mirror_replaces_its_expired_token_without_a_new_connection() {
    let Some(_turn) = turn("expired token").await else { return };
    let site = Site::new();
    let etcd = etcd_with_auth(&site, "--auth-token=jwt,priv-key=server.key,sign-method=HS256,ttl=2s").await;
    let nodes = site.mirror(1, &followed_by_password(&site, &etcd), "").await;
    let (right, carol) = (login(&nodes[1].raw(), "right").await, site.client(&nodes[1], "carol"));
    let lease: pb::LeaseGrantResponse =
        ask(&right, "/etcdserverpb.Lease/LeaseGrant", pb::LeaseGrantRequest { id: 0, ttl: 60 }).await;
    let begun = Instant::now();
    while begun.elapsed() < Duration::from_secs(3) {
        carol.lease_keep_alive(lease.id).await.unwrap();
        assert_eq!(write(&right, "a").await, DONE);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(nodes[0].process.log().matches("following etcd").count(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_node_grants_rights_while_the_etcd_is_silent() {
    let Some(_turn) = turn("silent etcd").await else { return };
    let site = Site::new();
    let etcd = etcd_with_auth(&site, "").await;
    let mut nodes = site.mirror(1, &followed_by_password(&site, &etcd), STUCK_SOON).await;
    nodes.push(site.gateway(&nodes[0], STUCK_SOON).await);
    let right = login(&nodes[0].raw(), "right").await;
    let clients: Vec<_> = nodes.iter().map(|node| RawClient::moved(&right, &node.raw())).collect();
    for client in &clients {
        until_read_says(client, DONE).await;
    }
    etcd.process.signal("STOP").unwrap();
    let stopped = Instant::now();
    for client in &clients[..2] {
        until("a read says that the node is stuck", async || {
            // What counts is when a read was sent, so a late refusal passes and a late grant doesn't.
            let sent = stopped.elapsed();
            let answer = read(client, "a").await;
            let is_stuck = answer.contains("stuck");
            assert!(is_stuck || sent < Duration::from_secs(4 + 5), "after {sent:?}, a read still says {answer:?}");
            is_stuck
        })
        .await;
    }
    until("the gateway refuses", async || read(&clients[2], "a").await != DONE).await;
    // A restart doesn't bring the rights back.
    nodes[0].restart();
    let restarted = Instant::now();
    while restarted.elapsed() < Duration::from_secs(2) {
        assert_ne!(read(&clients[0], "a").await, DONE);
        assert_ne!(read(&clients[1], "a").await, DONE);
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    etcd.process.signal("CONT").unwrap();
    for client in &clients {
        until("it serves again", async || read(client, "a").await == DONE).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_node_grants_rights_while_the_mirror_has_no_leader() {
    let Some(_turn) = turn("no leader").await else { return };
    let site = Site::new();
    let etcd = etcd_with_auth(&site, "").await;
    let mut nodes = site.mirror(2, &followed_by_password(&site, &etcd), STUCK_SOON).await;
    let clients = [login(&nodes[1].raw(), "right").await, login(&nodes[2].raw(), "right").await];
    drop(nodes.remove(0));
    until_read_says(&clients[0], "stuck").await;
    until("the fanout refuses", async || read(&clients[1], "a").await != DONE).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mirror_without_credentials_stops_serving_when_auth_is_enabled() {
    let Some(_turn) = turn("no credentials").await else { return };
    let site = Site::new();
    let etcd = site.etcd("etcd", "").await;
    let nodes = site.mirror(1, &format!("--follow-etcd={}", etcd.url), STUCK_SOON).await;
    let refused = outcome(&nodes[1].raw(), "Auth/AuthEnable", pb::AuthEnableRequest {}).await;
    assert!(refused.contains("--follow-etcd-password-file"), "{refused}");
    enable(&etcd.raw()).await;
    until_read_says(&nodes[1].raw(), "stuck").await;
    let shown = site.run(&format!("status --endpoints={}", nodes[0].url)).await.unwrap_or_else(|text| text.to_string());
    assert!(shown.contains("has auth enabled") && shown.contains("--follow-etcd-password-file"), "{shown}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_mirror_keeps_its_own_user_and_reports_a_fence_that_it_cannot_check() {
    let Some(_turn) = turn("a mirror's own user").await else { return };
    let site = Site::new();
    let mut etcd = etcd_with_auth(&site, "").await;
    let nodes = site.mirror(1, &followed_by_password(&site, &etcd), "").await;
    let run = async |line: &str| site.run(&format!("{line} --endpoints={} {AS_ROOT}", nodes[0].tls_url)).await;
    assert!(refusal(run("user revoke-role root root").await).contains("this mirror needs that user"));
    run("move").await.unwrap();
    site.write("password", "another");
    etcd.restart();
    let is_shown = async || run("move --status").await.is_err_and(|it| it.to_string().contains("can't be checked"));
    until("the status names the fence", is_shown).await;
}

/// etcd refuses a read if its roles change meanwhile. A failed poll would end the mirror's session, and fail the call
/// that made the change.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_with_a_certificate_survives_a_change_of_roles() {
    let Some(_turn) = turn("changing roles").await else { return };
    let site = Site::new();
    let etcd = etcd_with_auth(&site, "").await;
    let connection = site.dialer().dial(&etcd.tls_url).await.unwrap();
    for number in 0..200 {
        let role = pb::AuthRoleAddRequest { name: format!("role-{number}") };
        let change = connection.unary("/etcdserverpb.Auth/RoleAdd", role.encode_to_vec().into());
        let reads = (0..8).map(|_| connection.unary("/etcdserverpb.KV/Range", range("a", "").encode_to_vec().into()));
        try_join_all(std::iter::once(change).chain(reads)).await.unwrap();
    }
}
