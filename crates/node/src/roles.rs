//! The three kinds of process (member, fanout and gateway): how each one starts, runs and drains.

mod alarm;
mod archiving;
mod checks;
pub(crate) mod fanout_node;
pub(crate) mod gateway_node;
pub(crate) mod member;
mod member_front;
mod memory;
mod mirroring;
mod remedy;
mod stalled_disk;
