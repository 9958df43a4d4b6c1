//! All subcommands except `serve`, `status` and the etcdctl commands.

pub(crate) mod archive;
pub(crate) mod bench;
pub(crate) mod cells;
pub(crate) mod chart_scale;
pub(crate) mod completion;
pub(crate) mod dev;
mod endpoints;
pub(crate) mod moving;
pub(crate) mod proxy;
mod question;
pub(crate) mod snapshot;
pub(crate) mod tenants;
