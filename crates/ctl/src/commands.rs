//! The commands and their implementations. They are in etcdctl's order, which affects the suggestions for a misspelled
//! name.

mod alarm;
mod auth;
mod check;
mod compaction;
pub(crate) mod completion;
mod defrag;
mod del;
mod downgrade;
mod elect;
mod endpoint;
mod get;
mod help;
mod hold;
mod lease;
mod lock;
mod make_mirror;
mod member;
mod move_leader;
mod put;
mod role;
mod snapshot;
mod targets;
mod txn;
mod user;
mod version;
mod watch;

use crate::command::Command;
use crate::settings;

/// The root of all commands.
pub(crate) static ETCDCTL: Command = Command {
    name: "etcdctl",
    summary: "A simple command line client for etcd3.",
    shared_flags: settings::FLAGS,
    subcommands: &[
        get::COMMAND,
        put::COMMAND,
        del::COMMAND,
        txn::COMMAND,
        compaction::COMMAND,
        alarm::COMMAND,
        defrag::COMMAND,
        endpoint::COMMAND,
        move_leader::COMMAND,
        watch::COMMAND,
        version::COMMAND,
        lease::COMMAND,
        member::COMMAND,
        snapshot::COMMAND,
        make_mirror::COMMAND,
        lock::COMMAND,
        elect::COMMAND,
        auth::COMMAND,
        user::COMMAND,
        role::COMMAND,
        check::COMMAND,
        completion::COMMAND,
        downgrade::COMMAND,
        help::COMMAND,
    ],
    ..Command::EMPTY
};

/// Commands that are also available as `tailwater COMMAND`. `tailwater` has its own `snapshot` and `help` commands.
pub const OWN_NAMES: &[&str] = &[
    "get",
    "put",
    "del",
    "txn",
    "watch",
    "lease",
    "compaction",
    "compact",
    "user",
    "role",
    "auth",
    "member",
    "endpoint",
    "alarm",
    "defrag",
    "move-leader",
    "lock",
    "elect",
    "check",
    "make-mirror",
    "downgrade",
    "version",
    "completion",
];
