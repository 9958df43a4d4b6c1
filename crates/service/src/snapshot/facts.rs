//! The contents of a snapshot other than keys and history.

use prost::Message as _;
use tailwater_api::leasepb::Lease;
use tailwater_api::{authpb, etcdserverpb as pb};
use tailwater_eventlog::LogState;
use tailwater_model::{AlarmKind, AuthFacts, Revision};
use tailwater_rpc::status::{Code, Fault};
use tailwater_snapshot::{Auth, ConfState, Facts, Member};
use tailwater_state::{NAME_BYTES_MAX, StoredState};

use super::STORAGE_VERSION;

/// Number of bytes of an overlong name to show in the error message.
const SHOWN_BYTES: usize = 32;

/// Returns the metadata (`Facts`) and leases of a stored state. The cluster version is omitted, because etcd won't
/// start if the cluster version is newer than its own. etcd determines the cluster version again when it starts from
/// the file.
pub(super) fn facts(stored: &StoredState, numbers: &LogState) -> (Facts, Vec<Lease>) {
    let compacted = (numbers.compacted > Revision(0)).then_some(numbers.compacted.0);
    let facts = Facts {
        auth: auth(&stored.auth),
        alarms: stored.alarms.iter().map(|alarm| alarm_member(*alarm)).collect(),
        members: stored.members.iter().map(member).collect(),
        removed_members: stored.removed.iter().map(|id| id.0).collect(),
        consistent_index: numbers.applied.0,
        term: numbers.applied_term.0,
        conf_state: Some(conf_state(stored)),
        scheduled_compaction: compacted,
        finished_compaction: compacted,
        storage_version: Some(STORAGE_VERSION.to_owned()),
        history: numbers.history.0,
        ..Facts::default()
    };
    let lease =
        |lease: &tailwater_state::StoredLease| Lease { id: lease.id.0, ttl: lease.ttl, remaining_ttl: lease.remaining };
    let mut leases: Vec<Lease> = stored.leases.iter().map(lease).collect();
    // Sort by big-endian bytes, as the snapshot file does. This puts negative IDs last.
    leases.sort_unstable_by_key(|lease| lease.id.to_be_bytes());
    (facts, leases)
}

/// Checks for user and role names that are too long for a snapshot file. Such names are now rejected, but earlier
/// releases accepted them.
///
/// # Errors
/// Fails if a name is too long. The error says which user or role must be deleted before a snapshot can be taken.
pub(super) fn check_names(auth: &Auth) -> Result<(), Fault> {
    let users = auth.users.iter().map(|user| ("user", &user.name));
    let mut names = users.chain(auth.roles.iter().map(|role| ("role", &role.name)));
    let Some((kind, name)) = names.find(|(_, name)| name.len() > NAME_BYTES_MAX) else { return Ok(()) };
    let begin = String::from_utf8_lossy(&name[..SHOWN_BYTES]);
    let text = format!(
        "tailwater: a snapshot can't hold the {kind} whose name begins with {begin:?}: it has {} bytes, \
         and {NAME_BYTES_MAX} is the maximum; delete the {kind}",
        name.len()
    );
    Err(Fault::Other(Code::FailedPrecondition, text))
}

pub(super) fn auth(facts: &AuthFacts) -> Auth {
    Auth {
        is_enabled: facts.enabled,
        revision: facts.revision,
        users: facts.users.iter().filter_map(|user| authpb::User::decode(user.clone()).ok()).map(as_in_etcd).collect(),
        roles: facts.roles.iter().filter_map(|role| authpb::Role::decode(role.clone()).ok()).collect(),
    }
}

/// Clears the one field of `authpb::User` that etcd doesn't have.
fn as_in_etcd(user: authpb::User) -> authpb::User {
    authpb::User { password_revision: 0, ..user }
}

fn conf_state(stored: &StoredState) -> ConfState {
    let ids = |is_learner| -> Vec<u64> {
        stored.members.iter().filter(|member| member.is_learner == is_learner).map(|member| member.id.0).collect()
    };
    ConfState { voters: ids(false), learners: ids(true), ..ConfState::default() }
}

fn member(member: &tailwater_model::Member) -> Member {
    Member {
        id: member.id.0,
        peer_urls: member.peer_urls.clone(),
        is_learner: member.is_learner,
        name: member.name.clone(),
        client_urls: member.client_urls.clone(),
    }
}

fn alarm_member(alarm: tailwater_model::Alarm) -> pb::AlarmMember {
    let kind = match alarm.kind {
        AlarmKind::NoSpace => pb::AlarmType::Nospace,
        AlarmKind::Corrupt => pb::AlarmType::Corrupt,
    };
    pb::AlarmMember { member_id: alarm.member.0, alarm: kind as i32 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_overlong_name_is_reported_with_a_fix() {
        let role = |bytes| authpb::Role { name: vec![b'r'; bytes], ..Default::default() };
        let auth = |bytes| Auth { roles: vec![role(3), role(bytes)], ..Auth::default() };
        assert_eq!(check_names(&auth(NAME_BYTES_MAX)), Ok(()));
        let fault = check_names(&auth(NAME_BYTES_MAX + 1)).expect_err("too long");
        assert!(fault.status().1.ends_with("32768 is the maximum; delete the role"), "{fault:?}");
    }
}
