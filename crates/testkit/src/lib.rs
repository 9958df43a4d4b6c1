//! Test helpers shared by all crates. This crate depends on no other crate of the project, so any of them can use it.
//!
//! * [`command`] prepares a program without the settings of the caller's shell.
//! * [`Process`] runs a program, and kills it when the test ends.
//! * [`Node`] starts, waits for, signals and restarts a server. Every harness is built on it.
//! * [`free_port`] returns a port that no other test gets.
//! * [`wait_until`], [`until`] and [`eventually`] wait for a condition, for at most [`PATIENCE`].
//! * [`tool`] and [`built`] find programs, and [`left_out`] reports a test that can't run without one.
//! * [`seed`] and [`acceptance`] select between the short, repeatable run and the full, randomized run of `make
//!   acceptance`. Only the full run enforces a [`time_limit`].
//!
//! Everything works both with a process per test (cargo-nextest) and with a thread per test (`cargo test`).

mod environment;
mod node;
mod ports;
mod process;
mod programs;
mod settings;
mod wait;

pub use environment::{async_command, command};
pub use node::Node;
pub use ports::{free_port, free_url, own_peer_flags, reserve_dev_ports};
pub use process::{Process, READY, signal};
pub use programs::{built, lacks, left_out, tool};
pub use settings::{acceptance, number, scaled, seed, time_limit};
pub use wait::{PATIENCE, eventually, until, wait_until};
