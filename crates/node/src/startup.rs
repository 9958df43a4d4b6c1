//! What a node does before it starts serving: it checks its disk, then founds or joins a cluster.

pub(crate) mod alone;
pub mod bootstrap;
pub(crate) mod copied_disk;
pub(crate) mod first_start;
pub(crate) mod from_archive;
pub(crate) mod old_peers;
pub(crate) mod removed;
pub(crate) mod wrong_disk;
