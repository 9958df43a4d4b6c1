//! The flags of `tailwater archive`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand};
use tailwater_config::flags::StoreFlags;
use tailwater_text::duration;
use tailwater_text::size;

use crate::commands::connection::flags::ClusterFlags;
use crate::commands::restore::flags::{KeysFlags, revision};
use crate::commands::snapshot::flags::{Bump, MemberFlags};

/// Flags of `tailwater archive`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "The flags --archive* may also be set in the environment, such as TAILWATER_ARCHIVE.")]
pub(crate) struct ArchiveFlags {
    #[command(subcommand)]
    pub(crate) command: ArchiveCommand,
    /// In a cluster of several cells: only this one. A restored cell waits for `tailwater cells replace` or `assemble`
    #[arg(long, global = true, value_name = "NAME", value_parser = crate::commands::cells::flags::name)]
    pub(crate) cell: Option<String>,
    #[command(flatten, next_help_heading = "The archive")]
    pub(crate) store: StoreFlags,
}

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum ArchiveCommand {
    /// Show the revisions and times that can be restored.
    List {
        /// "table" or "json"
        #[arg(short = 'w', long, default_value = "table", value_parser = ["table", "json"])]
        write_out: String,
    },
    /// Read every object, try a restore of the latest point, and name what is damaged or missing.
    Check,
    /// Show the versions of one key.
    History(HistoryFlags),
    /// Show the keys that were added (+), changed (~) or deleted (-) between two revisions.
    Diff(DiffFlags),
    /// Restore a revision or a moment: to a data directory, to a snapshot file, or one prefix into a running cluster.
    Restore(Box<PointFlags>),
    /// Make the running cluster store a new base now, and wait for it.
    Base,
    /// Delete old history now. This works in a full bucket, and without a running cluster.
    Prune(PruneFlags),
    /// Let another cluster continue the archive, once the one that wrote it has stopped.
    HandOver {
        /// The new cluster's history ID, as `tailwater status` names it
        #[arg(value_parser = history_id)]
        history: u64,
    },
}

/// Flags of `tailwater archive prune`.
#[derive(Clone, Debug, Args)]
#[command(group = ArgGroup::new("limit").required(true).multiple(true).args(["keep", "keep_bytes", "keep_latest"]))]
pub(crate) struct PruneFlags {
    /// Keep this much history before the end of the archive, such as 36h or 7d
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_with_days)]
    pub(crate) keep: Option<Duration>,
    /// Delete the oldest history while the last incarnation is larger than this
    #[arg(long, value_name = "SIZE", value_parser = size::parse::<u64>)]
    pub(crate) keep_bytes: Option<u64>,
    /// Keep only the newest base and everything after it
    #[arg(long, conflicts_with_all = ["keep", "keep_bytes"])]
    pub(crate) keep_latest: bool,
    /// Only show what would be deleted
    #[arg(long)]
    pub(crate) dry_run: bool,
}

fn history_id(text: &str) -> Result<u64, &'static str> {
    u64::from_str_radix(text, 16).ok().filter(|id| *id != 0).ok_or("give up to 16 hexadecimal digits")
}

/// Flags of `tailwater archive history`.
#[derive(Clone, Debug, Args)]
pub(crate) struct HistoryFlags {
    /// The key
    pub(crate) key: String,
    /// Begin with the version that was current at this revision [default: the oldest]
    #[arg(long, value_name = "REVISION", value_parser = revision())]
    pub(crate) from: Option<i64>,
    /// End at this revision [default: the latest]
    #[arg(long, value_name = "REVISION", value_parser = revision())]
    pub(crate) to: Option<i64>,
    /// Also print the values
    #[arg(long)]
    pub(crate) values: bool,
    /// The incarnation to read, as `archive list` numbers them [default: the last that began early enough]
    #[arg(long = "incarnation", visible_alias = "life", value_name = "NUMBER")]
    pub(crate) incarnation: Option<u64>,
}

/// Flags of `tailwater archive diff`.
#[derive(Clone, Debug, Args)]
pub(crate) struct DiffFlags {
    /// The earlier revision
    #[arg(value_parser = revision())]
    pub(crate) from: i64,
    /// The later revision
    #[arg(value_parser = revision())]
    pub(crate) to: i64,
    /// Show only the keys that begin with this text
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) prefix: String,
    /// The incarnation to read, as `archive list` numbers them [default: the last that began early enough]
    #[arg(long = "incarnation", visible_alias = "life", value_name = "NUMBER")]
    pub(crate) incarnation: Option<u64>,
}

/// Flags of `tailwater archive restore`.
#[derive(Clone, Debug, Args)]
#[command(group = ArgGroup::new("point").required(true).args(["revision", "time", "latest"]))]
#[command(mut_group("keys", |keys| keys.conflicts_with_all(["MemberFlags", "bump_revision"])))]
#[command(mut_arg("endpoints", |it| it.requires("keys")), mut_arg("discovery_srv", |it| it.requires("keys")))]
pub(crate) struct PointFlags {
    /// Restore this revision
    #[arg(long, value_parser = revision())]
    pub(crate) revision: Option<i64>,
    /// Restore the state just before this time, such as 2026-01-02T03:04:05Z
    #[arg(long, value_parser = tailwater_archive::parse_time)]
    pub(crate) time: Option<u64>,
    /// Restore the newest revision
    #[arg(long)]
    pub(crate) latest: bool,
    /// The incarnation to read, as `archive list` numbers them [default: the last that began early enough]
    #[arg(long = "incarnation", visible_alias = "life", value_name = "NUMBER")]
    pub(crate) incarnation: Option<u64>,
    /// In a cluster of several cells: leave out this one; may be repeated
    #[arg(long, value_name = "CELL")]
    pub(crate) without: Vec<String>,
    /// How far to raise the revision, so that clients don't mistake old data for new. "min:N": the first leader raises it by the clock, and by at least N. "auto": this command raises it by the clock. A number: by at least that amount, and above every revision in the archive, but 0 keeps the revision
    #[arg(long, default_value = "min:0", value_parser = Bump::parse)]
    pub(crate) bump_revision: Bump,
    #[command(flatten, next_help_heading = "To a member's data directory, which is the default")]
    pub(crate) member: MemberFlags,
    /// Write a snapshot in etcd's format to this file. With --prefix, it is like one from `snapshot save --prefix`
    #[arg(long, value_name = "FILE", help_heading = "To a snapshot")]
    #[arg(conflicts_with_all = ["MemberFlags", "missing", "dry_run", "yes", "with_users_and_quotas", "endpoints"])]
    pub(crate) snapshot: Option<PathBuf>,
    #[command(flatten, next_help_heading = "Into a running cluster")]
    pub(crate) keys: KeysFlags,
    #[command(flatten)]
    pub(crate) cluster: ClusterFlags,
}
