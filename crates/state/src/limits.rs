//! Limits on a command's contents, which ensure that anything accepted can also be replicated, copied and backed up.
//!
//! The limits are checked twice before a command is proposed: by the API server, which gives the client the reason, and
//! by the leader, because the API server may run an older version. `apply` never checks them, or members of different
//! versions would diverge. Every later stage accepts more than these limits allow:
//!
//! | stage | accepts | needs at most |
//! |---|---|---|
//! | command and response decoders | 100 levels of nested messages | 2 × [`TXN_LEVELS_MAX`] + 6 |
//! | streams of raft messages and of forwarded writes | 256 MiB in a message | [`REQUEST_BYTES_MAX`] + 2 MiB |
//! | the tail, and copies for new members | 4 GiB in a message | [`REQUEST_BYTES_MAX`], and users and roles |
//! | snapshot files | names of 32,768 bytes, values of 1 GiB | [`NAME_BYTES_MAX`], [`REQUEST_BYTES_MAX`] |
//! | member lists sent to joining members | 16 MiB | [`MEMBER_URL_BYTES_MAX`] for each member |

use tailwater_api::etcdserverpb::{self as pb, request_op::Request};
use tailwater_api::write::command::Command;

/// Maximum nesting depth of txns, including the outermost. Each txn level adds two levels of nested messages, and the
/// JSON decoder accepts 42 txn levels.
pub const TXN_LEVELS_MAX: usize = 40;
/// The highest request size limit that can be configured, in bytes.
pub const REQUEST_BYTES_MAX: usize = 240 << 20;
/// Maximum length of a user or role name, in bytes. Names are keys in snapshot files.
pub const NAME_BYTES_MAX: usize = 32_768;
/// Maximum total length of a member's peer URLs, in bytes.
pub const MEMBER_URL_BYTES_MAX: usize = 16 << 10;
/// Maximum total size of all users and roles, in bytes. Additions are rejected above this limit. Proposals already in
/// flight can exceed it by up to 256 MiB.
pub const AUTH_BYTES_MAX: usize = 256 << 20;

/// The limit that a command exceeds, which prevents it from being proposed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LimitError {
    /// Txns are nested deeper than [`TXN_LEVELS_MAX`].
    #[error("txns may be nested at most {TXN_LEVELS_MAX} levels deep")]
    TxnLevels,
    /// A name is longer than [`NAME_BYTES_MAX`].
    #[error("a user or role name must not exceed {NAME_BYTES_MAX} bytes")]
    Name,
    /// The peer URLs are longer than [`MEMBER_URL_BYTES_MAX`].
    #[error("a member's peer URLs must not exceed {MEMBER_URL_BYTES_MAX} bytes in total")]
    MemberUrls,
}

/// Checks a command against all limits that don't depend on the stored state.
///
/// # Errors
/// Fails if the command exceeds a limit. The error names the first limit exceeded.
pub fn check_limits(command: &Command) -> Result<(), LimitError> {
    let urls_fit = |urls: &[String]| urls.iter().map(String::len).sum::<usize>() <= MEMBER_URL_BYTES_MAX;
    let (fits, error) = match command {
        Command::Txn(txn) => (fits_levels(txn, TXN_LEVELS_MAX), LimitError::TxnLevels),
        Command::AuthUserAdd(user) => (user.name.len() <= NAME_BYTES_MAX, LimitError::Name),
        Command::AuthRoleAdd(role) => (role.name.len() <= NAME_BYTES_MAX, LimitError::Name),
        Command::MemberAdd(add) => {
            (add.member.as_ref().is_none_or(|member| urls_fit(&member.peer_urls)), LimitError::MemberUrls)
        }
        Command::MemberReplace(replace) => {
            let fits = |member: &tailwater_api::tail::Member| urls_fit(&member.peer_urls);
            (replace.member.as_ref().is_none_or(fits), LimitError::MemberUrls)
        }
        Command::MemberUpdate(update) => (urls_fit(&update.peer_urls), LimitError::MemberUrls),
        _ => return Ok(()),
    };
    if fits { Ok(()) } else { Err(error) }
}

fn fits_levels(txn: &pb::TxnRequest, levels: usize) -> bool {
    levels > 0 && nested_txns(txn).all(|inner| fits_levels(inner, levels - 1))
}

/// Returns the txns nested directly inside a txn.
pub(crate) fn nested_txns(txn: &pb::TxnRequest) -> impl Iterator<Item = &pb::TxnRequest> {
    txn.success.iter().chain(&txn.failure).filter_map(|op| match &op.request {
        Some(Request::RequestTxn(inner)) => Some(inner),
        _ => None,
    })
}

/// Whether a command increases the size of the auth state.
pub fn grows_auth(command: &Command) -> bool {
    matches!(
        command,
        Command::AuthUserAdd(_)
            | Command::AuthUserChangePassword(_)
            | Command::AuthUserGrantRole(_)
            | Command::AuthRoleAdd(_)
            | Command::AuthRoleGrantPermission(_)
    )
}

#[cfg(test)]
mod tests {
    use tailwater_api::{tail, write};

    use super::*;
    use crate::machine::fuzzing::nested_txn;

    #[test]
    fn txns_are_counted_in_both_branches() {
        let check = |txn: pb::TxnRequest| check_limits(&Command::Txn(txn));
        assert_eq!(check(nested_txn(TXN_LEVELS_MAX)), Ok(()));
        assert_eq!(check(nested_txn(TXN_LEVELS_MAX + 1)), Err(LimitError::TxnLevels));
        let inner = pb::RequestOp { request: Some(Request::RequestTxn(nested_txn(TXN_LEVELS_MAX))) };
        assert_eq!(check(pb::TxnRequest { failure: vec![inner], ..Default::default() }), Err(LimitError::TxnLevels));
    }

    #[test]
    fn names_and_urls_have_a_limit() {
        for (bytes, expected) in [(NAME_BYTES_MAX, Ok(())), (NAME_BYTES_MAX + 1, Err(LimitError::Name))] {
            let name = "n".repeat(bytes);
            let user = pb::AuthUserAddRequest { name: name.clone(), ..Default::default() };
            assert_eq!(check_limits(&Command::AuthUserAdd(user)), expected);
            assert_eq!(check_limits(&Command::AuthRoleAdd(pb::AuthRoleAddRequest { name })), expected);
        }
        for (bytes, expected) in
            [(MEMBER_URL_BYTES_MAX, Ok(())), (MEMBER_URL_BYTES_MAX + 1, Err(LimitError::MemberUrls))]
        {
            let peer_urls = vec!["u".repeat(bytes - 1), "u".to_owned()];
            let member = tail::Member { peer_urls: peer_urls.clone(), ..Default::default() };
            assert_eq!(
                check_limits(&Command::MemberAdd(write::MemberAdd { member: Some(member), ..Default::default() })),
                expected
            );
            assert_eq!(check_limits(&Command::MemberUpdate(write::MemberUpdate { id: 1, peer_urls })), expected);
        }
    }
}
