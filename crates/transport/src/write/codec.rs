//! Lossless conversion of results and errors to and from their wire format.

use std::time::{Duration, Instant};

use tailwater_api::tail;
use tailwater_api::write::{self as pb, FailureCode, applied, write_response};
use tailwater_model::{LeaseId, Member, MemberId, Position, Revision, Stage, Stages, StorageError};
use tailwater_plane::route::Outcome;
use tailwater_plane::{LeaseInfo, ProposeError};
use tailwater_state::{Answer, Applied, ApplyError, AuthError};

/// A failure returned by the leader, or by a member that was mistaken for the leader.
#[derive(Debug)]
pub(super) enum Failed {
    /// The request had no effect. Holds the leader's ID, as known to the responding member.
    NotLeader(MemberId),
    /// The request had no effect, because the member's version doesn't support it.
    UnknownRequest,
    /// An error from the leader's replica.
    Error(ProposeError),
}

/// Builds the response to a failed request.
pub(super) fn failure(error: &ProposeError) -> write_response::Response {
    write_response::Response::Failure(encode_error(error))
}

/// Builds the response sent by a member that is not the leader.
pub(super) fn not_leader(leader: MemberId) -> write_response::Response {
    let code = FailureCode::NotLeader as i32;
    write_response::Response::Failure(pb::Failure { code, leader: leader.0, ..Default::default() })
}

/// Builds the response to a request that this version does not support.
pub(super) fn unknown_request() -> write_response::Response {
    let code = FailureCode::UnknownRequest as i32;
    write_response::Response::Failure(pb::Failure { code, ..Default::default() })
}

/// Builds the response to a step of a write.
pub(super) fn encode_outcome(outcome: Outcome<Applied>, stages: &Stages) -> write_response::Response {
    use write_response::Response;
    match outcome {
        Outcome::Answered(applied) => Response::Applied(with_stages(encode_applied(applied), stages)),
        Outcome::Failed(error) => failure(&error),
        Outcome::Unsupported => unknown_request(),
        Outcome::NoEffect => Response::Unanswered(pb::Unanswered { had_no_effect: true }),
        Outcome::Unknown => Response::Unanswered(pb::Unanswered { had_no_effect: false }),
    }
}

/// Encodes an error.
pub(super) fn encode_error(error: &ProposeError) -> pb::Failure {
    let mut failure = pb::Failure::default();
    let code = match error {
        ProposeError::Refused(refused) => refusal_code(refused, &mut failure),
        ProposeError::TooLarge => FailureCode::TooLarge,
        ProposeError::TooManyRequests => FailureCode::TooManyRequests,
        ProposeError::NoLeader => FailureCode::NoLeader,
        ProposeError::IdUnsupported => FailureCode::UnknownRequest,
        ProposeError::NotEnoughStarted => FailureCode::NotEnoughStarted,
        ProposeError::UnhealthyCluster => FailureCode::UnhealthyCluster,
        ProposeError::LearnerNotReady => FailureCode::LearnerNotReady,
        ProposeError::BadTransferee => FailureCode::BadTransferee,
        ProposeError::LeaderChanged => FailureCode::LeaderChanged,
        ProposeError::Timeout => FailureCode::Timeout,
        ProposeError::Stopped => FailureCode::Stopped,
        ProposeError::Mirror { code, text } => {
            failure.grpc_code = *code;
            failure.text = text.clone();
            FailureCode::Mirror
        }
        ProposeError::Storage(error) => storage_failure(error, &mut failure),
    };
    failure.code = code as i32;
    failure
}

fn refusal_code(refused: &ApplyError, failure: &mut pb::Failure) -> FailureCode {
    match refused {
        ApplyError::KeyNotFound => FailureCode::KeyNotFound,
        ApplyError::LeaseNotFound => FailureCode::LeaseNotFound,
        ApplyError::LeaseExists => FailureCode::LeaseExists,
        ApplyError::LeaseTtlTooLarge => FailureCode::LeaseTtlTooLarge,
        ApplyError::Compacted => FailureCode::Compacted,
        ApplyError::FutureRevision => FailureCode::FutureRevision,
        ApplyError::NoSpace => FailureCode::NoSpace,
        ApplyError::Corrupt => FailureCode::Corrupt,
        ApplyError::MemberExists => FailureCode::MemberExists,
        ApplyError::MemberNotFound => FailureCode::MemberNotFound,
        ApplyError::PeerUrlExists => FailureCode::PeerUrlExists,
        ApplyError::NotLearner => FailureCode::NotLearner,
        ApplyError::TooManyLearners => FailureCode::TooManyLearners,
        // The command had no effect, so the sender may route it again.
        ApplyError::WrongPhase => FailureCode::NoLeader,
        ApplyError::OtherCell => FailureCode::OtherCell,
        ApplyError::TableRefused(reason) => {
            failure.text.clone_from(reason);
            FailureCode::TableRefused
        }
        ApplyError::Auth(error) => auth_code(*error),
    }
}

fn auth_code(error: AuthError) -> FailureCode {
    match error {
        AuthError::UserEmpty => FailureCode::AuthUserEmpty,
        AuthError::UserNotFound => FailureCode::AuthUserNotFound,
        AuthError::UserExists => FailureCode::AuthUserExists,
        AuthError::RoleEmpty => FailureCode::AuthRoleEmpty,
        AuthError::RoleNotFound => FailureCode::AuthRoleNotFound,
        AuthError::RoleExists => FailureCode::AuthRoleExists,
        AuthError::NoRootUser => FailureCode::AuthNoRootUser,
        AuthError::NoRootRole => FailureCode::AuthNoRootRole,
        AuthError::PermissionDenied => FailureCode::AuthPermissionDenied,
        AuthError::PermissionNotGiven => FailureCode::AuthPermissionNotGiven,
        AuthError::PermissionNotGranted => FailureCode::AuthPermissionNotGranted,
        AuthError::RoleNotGranted => FailureCode::AuthRoleNotGranted,
        AuthError::InvalidManagement => FailureCode::AuthInvalidManagement,
        AuthError::OldRevision => FailureCode::AuthOldRevision,
        AuthError::NoPasswordUser => FailureCode::AuthNoPasswordUser,
    }
}

fn storage_failure(error: &StorageError, failure: &mut pb::Failure) -> FailureCode {
    match error {
        StorageError::Engine(text) => {
            failure.text.clone_from(text);
            FailureCode::StorageEngine
        }
        // A row error is sent as text, because no other node acts on its details.
        StorageError::Row { place, source } => {
            failure.text = format!("{place}: {source}");
            FailureCode::StorageRow
        }
        StorageError::Format { path, found, supported } => {
            failure.text.clone_from(path);
            failure.formats = vec![*found, *supported];
            FailureCode::StorageFormat
        }
        StorageError::Inconsistent(text) => {
            failure.text.clone_from(text);
            FailureCode::StorageInconsistent
        }
    }
}

/// Decodes an error. An unrecognized code is treated as an unknown outcome.
pub(super) fn decode_failure(failure: pb::Failure) -> Failed {
    let refused = |error: ApplyError| ProposeError::Refused(error);
    Failed::Error(match failure.code() {
        FailureCode::NotLeader => return Failed::NotLeader(MemberId(failure.leader)),
        FailureCode::UnknownRequest => return Failed::UnknownRequest,
        FailureCode::FailureUnknown | FailureCode::LeaderChanged => ProposeError::LeaderChanged,
        FailureCode::TooLarge => ProposeError::TooLarge,
        FailureCode::TooManyRequests => ProposeError::TooManyRequests,
        FailureCode::NoLeader => ProposeError::NoLeader,
        FailureCode::NotEnoughStarted => ProposeError::NotEnoughStarted,
        FailureCode::UnhealthyCluster => ProposeError::UnhealthyCluster,
        FailureCode::LearnerNotReady => ProposeError::LearnerNotReady,
        FailureCode::BadTransferee => ProposeError::BadTransferee,
        FailureCode::Timeout => ProposeError::Timeout,
        FailureCode::Stopped => ProposeError::Stopped,
        FailureCode::Mirror => ProposeError::Mirror { code: failure.grpc_code, text: failure.text },
        FailureCode::StorageEngine | FailureCode::StorageRow => StorageError::Engine(failure.text).into(),
        FailureCode::StorageInconsistent => StorageError::Inconsistent(failure.text).into(),
        FailureCode::StorageFormat => {
            let format = |at: usize| failure.formats.get(at).copied().unwrap_or(0);
            StorageError::Format { found: format(0), supported: format(1), path: failure.text }.into()
        }
        FailureCode::KeyNotFound => refused(ApplyError::KeyNotFound),
        FailureCode::LeaseNotFound => refused(ApplyError::LeaseNotFound),
        FailureCode::LeaseExists => refused(ApplyError::LeaseExists),
        FailureCode::LeaseTtlTooLarge => refused(ApplyError::LeaseTtlTooLarge),
        FailureCode::Compacted => refused(ApplyError::Compacted),
        FailureCode::FutureRevision => refused(ApplyError::FutureRevision),
        FailureCode::NoSpace => refused(ApplyError::NoSpace),
        FailureCode::Corrupt => refused(ApplyError::Corrupt),
        FailureCode::MemberExists => refused(ApplyError::MemberExists),
        FailureCode::MemberNotFound => refused(ApplyError::MemberNotFound),
        FailureCode::PeerUrlExists => refused(ApplyError::PeerUrlExists),
        FailureCode::NotLearner => refused(ApplyError::NotLearner),
        FailureCode::TooManyLearners => refused(ApplyError::TooManyLearners),
        FailureCode::OtherCell => refused(ApplyError::OtherCell),
        FailureCode::TableRefused => refused(ApplyError::TableRefused(failure.text)),
        FailureCode::AuthUserEmpty => refused(AuthError::UserEmpty.into()),
        FailureCode::AuthUserNotFound => refused(AuthError::UserNotFound.into()),
        FailureCode::AuthUserExists => refused(AuthError::UserExists.into()),
        FailureCode::AuthRoleEmpty => refused(AuthError::RoleEmpty.into()),
        FailureCode::AuthRoleNotFound => refused(AuthError::RoleNotFound.into()),
        FailureCode::AuthRoleExists => refused(AuthError::RoleExists.into()),
        FailureCode::AuthNoRootUser => refused(AuthError::NoRootUser.into()),
        FailureCode::AuthNoRootRole => refused(AuthError::NoRootRole.into()),
        FailureCode::AuthPermissionDenied => refused(AuthError::PermissionDenied.into()),
        FailureCode::AuthPermissionNotGiven => refused(AuthError::PermissionNotGiven.into()),
        FailureCode::AuthPermissionNotGranted => refused(AuthError::PermissionNotGranted.into()),
        FailureCode::AuthRoleNotGranted => refused(AuthError::RoleNotGranted.into()),
        FailureCode::AuthInvalidManagement => refused(AuthError::InvalidManagement.into()),
        FailureCode::AuthOldRevision => refused(AuthError::OldRevision.into()),
        FailureCode::AuthNoPasswordUser => refused(AuthError::NoPasswordUser.into()),
    })
}

/// Encodes a command's result.
pub(super) fn encode_applied(applied: Applied) -> pb::Applied {
    let answer = match applied.answer {
        Answer::Put(response) => applied::Answer::Put(response),
        Answer::DeleteRange(response) => applied::Answer::DeleteRange(response),
        Answer::Txn(response) => applied::Answer::Txn(response),
        Answer::Compact(response) => applied::Answer::Compact(response),
        Answer::LeaseGrant(response) => applied::Answer::LeaseGrant(response),
        Answer::LeaseRevoke(response) => applied::Answer::LeaseRevoke(response),
        Answer::Alarm(response) => applied::Answer::Alarm(response),
        Answer::Members(members) => {
            let members = members.into_iter().map(encode_member).collect();
            applied::Answer::Members(tail::Members { members })
        }
        Answer::AuthChanged(revision) => applied::Answer::AuthChanged(pb::AuthChanged { revision: revision.0 }),
        Answer::Done => applied::Answer::Done(pb::Done {}),
    };
    pb::Applied { position: applied.position.0, answer: Some(answer), ..Default::default() }
}

/// Decodes a command's result. Returns `None` for a kind that only a newer version supports.
pub(super) fn decode_applied(applied: pb::Applied) -> Option<Applied> {
    let answer = match applied.answer? {
        applied::Answer::Put(response) => Answer::Put(response),
        applied::Answer::DeleteRange(response) => Answer::DeleteRange(response),
        applied::Answer::Txn(response) => Answer::Txn(response),
        applied::Answer::Compact(response) => Answer::Compact(response),
        applied::Answer::LeaseGrant(response) => Answer::LeaseGrant(response),
        applied::Answer::LeaseRevoke(response) => Answer::LeaseRevoke(response),
        applied::Answer::Alarm(response) => Answer::Alarm(response),
        applied::Answer::AuthChanged(changed) => Answer::AuthChanged(Revision(changed.revision)),
        applied::Answer::Done(pb::Done {}) => Answer::Done,
        applied::Answer::Members(tail::Members { members }) => {
            Answer::Members(members.into_iter().map(decode_member).collect())
        }
    };
    Some(Applied { position: Position(applied.position), answer })
}

fn encode_member(member: Member) -> tail::Member {
    let Member { id, name, peer_urls, client_urls, is_learner } = member;
    tail::Member { id: id.0, name, peer_urls, client_urls, is_learner }
}

fn decode_member(member: tail::Member) -> Member {
    let tail::Member { id, name, peer_urls, client_urls, is_learner } = member;
    Member { id: MemberId(id), name, peer_urls, client_urls, is_learner }
}

/// Encodes a lease.
pub(super) fn encode_lease(lease: LeaseInfo) -> pb::LeaseInfo {
    let LeaseInfo { id, granted_ttl, remaining_ttl, keys } = lease;
    pb::LeaseInfo { id: id.0, granted_ttl_seconds: granted_ttl, remaining_ttl_seconds: remaining_ttl, keys }
}

/// Decodes a lease.
pub(super) fn decode_lease(lease: pb::LeaseInfo) -> LeaseInfo {
    let pb::LeaseInfo { id, granted_ttl_seconds, remaining_ttl_seconds, keys } = lease;
    LeaseInfo { id: LeaseId(id), granted_ttl: granted_ttl_seconds, remaining_ttl: remaining_ttl_seconds, keys }
}

/// Adds the time elapsed since the command passed each stage on the leader. Durations are used because clocks on
/// different machines can't be compared.
pub(super) fn with_stages(applied: pb::Applied, stages: &Stages) -> pb::Applied {
    let now = Instant::now();
    let ago = |stage| stages.get(stage).and_then(|at| (now - at).as_micros().try_into().ok()).unwrap_or(0);
    pb::Applied { proposed_micros_ago: ago(Stage::Queued), committed_micros_ago: ago(Stage::Committed), ..applied }
}

pub(super) fn decode_stages(applied: &pb::Applied, stages: &Stages) {
    let now = Instant::now();
    for (stage, ago) in [(Stage::Queued, applied.proposed_micros_ago), (Stage::Committed, applied.committed_micros_ago)]
    {
        if let Some(at) = now.checked_sub(Duration::from_micros(ago.into())).filter(|_| ago > 0) {
            stages.mark(stage, at);
        }
    }
}
