//! Error messages that `rpc` shares with fanouts or clients. Clients and released nodes match them word for word.
//!
//! The module `status` of `rpc` has all of etcd's other messages, and maps each error to its gRPC code.

/// The requested revision is below the compacted revision.
pub const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
/// The requested revision is above the current revision.
pub const FUTURE_REVISION: &str = "etcdserver: mvcc: required revision is a future revision";
/// The lease has expired or never existed.
pub const LEASE_NOT_FOUND: &str = "etcdserver: requested lease not found";
/// A lease with the requested ID exists.
pub const LEASE_EXISTS: &str = "etcdserver: lease already exists";
/// The request exceeds `--max-request-bytes`.
pub const REQUEST_TOO_LARGE: &str = "etcdserver: request is too large";
/// The server is overloaded.
pub const TOO_MANY_REQUESTS: &str = "etcdserver: too many requests";
/// The server is shutting down.
pub const STOPPED: &str = "etcdserver: server stopped";
/// The server has no known leader. The call had no effect.
pub const NO_LEADER: &str = "etcdserver: no leader";
/// A node is responding on its peer URLs, but can't report its name, roles and URLs yet.
pub const NO_DESCRIPTION: &str = "this node does not know yet what it is";
/// The response to every call on a member with `--roles=consensus`. Released commands look for this text without its
/// last two words.
pub const NO_CLIENTS: &str =
    "tailwater: this member serves no clients (--roles=consensus); use a node with the role gateway or fanout";
/// Only the leader can transfer leadership.
pub const NOT_LEADER: &str = "etcdserver: not leader";
/// Prefix of the warnings in a mirror job's output. `tailwater move` asks the operator to confirm each such line.
pub const WARNING_PREFIX: &str = "Warning: ";
/// Auth is enabled, and the call doesn't identify a user.
pub const USER_EMPTY: &str = "etcdserver: user name is empty";
/// Auth can't be enabled until the user `root` has the role `root`.
pub const NO_ROOT_ROLE: &str = "etcdserver: root user does not have root role";
/// The user doesn't have permission to make the call.
pub const PERMISSION_DENIED: &str = "etcdserver: permission denied";
/// Users or roles have changed since the token was issued.
pub const AUTH_OLD_REVISION: &str = "etcdserver: revision of auth store is old";
/// A client tried to log in while auth is disabled.
pub const AUTH_NOT_ENABLED: &str = "etcdserver: authentication is not enabled";
/// A login failed because the user is unknown or the password is wrong.
pub const AUTH_FAILED: &str = "etcdserver: authentication failed, invalid user ID or password";
/// There is no such user.
pub const USER_NOT_FOUND: &str = "etcdserver: user name not found";
/// The token is invalid or has expired.
pub const INVALID_AUTH_TOKEN: &str = "etcdserver: invalid auth token";
/// A fanout can't fetch the history that a watcher needs. etcd has no such error.
pub const HISTORY_UNAVAILABLE: &str = "etcdserver: watch history unavailable, resume elsewhere";
/// A cell was asked for keys that another cell holds, or the table of cells has changed. The call had no effect.
pub const OTHER_CELL: &str = "tailwater: the table of cells has changed, ask again";
/// A change to the table of cells has to wait for a move.
pub const MOVE_UNDER_WAY: &str = "keys are moving between two cells; wait until `tailwater cells show` lists no move, \
                                  or stop it with `tailwater cells move --cancel`";
/// Prefix of every error from a detached cell. A cell stays detached until an operator intervenes.
pub const DETACHED: &str = "tailwater: a cell is detached";
/// Prefix of Tailwater's own messages. An UNAVAILABLE error with this prefix affects only one node, so a read may be
/// retried on another.
pub const OWN_PREFIX: &str = "tailwater: ";
/// Prefix of etcd's messages. An UNAVAILABLE error with neither prefix comes from a proxy.
pub const ETCD_PREFIX: &str = "etcdserver: ";
/// A replica has restarted, and the forwarding node doesn't know the replica's new secret yet. The call had no effect.
pub const BAD_SIGNATURE: &str = "tailwater: the forwarded user name has no valid signature; try again";
