//! The subcommands other than `serve`, `status` and etcdctl's.

pub(crate) mod bench;
pub(crate) mod cells;
pub(crate) mod completion;
pub(crate) mod dev;
pub(crate) mod snapshot;
