//! The three kinds of process (member, fanout and gateway): how each one starts, runs and drains.

mod alarm;
pub mod archiving;
pub(crate) mod checks;
pub(crate) mod describe;
pub(crate) mod fanout_node;
pub(crate) mod freshness;
pub(crate) mod gateway_node;
pub mod host;
pub(crate) mod member;
pub(crate) mod member_front;
mod memory;
mod mirroring;
mod remedy;
mod stalled_disk;
mod trim;
