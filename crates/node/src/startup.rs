//! What a node does before it starts serving: it checks system limits, then founds or joins a cluster.

pub(crate) mod alone;
pub mod bootstrap;
pub(crate) mod copied_disk;
pub(crate) mod first_start;
pub(crate) mod from_archive;
pub mod prefixes;
pub(crate) mod removed;
pub mod served;
pub mod unit;
pub(crate) mod wrong_disk;
