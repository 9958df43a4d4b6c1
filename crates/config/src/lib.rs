//! Turns the flags of a node into checked settings.
//!
//! This crate is part of the Tailwater server. Other programs should use `tailwater-client`.
//!
//! Start at [`flags::Flags`] and [`Config::from_flags`]. The settings take these steps:
//!
//! 1. [`flags`] declares the command line of `tailwater serve`. Under the name `etcd`, [`etcd_name`] first translates
//!    etcd's flags, variables and configuration file into it.
//! 2. [`mod@unit`] applies the variables of a systemd unit.
//! 3. [`Config::from_flags`] checks each flag, and the flags against each other. The other modules each check one group
//!    of flags.
//! 4. The methods of [`Config`] return the configuration of each lower crate.
//!
//! # Invariants
//! - A flag is checked here, once. A node uses a [`Config`] without checking it again.
//! - A refusal names the flag, and says what to change.
//! - Checking may read files and open the log files, but it starts no node and listens on no port.

pub mod allowed;
pub mod audit;
mod config;
pub mod connections;
pub mod etcd_name;
pub mod flags;
pub mod log;
pub mod misleading;
pub mod prefixes;
pub mod roles;
pub mod text_file;
pub mod traces;
pub mod unit;
pub mod urls;

pub use self::config::{
    Archiving, Config, Healing, TlsSides, check_renamed, data_dir_of, explain, open_archive, peer_urls_of,
};
