//! Tests a fanout through its public interface. The tests that measure the memory of their process are programs of
//! their own, beside this folder.
#![allow(clippy::unwrap_used, missing_docs, unreachable_pub, reason = "tests")]

mod catch_up;
mod crowd;
mod etcd_bugs;
mod large_events;
mod late;
mod lists;
mod memory;
mod old_lists;
mod packing;
mod progress;
mod random;
mod ranges;
mod relay;
mod rollback;
#[path = "../support/mod.rs"]
mod support;
mod watch;
