//! Parses and formats durations, sizes, lists, prefixes and tables. Where etcd's tools have a format, this crate
//! matches it. [`decode`] turns the bytes of a file into text.
//!
//! This crate is part of Tailwater's server. Other programs should use `tailwater-client` or `tailwater-api`.

mod controls;
pub mod duration;
mod encoding;
#[doc(hidden)]
pub mod list;
#[doc(hidden)]
pub mod prefix;
#[doc(hidden)]
pub mod progress;
pub mod size;
#[doc(hidden)]
pub mod spelling;
pub mod table;
#[doc(hidden)]
pub mod wrap;

#[doc(hidden)]
pub use controls::without_controls;
pub use encoding::{NotText, decode};
