//! Tests the server binary over real sockets: HTTP and gRPC edge cases, flags, and shutdown.
//!
//! The expected texts are etcd 3.6.16's responses to the same requests.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod addresses;
mod alone;
mod archive;
mod bundle;
mod cells;
mod checks;
mod chores;
mod cluster;
mod cpu_limit;
mod data_dir;
mod dev;
mod discovery;
mod dropped_guards;
mod etcd_habits;
mod etcd_name;
mod first_start;
mod flags;
mod grpc;
mod hangup;
mod healing;
mod health;
mod http;
mod idle;
mod kept;
mod leaving;
mod lifecycle;
mod limits;
mod lists;
mod new_history;
mod old_peers;
mod open_files;
mod other_sites;
mod peer_guard;
mod random_instruction;
mod restore;
mod restore_prefix;
mod route;
mod served;
mod space;
mod stalled;
mod startup;
mod support;
mod terminal;
mod tier;
mod tls;
mod ui;
mod version;
mod wrong_address;
mod wrong_disk;
