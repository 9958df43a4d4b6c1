//! Flags of `tailwater snapshot`.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use tailwater_config::Config;
use tailwater_config::flags::{StoreFlags, serve_flags};
use tailwater_text::duration;

use crate::commands::cells::flags::SpanFlags;
use crate::commands::connection::flags::{ClusterFlags, ConnectFlags};

/// `tailwater snapshot`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Store a snapshot of a server in a file.
    #[command(args_override_self = true)]
    Save(Box<SaveFlags>),
    /// Summarize a snapshot and check its integrity.
    #[command(args_override_self = true)]
    Status(SnapshotStatusFlags),
    /// Create a member's data directory from a snapshot, an etcd data directory, or a running etcd.
    #[command(args_override_self = true)]
    Restore(Box<RestoreFlags>),
    /// Write a snapshot of a data directory that no server uses, without changing it.
    Export(ExportFlags),
}

/// Arguments of `tailwater snapshot export`.
#[derive(Clone, Debug, Args)]
pub(crate) struct ExportFlags {
    /// A stopped member's data directory, or a kept-member-ID directory
    pub(crate) directory: PathBuf,
    /// New file for the snapshot; a temporary copy of the directory is made beside it
    pub(crate) file: PathBuf,
}

/// Flags of `tailwater snapshot save`.
#[derive(Clone, Debug, Args)]
pub(crate) struct SaveFlags {
    /// File to write the snapshot to
    pub(crate) file: PathBuf,
    /// Save only the keys that begin with this text, with their leases, users, roles and quotas; may be repeated
    #[arg(long, value_parser = NonEmptyStringValueParser::new(), conflicts_with_all = ["without", "state"])]
    pub(crate) prefix: Vec<String>,
    /// In a cluster of several cells: leave out this one, such as a lost one; may be repeated
    #[arg(long, value_name = "CELL", value_parser = crate::commands::cells::flags::name)]
    pub(crate) without: Vec<String>,
    /// Without a quorum: save a member's store as it is. A fanout or gateway takes the member that is furthest ahead
    #[arg(long, group = "state", conflicts_with = "without")]
    pub(crate) allow_stale: bool,
    /// At a fanout without a quorum: save the keys in its memory, for `tailwater restore --snapshot`
    #[arg(long, group = "state", conflicts_with = "without")]
    pub(crate) from_memory: bool,
    /// At a detached cell: save only its own data
    #[arg(long, group = "state", conflicts_with = "without")]
    pub(crate) detached: bool,
    #[command(flatten)]
    pub(crate) cluster: ClusterFlags,
}

/// Flags of `tailwater snapshot status`.
#[derive(Clone, Debug, Args)]
pub(crate) struct SnapshotStatusFlags {
    /// The snapshot
    pub(crate) file: PathBuf,
    /// "simple", "table" or "json"
    #[arg(short = 'w', long, default_value = "simple", value_parser = ["simple", "table", "json"])]
    pub(crate) write_out: String,
}

/// Flags of `tailwater snapshot restore`. Names and defaults match etcdutl's, except that the revision is raised.
#[derive(Clone, Debug, Args)]
pub(crate) struct RestoreFlags {
    /// A snapshot file, an etcd data directory, or the file member/snap/db from such a directory
    #[arg(required_unless_present = "from", conflicts_with_all = ["from", "until_quiet", "ConnectFlags"])]
    pub(crate) file: Option<PathBuf>,
    /// Client URLs of a running etcd to copy instead, separated by commas; writes that arrive meanwhile are included
    #[arg(long, value_name = "URLS", conflicts_with_all = ["bump_revision", "mark_compacted", "skip_hash_check", "SpanFlags"])]
    pub(crate) from: Option<String>,
    /// With --from: keep copying until etcd has had no write for this long, such as 10s
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_with_days)]
    pub(crate) until_quiet: Option<Duration>,
    #[command(flatten)]
    pub(crate) member: MemberFlags,
    /// Don't verify the checksum at the end of the file; a database copied from a data directory has none
    #[arg(long)]
    pub(crate) skip_hash_check: bool,
    /// How far to raise the revision, so that clients don't mistake old data for new. "min:N": the first leader raises it by the clock, and by at least N. "auto": this command raises it by the clock. A number: by that amount, where 0 keeps the revision and its history
    #[arg(long, default_value = "min:0", value_parser = Bump::parse)]
    pub(crate) bump_revision: Bump,
    /// Compact all history below the raised revision, so that watchers notice; needed with an amount for --bump-revision
    #[arg(long)]
    pub(crate) mark_compacted: bool,
    /// Restore only this cell. It serves no keys until `tailwater cells replace` or `assemble`
    #[arg(long, value_name = "NAME", conflicts_with_all = ["from", "SpanFlags"])]
    pub(crate) cell: Option<String>,
    /// With --cell: a file with the ranges of all cells, to split the snapshot [default: the cells that it was taken of]
    #[arg(long, value_name = "FILE", requires = "cell")]
    pub(crate) layout: Option<PathBuf>,
    /// Restore even if the snapshot lacks a cell or a range, or etcd's database lacks later writes in its directory
    #[arg(long, conflicts_with = "from")]
    pub(crate) accept_loss: bool,
    #[command(flatten, next_help_heading = "For a separate cluster, which gets only these keys and no history")]
    pub(crate) spans: SpanFlags,
    /// Restore all keys except those of --prefix and --range, as the home needs
    #[arg(long, requires = "SpanFlags")]
    pub(crate) except: bool,
    #[command(flatten, next_help_heading = "With --from")]
    pub(crate) connect: ConnectFlags,
    #[command(flatten, next_help_heading = "To raise the revision above all that an archive has seen")]
    pub(crate) store: StoreFlags,
}

/// The value of `--bump-revision`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bump {
    /// The command adds this amount.
    By(u64),
    /// The command takes the revision from a clock.
    Auto,
    /// The cluster's first leader takes the revision from a clock, and adds at least this amount.
    AtLeast(u64),
}

impl Bump {
    pub(crate) fn parse(text: &str) -> Result<Self, &'static str> {
        let parsed = match text.strip_prefix("min:") {
            Some(amount) => amount.parse().map(Self::AtLeast),
            None if text == "auto" => Ok(Self::Auto),
            None => text.parse().map(Self::By),
        };
        parsed.or(Err("expected a number, \"auto\", or \"min:\" and a number"))
    }

    /// Returns what applies where no first leader raises the revision: to a cell, a file, or the copy of a running etcd.
    pub(crate) fn without_leader(self) -> Self {
        if let Self::AtLeast(amount) = self { Self::By(amount) } else { self }
    }
}

/// The member whose data directory a restore creates.
#[derive(Clone, Debug, Args)]
pub(crate) struct MemberFlags {
    /// Data directory to create [default: NAME.tailwater]
    #[arg(long)]
    data_dir: Option<PathBuf>,
    /// Name of this member
    #[arg(long, default_value = "default")]
    name: String,
    /// Members of the restored cluster, as name=URL separated by commas
    #[arg(long, default_value = "default=http://localhost:2380")]
    initial_cluster: String,
    /// Token that goes into the IDs of the new cluster, to keep different clusters apart
    #[arg(long, default_value = "etcd-cluster")]
    initial_cluster_token: String,
    /// Peer URLs at which other nodes reach this member
    #[arg(long, default_value = "http://localhost:2380")]
    initial_advertise_peer_urls: String,
}

impl MemberFlags {
    /// Validates the flags the same way `tailwater serve` does.
    ///
    /// # Errors
    /// Fails if they are invalid or conflict.
    pub(crate) fn config(&self) -> anyhow::Result<Config> {
        let mut arguments = vec![
            format!("--name={}", self.name),
            format!("--initial-cluster={}", self.initial_cluster),
            format!("--initial-cluster-token={}", self.initial_cluster_token),
            format!("--initial-advertise-peer-urls={}", self.initial_advertise_peer_urls),
        ];
        arguments.extend(self.data_dir.as_ref().map(|path| format!("--data-dir={}", path.display())));
        serve_flags(&arguments).and_then(|flags| Config::from_flags(&flags)).map_err(anyhow::Error::msg)
    }
}
