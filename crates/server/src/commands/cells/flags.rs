//! Flags of `tailwater cells`.

use clap::{ArgGroup, Args, Subcommand};
use tailwater_api::cells::Span;

use crate::commands::connection::flags::{ClusterFlags, ConnectFlags};

/// `tailwater cells`. Without a subcommand, it prints kube-apiserver flags for clusters that stay separate.
#[derive(Clone, Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true, arg_required_else_help = true)]
#[command(override_usage = "tailwater cells <COMMAND>")]
#[command(next_help_heading = "Without a command, print kube-apiserver's flags for clusters that stay separate")]
pub(crate) struct CellsFlags {
    #[command(subcommand)]
    pub(crate) command: Option<CellsCommand>,
    /// Client URLs of the cluster that stores all other resources, separated by commas
    #[arg(long, required = true)]
    pub(crate) servers: Option<String>,
    /// Resources, named as in kubectl, and the client URLs of the cluster that stores them: events,leases.coordination.k8s.io=URL,URL
    #[arg(long, required = true, value_name = "RESOURCE,…=URL,…")]
    pub(crate) cell: Vec<String>,
}

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum CellsCommand {
    /// Make a cluster the home, to which cells can be added. This can't be undone
    Init {
        /// Name of the home
        #[arg(long, default_value = "home", value_parser = name)]
        name: String,
        #[command(flatten)]
        cluster: ClusterFlags,
    },
    /// Make a new cluster, or a restored part of this one, a cell, with or without key ranges. Safe to repeat
    Add(AddFlags),
    /// Move keys to another cell while the cluster runs. Safe to repeat
    Move(MoveFlags),
    /// Choose how writes to different cells are ordered. Safe to repeat
    Order {
        /// "real-time" orders them through any two nodes, and is how a cluster begins. "per-node" orders them only through one node, which is faster, and enough for Kubernetes
        #[arg(value_parser = ["real-time", "per-node"])]
        order: String,
        #[command(flatten)]
        repair: RepairFlags,
    },
    /// List the cells, their keys and their state
    Show {
        /// "table", "json", "endpoints" for the client URLs of all members, or "layout" for `snapshot restore --layout`
        #[arg(short = 'w', long, default_value = "table", value_parser = ["table", "json", "endpoints", "layout"])]
        write_out: String,
        #[command(flatten)]
        cluster: ClusterFlags,
    },
    /// Put restored or empty clusters in the places of lost cells or a lost home, or accept a cell that was rolled back
    Replace {
        /// Names of the cells
        #[arg(required = true, value_name = "NAME", value_parser = name)]
        names: Vec<String>,
        /// Client URLs of a new cell, separated by commas; once for each name, in the same order
        #[arg(long, required = true, value_name = "URLS")]
        cell: Vec<String>,
        /// Give up the writes that the new cells lack
        #[arg(long)]
        accept_loss: bool,
        #[command(flatten)]
        repair: RepairFlags,
    },
    /// Make one cluster of cells that were all restored from one backup
    Assemble {
        /// Client URLs of a restored cell, separated by commas; once for each cell and for the home
        #[arg(long, required = true, value_name = "URLS")]
        cell: Vec<String>,
        /// Go on even if some members don't answer
        #[arg(long)]
        accept_loss: bool,
        /// Only check, and print the plan
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        connect: ConnectFlags,
    },
    /// Take a cell out of the cluster. The home gets its ranges, but not its keys
    Remove {
        /// Name of the cell
        #[arg(value_parser = name)]
        name: String,
        /// Remove it even if it has keys, or doesn't answer
        #[arg(long)]
        accept_loss: bool,
        #[command(flatten)]
        repair: RepairFlags,
    },
    /// Tell the other cells where a cell or the home is now
    Locate {
        /// Name of the cell
        #[arg(value_parser = name)]
        name: String,
        /// Its client URLs, separated by commas
        #[arg(long, value_name = "URLS")]
        cell: String,
        #[command(flatten)]
        repair: RepairFlags,
    },
    /// Make the detached or removed cell at --endpoints a separate cluster, with its data
    Leave(RepairFlags),
    /// Raise the format level of cells from before 0.2.0, so that they notice a cell that was rolled back even after a restart. Their old release can't open them afterwards
    Upgrade(RepairFlags),
}

/// Flags of the commands that print a plan.
#[derive(Clone, Debug, Args)]
pub(crate) struct RepairFlags {
    /// Only check, and print the plan
    #[arg(long)]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    pub(crate) cluster: ClusterFlags,
}

/// Flags of `tailwater cells add`.
#[derive(Clone, Debug, Args)]
pub(crate) struct AddFlags {
    /// Name of the new cell
    #[arg(value_parser = name)]
    pub(crate) name: String,
    /// Client URLs of the new cell, separated by commas
    #[arg(long, value_name = "URLS")]
    pub(crate) cell: String,
    #[command(flatten)]
    pub(crate) spans: SpanFlags,
    /// Only check
    #[arg(long)]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    pub(crate) cluster: ClusterFlags,
}

/// Flags of `tailwater cells move`.
#[derive(Clone, Debug, Args)]
#[command(group(ArgGroup::new("action").args(["to", "cancel", "accept_loss"]).required(true)))]
pub(crate) struct MoveFlags {
    #[command(flatten)]
    pub(crate) spans: SpanFlags,
    /// Name of the cell that gets the keys
    #[arg(long, value_name = "NAME", value_parser = name)]
    pub(crate) to: Option<String>,
    /// Move the keys despite these risks, which the plan explains; separated by commas
    #[arg(long, requires = "to", conflicts_with_all = ["cancel", "accept_loss"], value_name = "RISKS")]
    #[arg(value_delimiter = ',', value_parser = ["limits", "archive", "audit", "locks"])]
    pub(crate) accept: Vec<String>,
    /// Stop the move that is under way, unless its keys have been switched to the new cell
    #[arg(long, conflicts_with_all = ["to", "prefix", "range"])]
    pub(crate) cancel: bool,
    /// Delete the copy that a move has kept because the cell with the keys was replaced
    #[arg(long, conflicts_with_all = ["prefix", "range"])]
    pub(crate) accept_loss: bool,
    /// Only check, and print the plan
    #[arg(long)]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    pub(crate) cluster: ClusterFlags,
}

/// The keys of a cell.
#[derive(Clone, Debug, Args)]
pub(crate) struct SpanFlags {
    /// The keys that begin with this text, such as /registry/events; may be repeated
    #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    prefix: Vec<String>,
    /// The keys from FROM up to but not including TO; an empty TO means no end; may be repeated
    #[arg(long, num_args = 2, value_names = ["FROM", "TO"])]
    range: Vec<String>,
}

impl SpanFlags {
    /// Warns about prefixes and range starts that look like mistakes.
    pub(crate) fn warn(&self) {
        crate::commands::prefix::warn(self.prefix.iter().chain(self.range.iter().step_by(2)));
    }

    /// Returns the ranges in key order.
    pub(crate) fn spans(&self) -> Vec<Span> {
        let of_prefix = |prefix: &String| {
            let mut end = prefix.clone().into_bytes();
            // UTF-8 never contains the byte 0xff, so this can't overflow.
            *end.last_mut().expect("the prefix is not empty") += 1;
            Span { start: prefix.clone().into(), end: end.into() }
        };
        let ranges =
            self.range.as_chunks().0.iter().cloned().map(|[start, end]| Span { start: start.into(), end: end.into() });
        let mut spans: Vec<_> = self.prefix.iter().map(of_prefix).chain(ranges).collect();
        spans.sort_by(|one, other| one.start.cmp(&other.start));
        spans
    }
}

pub(crate) fn name(text: &str) -> Result<String, &'static str> {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    let fits = is_plain && (1..=63).contains(&text.len());
    if fits {
        Ok(text.to_owned())
    } else {
        Err("a name must consist of 1 to 63 letters, digits, dashes, dots or underscores")
    }
}
