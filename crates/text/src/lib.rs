//! Parses and formats durations, sizes, lists, prefixes and tables. Where etcd's tools have a format, this crate
//! matches it. [`decode`] turns the bytes of a file into text.
//!
//! This crate is part of Tailwater's server. Other programs should use `tailwater-client`.

mod controls;
pub mod duration;
mod encoding;
pub mod list;
pub mod prefix;
pub mod progress;
pub mod size;
pub mod spelling;
pub mod table;
pub mod wrap;

pub use controls::without_controls;
pub use encoding::{NotText, decode};
