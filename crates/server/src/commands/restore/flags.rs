//! Flags for the commands that restore keys into a running cluster.

use std::path::{Path, PathBuf};

use anyhow::ensure;
use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args};
use tailwater_config::flags::StoreFlags;

use crate::commands::connection::flags::ClusterFlags;

/// The keys to restore.
#[derive(Clone, Debug, Args)]
#[command(group = ArgGroup::new("keys").multiple(true).arg("prefix"))]
pub(crate) struct KeysFlags {
    /// Put back the keys that begin with this text, and delete those that didn't exist then; may be repeated
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    pub(crate) prefix: Vec<String>,
    /// Single keys; see [`PutBackFlags::with_single_keys`].
    #[arg(skip)]
    pub(crate) single: Vec<String>,
    /// Only create the keys that are gone, and leave all others as they are
    #[arg(long, requires = "keys")]
    pub(crate) missing: bool,
    /// Also add the backup's users and roles that have rights only to these keys, and the quotas of those keys and users
    #[arg(long, requires = "prefix")]
    pub(crate) with_users_and_quotas: bool,
    /// Only show what would change
    #[arg(long, requires = "keys")]
    pub(crate) dry_run: bool,
    /// Don't ask before writing. Without a terminal, this is needed after a warning
    #[arg(long, requires = "keys")]
    pub(crate) yes: bool,
}

/// Flags of `tailwater restore`.
#[derive(Clone, Debug, Args)]
#[command(mut_group("keys", |keys| keys.arg("key").required(true)))]
#[command(mut_arg("key", |key| key.help("Put back exactly this key; may be repeated. With --cert, the one that names a file is that certificate's key")))]
#[command(mut_arg("key", |key| key.help_heading(None)))]
#[command(group = ArgGroup::new("point").required(true).multiple(true).args(["revision", "snapshot", "time"]))]
pub(crate) struct PutBackFlags {
    #[command(flatten)]
    pub(crate) keys: KeysFlags,
    /// Take the keys as they were at this revision: from the cluster's own history, unless a snapshot or an archive is named
    #[arg(long, value_parser = revision())]
    pub(crate) revision: Option<i64>,
    /// Take the keys from this snapshot
    #[arg(long, value_name = "FILE", conflicts_with_all = ["archive", "time"])]
    pub(crate) snapshot: Option<PathBuf>,
    /// With --archive: take the keys as they were just before this time, such as 2026-01-02T03:04:05Z
    #[arg(long, requires = "archive", conflicts_with = "revision", value_parser = tailwater_archive::parse_time)]
    pub(crate) time: Option<u64>,
    /// With --archive: the incarnation to read, as `archive list` numbers them [default: the last that began early enough]
    #[arg(long, requires = "archive", value_name = "NUMBER")]
    pub(crate) incarnation: Option<u64>,
    #[command(flatten, next_help_heading = "The archive, which no variable may choose here")]
    pub(crate) store: StoreFlags,
    #[command(flatten)]
    pub(crate) cluster: ClusterFlags,
}

impl PutBackFlags {
    /// Splits the `--key` values into the keys to restore and the client certificate's private key.
    ///
    /// # Errors
    /// Fails if the values are ambiguous, one is empty, or `--cert` has no key.
    pub(crate) fn with_single_keys(mut self) -> anyhow::Result<Self> {
        let connect = &mut self.cluster.connect;
        let is_set = |name| std::env::var_os(name).is_some_and(|value| !value.is_empty());
        let needs_file = connect.cert.is_some() || is_set("ETCDCTL_CERT");
        let is_file = |path: &Path| path.try_exists().unwrap_or(true) && !path.is_dir();
        (connect.key, self.keys.single) = connect.key.drain(..).partition(|key| needs_file && is_file(Path::new(key)));
        ensure!(
            connect.key.len() <= 1,
            "more than one --key value is an existing file, but only one can be the private key for --cert; select \
             the others with --prefix"
        );
        ensure!(
            connect.cert.is_none() || connect.key.len() == 1 || is_set("ETCDCTL_KEY"),
            "--cert requires --key with the path to its private key"
        );
        ensure!(self.keys.single.iter().all(|key| !key.is_empty()), "--key is empty");
        Ok(self)
    }
}

pub(crate) fn revision() -> clap::builder::RangedI64ValueParser {
    clap::value_parser!(i64).range(1..)
}
