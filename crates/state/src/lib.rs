//! etcd's state machine, which applies committed commands to keys, leases, users, alarms and members.
//!
//! This crate is part of Tailwater's server. Other programs should use `tailwater-client`.
//!
//! This crate doesn't deal with elections, replication or threads. Start at [`machine::Machine`]. For each committed
//! entry, the caller decodes its commands with [`entry`], calls `advance` and `apply`, and then writes and publishes
//! the output of `take_output`.
//!
//! Four features have their own substate in the machine. Each substate is empty if the cluster doesn't use that
//! feature:
//!
//! | substate | holds |
//! |---|---|
//! | `machine/mirror.rs` | which side takes writes while the cell mirrors an etcd |
//! | `machine/cells.rs` | the cell's place among several raft groups |
//! | `machine/journal.rs` | the metadata journal: the changes without a revision that an archive needs |
//! | `machine/tenants.rs` | quotas by prefix and by user, and their use |
//!
//! [`lessor`] holds the leader's lease timers, which aren't replicated. [`check_limits`] validates a command before it
//! is proposed. [`revision_clock`] chooses the revision at which a restored or forced cluster begins.

mod answer;
mod auth;
pub mod entry;
pub mod lessor;
mod limits;
pub mod machine;
pub mod revision_clock;
mod stored;

pub use answer::{Answer, Applied, ApplyError};
pub use auth::{Auth, AuthError, Authenticated, LeaseKeys, ROOT, RedactedSecret, Right, Shown};
pub use limits::{
    AUTH_BYTES_MAX, LimitError, MEMBER_URL_BYTES_MAX, NAME_BYTES_MAX, REQUEST_BYTES_MAX, TXN_LEVELS_MAX, check_limits,
    grows_auth,
};
pub use stored::{RestoredState, StoredLease, StoredRow, StoredState, restored_digest};
