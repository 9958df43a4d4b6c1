//! The keys and users of a crowd.

use bytes::Bytes;
use tailwater_api::authpb::{Permission, permission};
use tailwater_api::etcdserverpb as pb;

use crate::connection::Connection;
use crate::load::{kv, value};
use crate::tier::users::enable_auth;

/// The prefix that all agents watch.
pub(super) const SERVICES: &str = "/services/";
/// Number of single keys that each agent watches.
pub(super) const SECRETS: u64 = 10;
const USERS: u64 = 10;
const VALUE_BYTES: usize = 1000;
/// One in this many agents has missed an event under its own prefix.
const MISSING: u64 = 10;

pub(super) fn service(name: &str) -> String {
    format!("{SERVICES}{name}")
}

pub(super) fn pods(agent: u64) -> String {
    format!("/pods/{agent}/")
}

pub(super) fn secret(owner: u64, number: u64) -> String {
    format!("/secrets/{owner}/{number}")
}

/// Returns an agent's NAME:PASSWORD.
pub(super) fn user(agent: u64) -> String {
    format!("user{0}:password{0}", agent % USERS)
}

/// Returns the number of events that an agent has missed.
pub(super) fn missed(agent: u64) -> usize {
    1 + usize::from(agent.is_multiple_of(MISSING))
}

pub(super) async fn put(connection: &Connection, key: String) -> anyhow::Result<i64> {
    let request = pb::PutRequest { key: key.into(), value: value(VALUE_BYTES, 0), ..Default::default() };
    Ok(kv(connection).put(request).await?.into_inner().header.unwrap_or_default().revision)
}

/// Writes the agents' keys, and then the events that they miss. Returns the revision from which they resume.
pub(super) async fn fill(connection: &Connection, agents: u64) -> anyhow::Result<i64> {
    let secrets = (0..agents).flat_map(|agent| (0..SECRETS).map(move |number| secret(agent, number)));
    put_all(connection, secrets, value(100, 0)).await?;
    let start = put(connection, service("missed")).await?;
    let changed = (0..agents).filter(|agent| missed(*agent) > 1).map(|agent| pods(agent) + "missed");
    put_all(connection, changed, value(VALUE_BYTES, 0)).await?;
    Ok(start)
}

async fn put_all(connection: &Connection, keys: impl Iterator<Item = String>, value: Bytes) -> anyhow::Result<()> {
    let puts = keys.map(|key| pb::PutRequest { key: key.into(), value: value.clone(), ..Default::default() });
    let puts: Vec<_> =
        puts.map(|put| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }).collect();
    for some in puts.chunks(100) {
        kv(connection).txn(pb::TxnRequest { success: some.to_vec(), ..Default::default() }).await?;
    }
    Ok(())
}

/// Adds root and the agents' users, who may read all keys, and enables auth.
pub(super) async fn add_users(connection: Connection) -> anyhow::Result<()> {
    let perm = Permission { perm_type: permission::Type::Read.into(), key: "/".into(), range_end: "0".into() };
    enable_auth(connection, (0..USERS).map(user).collect(), vec![perm]).await
}
