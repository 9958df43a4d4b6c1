//! Builds the machine's state rows for a restored store, which is created without running a machine.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::{DecodeError, Message as _};
use tailwater_api::authpb;
use tailwater_api::cells::{Detached, State, Table};
use tailwater_api::tenants::Quota;
use tailwater_eventlog::EventLog;
use tailwater_model::{Alarm, AuthFacts, LeaseId, Revision, StorageError};

use super::{LeaseRecord, encode};
use crate::Auth;
use crate::revision_clock::PendingRaise;

/// Key and value.
pub(crate) type Row = (Vec<u8>, Vec<u8>);

pub(crate) fn lease(id: LeaseId, lease: &LeaseRecord) -> Row {
    (encode::lease_key(id), encode::lease(lease))
}

pub(crate) fn alarm(alarm: Alarm) -> Row {
    (encode::alarm_key(alarm), vec![encode::FORMAT])
}

pub(crate) fn auth(auth: &AuthFacts) -> Result<Vec<Row>, DecodeError> {
    let mut state = Auth::default();
    state.set_enabled(auth.enabled);
    state.set_revision(auth.revision);
    state.set_token_secret(auth.token_secret.clone());
    let mut rows = vec![(encode::AUTH.to_vec(), encode::auth(&state))];
    for user in &auth.users {
        let name = authpb::User::decode(user.clone())?.name;
        rows.push((encode::user_key(&name), encode::sealed(user.to_vec())));
    }
    for role in &auth.roles {
        let name = authpb::Role::decode(role.clone())?.name;
        rows.push((encode::role_key(&name), encode::sealed(role.to_vec())));
    }
    Ok(rows)
}

/// Returns the row that identifies the backup from which a store was restored.
pub(crate) fn restored(digest: &[u8]) -> Row {
    (encode::RESTORED.to_vec(), [&[encode::FORMAT], digest].concat())
}

/// Returns the row that makes the first leader of a restored store raise the revision. Its key belongs in the backup's
/// digest, because members must agree on whether there is a raise.
pub fn raise_row(raise: &PendingRaise) -> (Vec<u8>, Vec<u8>) {
    (encode::PENDING_RAISE.to_vec(), encode::pending_raise(raise))
}

/// Returns the digest of the backup that the store was restored from; empty if it wasn't restored.
pub(crate) fn restored_digest(events: &EventLog) -> Result<Bytes, StorageError> {
    let value = events.state_get(encode::RESTORED)?;
    Ok(value.map(|value| value.slice(1.min(value.len())..)).unwrap_or_default())
}

/// Extracts the quotas from a machine's rows, for a backup.
///
/// # Errors
/// Fails if a quota can't be decoded.
pub fn quotas_in<'a>(rows: impl IntoIterator<Item = (&'a Bytes, &'a Bytes)>) -> Result<Vec<Quota>, DecodeError> {
    let rows = rows.into_iter().filter(|(key, _)| key.starts_with(encode::QUOTA));
    rows.map(|(_, value)| Quota::decode(value.get(1..).unwrap_or_default())).collect()
}

/// Returns the rows that set these quotas in a restored store. Such a store starts at the format level that introduced
/// quotas, so that every release with quota support restores the same state. The level is then raised automatically.
pub fn quota_rows(quotas: &[Quota]) -> Vec<(Vec<u8>, Vec<u8>)> {
    let level = quotas.first().map(|_| (encode::LEVEL.to_vec(), encode::level(super::QUOTAS_LEVEL)));
    quotas.iter().map(encode::quota).chain(level).collect()
}

/// Extracts the table of cells from the rows of an archive.
///
/// # Errors
/// Fails if the table can't be decoded.
pub fn table_in(rows: &BTreeMap<Bytes, Bytes>) -> Result<Option<Table>, DecodeError> {
    rows.get(encode::LAYOUT).map(|value| Table::decode(value.get(1..).unwrap_or_default())).transpose()
}

/// Returns the rows that turn a restored store into the detached cell `table.part`. `revision` is the backup's
/// revision. These rows must be written after all others.
pub fn part_rows(table: Table, revision: Revision) -> Vec<(Vec<u8>, Vec<u8>)> {
    let table = Table { detached: Detached::Restored.into(), restored_at: revision.0, ..table.without_moves() };
    let state = encode::sealed(State { table: Some(table), ..State::default() }.encode_to_vec());
    vec![(encode::CELLS.to_vec(), state), (encode::LEVEL.to_vec(), encode::level(super::REPAIRS_LEVEL))]
}
