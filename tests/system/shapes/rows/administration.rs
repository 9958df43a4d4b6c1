//! The rows of all other services.
//!
//! A change of the cluster would disturb the rows that run beside it. So such a method has a row that is refused, and
//! is also called by one of the rows that run alone.

use std::sync::LazyLock;
use std::time::{SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures_util::FutureExt as _;
use tailwater_api::etcdserverpb::{self as pb, alarm_request::AlarmAction};
use tailwater_api::health::HealthCheckRequest;
use tailwater_api::tenants::{self, quotas_request::Change};
use tailwater_api::{authpb, cells, mirror};
use tailwater_testkit::{free_url, until};

use super::Row;
use crate::auth::client::{grant_role, password, put, revoke_role};
use crate::shapes::nodes::TOKEN_HOURS;
use crate::shapes::run::{Outcome, Run, Stage, decode};

const UNKNOWN_MEMBER: u64 = 1;

pub(super) fn rows() -> Vec<Row> {
    let changes = changes().into_iter().map(Row::alone);
    let of_root = [members(), maintenance(), users(), roles(), extensions()].into_iter().flatten().chain(changes);
    of_root.map(Row::by_root).chain(of_any_user()).collect()
}

fn of_any_user() -> Vec<Row> {
    vec![
        Row::new("Auth/Authenticate", log_in),
        Row::call(
            "Auth/Authenticate, wrong password",
            pb::AuthenticateRequest { name: "right".into(), password: "?".into() },
        )
        .refused("authentication failed"),
        Row::call("Auth/AuthStatus", pb::AuthStatusRequest {}),
        Row::call("Cluster/MemberList", pb::MemberListRequest { linearizable: true }),
        Row::call("Maintenance/Status", pb::StatusRequest {}),
        Row::call("Maintenance/Alarm, list", pb::AlarmRequest::default()),
        Row::call("Health/Check", HealthCheckRequest::default()),
        Row::new("Health/Watch", async |run| {
            let mut states = run.open(HealthCheckRequest::default()).await?;
            states.next().await?;
            run.until(Stage::Lost).await;
            run.call_other("Health/Check", HealthCheckRequest::default()).await?;
            // The node has stayed healthy, so the stream has neither a message nor an end.
            states.next().now_or_never().transpose().map(drop)
        })
        .lasting(),
        // Root's calls would succeed.
        Row::call("Maintenance/Defragment", pb::DefragmentRequest {}).refused("permission denied"),
        Row::call("Auth/AuthDisable", pb::AuthDisableRequest {}).refused("permission denied"),
        Row::new("Tenants/Usage", async |run| {
            run.help("KV/Put", put(&run.key("1"))).await?;
            run.call(tenants::UsageRequest { prefix: run.key("").into() }).await.map(drop)
        }),
    ]
}

fn members() -> Vec<Row> {
    let id = UNKNOWN_MEMBER;
    vec![
        Row::call("Cluster/MemberAdd", pb::MemberAddRequest::default()).refused("URLs are invalid"),
        Row::call("Cluster/MemberRemove", pb::MemberRemoveRequest { id }).refused("member not found"),
        Row::call("Cluster/MemberUpdate", pb::MemberUpdateRequest { id, peer_ur_ls: vec![free_url()] })
            .refused("member not found"),
        Row::call("Cluster/MemberPromote", pb::MemberPromoteRequest { id }).refused("member not found"),
        Row::call("Maintenance/MoveLeader", pb::MoveLeaderRequest { target_id: id }).refused("bad leader transferee"),
    ]
}

fn maintenance() -> Vec<Row> {
    vec![
        Row::call("KV/Compact", pb::CompactionRequest { revision: i64::MAX, physical: false })
            .refused("future revision"),
        Row::call("Maintenance/Alarm, disarm", alarm(AlarmAction::Deactivate)),
        Row::call("Maintenance/Hash", pb::HashRequest {}),
        Row::call("Maintenance/HashKV", pb::HashKvRequest { revision: 0 }),
        Row::call("Maintenance/Downgrade", pb::DowngradeRequest { action: 0, version: "3.6".into() }),
        Row::new("Maintenance/Snapshot", snapshot),
    ]
}

fn users() -> Vec<Row> {
    let (name, unknown) = (|| "right".to_owned(), || "unknown".to_owned());
    vec![
        Row::call("Auth/AuthEnable", pb::AuthEnableRequest {}),
        Row::call("Auth/UserGet", pb::AuthUserGetRequest { name: name() }),
        Row::call("Auth/UserList", pb::AuthUserListRequest {}),
        Row::call("Auth/UserAdd", new_user(name())).refused("already exists"),
        Row::call("Auth/UserDelete", pb::AuthUserDeleteRequest { name: unknown() }).refused("not found"),
        Row::call("Auth/UserChangePassword", new_password(unknown())).refused("not found"),
        Row::call("Auth/UserGrantRole", grant_role("unknown", "right")).refused("not found"),
        Row::call("Auth/UserRevokeRole", revoke_role("unknown", "right")).refused("not found"),
    ]
}

fn roles() -> Vec<Row> {
    let (name, unknown) = (|| "right".to_owned(), || "unknown".to_owned());
    vec![
        Row::call("Auth/RoleGet", pb::AuthRoleGetRequest { role: name() }),
        Row::call("Auth/RoleList", pb::AuthRoleListRequest {}),
        Row::call("Auth/RoleAdd", pb::AuthRoleAddRequest { name: name() }).refused("already exists"),
        Row::call("Auth/RoleDelete", pb::AuthRoleDeleteRequest { role: unknown() }).refused("not found"),
        Row::call("Auth/RoleGrantPermission", grant_permission(unknown())).refused("not found"),
        Row::call("Auth/RoleRevokePermission", revoke_permission(unknown())).refused("not found"),
    ]
}

/// Tailwater's own services.
fn extensions() -> Vec<Row> {
    vec![
        // The counts change all the time.
        Row::new("Tenants/Top", async |run| run.call(tenants::TopRequest {}).await.map(|_| run.forget())),
        Row::call("Tenants/Quotas, list", tenants::QuotasRequest::default()),
        Row::call("Tenants/Quotas, remove", quotas(Change::Remove)).refused("has no quota"),
        // Each cluster has a history ID of its own.
        Row::new("Tenants/Export", async |run| {
            run.call(tenants::ExportRequest { spans: spans() }).await.map(|_| run.forget())
        }),
        Row::new("Tenants/Restore", async |run| {
            let request = tenants::RestoreRequest { spans: spans(), is_check: true, ..Default::default() };
            run.call(request).await.map(|_| run.forget())
        }),
        Row::call("Tenants/Report", tenants::NodeActivity::default()).refused("only the nodes"),
        Row::call("Mirror/Move", mirror::MoveRequest::default()),
        Row::call("Cells/Steer", cells::SteerRequest::default()),
        Row::call("Cells/Consult", cells::ConsultRequest::default()).refused("only the nodes"),
        Row::call("Repairs/Repair", cells::RepairRequest::default()),
    ]
}

/// Each of these leaves the cluster as it has found it.
fn changes() -> Vec<Row> {
    vec![
        Row::new("Auth/UserAdd, and all other changes of users and roles", change_users),
        Row::new("Auth/AuthDisable, and enable", async |run| {
            run.call(pb::AuthDisableRequest {}).await?;
            run.check("Auth/AuthStatus", pb::AuthStatusRequest {}).await?;
            run.call_other("Auth/AuthEnable", pb::AuthEnableRequest {}).await.map(drop)
        }),
        Row::new("Maintenance/Alarm, raise and disarm", async |run| {
            run.call(alarm(AlarmAction::Activate)).await?;
            run.call(pb::AlarmRequest::default()).await?;
            run.call(alarm(AlarmAction::Deactivate)).await.map(drop)
        }),
        Row::new("Tenants/Quotas, set and remove", async |run| {
            run.call(quotas(Change::Set)).await?;
            run.call(quotas(Change::Remove)).await.map(drop)
        }),
        // This clears the raft log, so a follower that is behind would have to copy the state.
        Row::call("Maintenance/Defragment, by root", pb::DefragmentRequest {}),
        Row::new("KV/Compact, and read below", compact).refused("has been compacted"),
        Row::new("Cluster/MemberAdd, update and remove", change_members),
        Row::new("Maintenance/MoveLeader, to a follower", move_leader),
    ]
}

/// A token from the node under test must work at a member, and live as long as the members say.
async fn log_in(run: &Run) -> Outcome {
    let request = pb::AuthenticateRequest { name: "right".into(), password: password("right") };
    let pb::AuthenticateResponse { token, .. } = decode(run.call(request).await?);
    let hours = expiry(&token).map(|expiry| {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
        expiry.saturating_sub(now).div_ceil(3600)
    });
    run.note(format!("is a JWT with the members' lifetime: {}", hours == Some(TOKEN_HOURS)));
    run.help_with(&token, "KV/Range", run.all_keys()).await.map(drop)
}

fn expiry(token: &str) -> Option<u64> {
    let claims = URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?;
    serde_json::from_slice::<serde_json::Value>(&claims).ok()?["exp"].as_u64()
}

async fn snapshot(run: &Run) -> Outcome {
    run.help("KV/Put", put(&run.key("1"))).await?;
    let pieces: Vec<pb::SnapshotResponse> = run.open(pb::SnapshotRequest {}).await?.rest().await?;
    let file: Vec<u8> = pieces.iter().map(|piece| &piece.blob[..]).collect::<Vec<_>>().concat();
    let has_key = String::from_utf8_lossy(&file).contains(&run.key("1"));
    let last = pieces.last().map(|piece| (piece.remaining_bytes, piece.blob.len(), &piece.version));
    run.note(format!("has the key: {has_key}, and ends with {last:?}"));
    Ok(())
}

async fn compact(run: &Run) -> Outcome {
    let written: pb::PutResponse = decode(run.help("KV/Put", put(&run.key("1"))).await?);
    let revision = written.header.unwrap().revision;
    run.call(pb::CompactionRequest { revision, physical: true }).await?;
    run.call_other("KV/Range", pb::RangeRequest { revision: revision - 1, ..run.all_keys() }).await.map(drop)
}

async fn change_users(run: &Run) -> Outcome {
    let name = || run.key("name");
    run.call(new_user(name())).await?;
    run.call_other("Auth/UserChangePassword", new_password(name())).await?;
    run.help("Auth/Authenticate", pb::AuthenticateRequest { name: name(), password: "new".into() }).await?;
    run.call_other("Auth/RoleAdd", pb::AuthRoleAddRequest { name: name() }).await?;
    run.call_other("Auth/RoleGrantPermission", grant_permission(name())).await?;
    run.call_other("Auth/RoleGet", pb::AuthRoleGetRequest { role: name() }).await?;
    run.call_other("Auth/UserGrantRole", grant_role(&name(), &name())).await?;
    run.call_other("Auth/UserGet", pb::AuthUserGetRequest { name: name() }).await?;
    run.call_other("Auth/UserRevokeRole", revoke_role(&name(), &name())).await?;
    run.call_other("Auth/RoleRevokePermission", revoke_permission(name())).await?;
    run.call_other("Auth/RoleDelete", pb::AuthRoleDeleteRequest { role: name() }).await?;
    run.call_other("Auth/UserDelete", pb::AuthUserDeleteRequest { name: name() }).await.map(drop)
}

async fn change_members(run: &Run) -> Outcome {
    static URLS: LazyLock<[String; 2]> = LazyLock::new(|| [free_url(), free_url()]);
    let add = pb::MemberAddRequest { peer_ur_ls: vec![URLS[0].clone()], is_learner: true };
    let added: pb::MemberAddResponse = decode(run.call(add).await?);
    let id = added.member.unwrap().id;
    run.hide(id);
    run.call_other("Cluster/MemberUpdate", pb::MemberUpdateRequest { id, peer_ur_ls: vec![URLS[1].clone()] }).await?;
    // The learner never starts, so this is refused.
    drop(run.call_other("Cluster/MemberPromote", pb::MemberPromoteRequest { id }).await);
    run.call_other("Cluster/MemberRemove", pb::MemberRemoveRequest { id }).await.map(drop)
}

/// Moves the leadership to the helper's member.
async fn move_leader(run: &Run) -> Outcome {
    let status = async || run.help("Maintenance/Status", pb::StatusRequest {}).await.map(decode::<pb::StatusResponse>);
    let target_id = status().await?.header.unwrap().member_id;
    run.call(pb::MoveLeaderRequest { target_id }).await?;
    until("the leader has moved", async || status().await.is_ok_and(|status| status.leader == target_id)).await;
    Ok(())
}

fn alarm(action: AlarmAction) -> pb::AlarmRequest {
    pb::AlarmRequest { action: action as i32, member_id: UNKNOWN_MEMBER, alarm: pb::AlarmType::Nospace as i32 }
}

fn quotas(change: fn(tenants::Quota) -> Change) -> tenants::QuotasRequest {
    let limits = Some(tenants::Amounts { leases: Some(9), ..Default::default() });
    tenants::QuotasRequest {
        change: Some(change(tenants::Quota { user: "wrong".into(), limits, ..Default::default() })),
    }
}

fn spans() -> Vec<cells::Span> {
    vec![cells::Span { start: "tenant/".into(), end: "tenant0".into() }]
}

fn new_user(name: String) -> pb::AuthUserAddRequest {
    pb::AuthUserAddRequest { name, password: "old".into(), ..Default::default() }
}

fn new_password(name: String) -> pb::AuthUserChangePasswordRequest {
    pb::AuthUserChangePasswordRequest { name, password: "new".into(), ..Default::default() }
}

fn grant_permission(name: String) -> pb::AuthRoleGrantPermissionRequest {
    let perm = Some(authpb::Permission { key: "k".into(), ..Default::default() });
    pb::AuthRoleGrantPermissionRequest { name, perm }
}

fn revoke_permission(role: String) -> pb::AuthRoleRevokePermissionRequest {
    pb::AuthRoleRevokePermissionRequest { role, key: "k".into(), ..Default::default() }
}
