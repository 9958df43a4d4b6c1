//! The three kinds of process (member, fanout and gateway): how each one starts, runs and drains.

mod alarm;
mod alone;
pub mod archiving;
pub(crate) mod describe;
pub(crate) mod fanout_node;
pub(crate) mod freshness;
pub(crate) mod gateway_node;
pub mod host;
mod loading;
pub(crate) mod member;
pub(crate) mod member_front;
mod member_readiness;
mod memory;
mod mirroring;
pub(crate) mod quarantine;
mod remedy;
mod space;
mod stalled_disk;
mod trim;
