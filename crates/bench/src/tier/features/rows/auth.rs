//! Rows for a user whose role has n/100 other permissions.

use tailwater_api::etcdserverpb::{self as pb, auth_client::AuthClient};

use super::keys::{get, list, range, read, single_put};
use super::watches::{delivery, on_prefix};
use super::{Row, repeated, row};
use crate::connection::Connection;
use crate::tier::features::store::{SCRATCH, permission, put, user};
use crate::tier::users::{ROLE, ROOT};

pub(super) fn with_password() -> Vec<Row> {
    let mut rows = calls();
    rows.push(repeated("log in", async |store| store.connection.clone().log_in(&user()).await.map(|_| 0)));
    rows.push(row("read a role", async |store| {
        let auth = AuthClient::new(store.connection.clone().log_in(ROOT).await?);
        let request = pb::AuthRoleGetRequest { role: ROLE.into() };
        store.cpu.repeat(async || Ok(auth.clone().role_get(request.clone()).await?.get_ref().perm.len())).await
    }));
    // A change of roles ends all JWTs, so this row comes last and makes one call.
    rows.push(row("change a role", async |store| {
        let mut auth = AuthClient::new(store.connection.clone().log_in(ROOT).await?);
        let request = pb::AuthRoleGrantPermissionRequest { name: ROLE.into(), perm: Some(permission("/new/".into())) };
        store.cpu.once(async { Ok(auth.role_grant_permission(request).await.map(|_| 0)?) }).await
    }));
    rows
}

pub(super) fn with_certificate() -> Vec<Row> {
    let mut rows = calls();
    rows.push(row("connect and get", async |store| {
        let tls = store.program.access().tls();
        store.cpu.repeat(async || read(&Connection::open(store.cluster.front(), &tls).await?, get(0)).await).await
    }));
    rows
}

fn calls() -> Vec<Row> {
    vec![
        range("get", get(0)),
        range("list", list()),
        single_put("put", put(SCRATCH, 0)),
        delivery("put to a watch", vec![on_prefix(SCRATCH)], 1),
    ]
}
