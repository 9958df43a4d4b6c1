//! `tailwater bundle`: prepares a cluster with mutual TLS, without a network, and installs each node under systemd.
//!
//! `create` keeps a directory with the [list of nodes](node), two [authorities](authority) and a [bundle](mod@file)
//! for each node. `install` takes one bundle to its machine.
//!
//! Invariants:
//! - An authority is never replaced, and its key is in no bundle.
//! - Only the first bundles can found the cluster, unless the operator passes `--founding`, and only while they are new.
//! - A member that has served never gets settings that found a cluster.
//! - An edit takes effect as it reads, or its line is named. No message has a part of a key.

mod authority;
mod create;
mod data;
mod env_file;
mod file;
mod install;
mod mistakes;
mod node;
mod service;
mod settings;
mod writing;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Subcommand};

use super::print::refuse;

/// `tailwater bundle`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum BundleCommand {
    /// Write certificates and settings for a new cluster, or for more nodes of it.
    Create(CreateFlags),
    /// Install a node's bundle on this machine, and start the node. A node that has served gets only the certificates.
    Install {
        /// The bundle, or - for the standard input
        file: PathBuf,
    },
    /// Write all bundles again, with certificates for another year.
    Renew {
        /// The directory that `tailwater bundle create` has written
        directory: PathBuf,
    },
}

/// Flags of `tailwater bundle create`.
#[derive(Clone, Debug, Args)]
pub(crate) struct CreateFlags {
    /// Directory for the cluster's files. Keep it, and keep it private
    directory: PathBuf,
    /// A member, with its machine's IP address or host name. More names for its certificates may follow, after commas
    #[arg(value_name = "NAME=ADDRESS")]
    members: Vec<String>,
    /// A fanout, written like a member; may be repeated
    #[arg(long, value_name = "NAME=ADDRESS")]
    fanout: Vec<String>,
    /// The cluster has never served: write all bundles again, so that the members bootstrap it. Use this after a typo
    #[arg(long)]
    founding: bool,
}

pub(crate) fn run(command: &BundleCommand) -> ExitCode {
    let done = match command {
        BundleCommand::Create(flags) => create::create(flags),
        BundleCommand::Install { file } => install::run(file),
        BundleCommand::Renew { directory } => create::renew(directory),
    };
    done.map_or_else(|error| refuse(&format!("{error:#}")), |()| ExitCode::SUCCESS)
}
