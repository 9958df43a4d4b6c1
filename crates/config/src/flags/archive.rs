//! Flags that configure a node's archive.

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgAction, Args};
use tailwater_text::{duration, size};

/// Where an archive is, and how to open it.
#[derive(Clone, Debug, Args)]
pub struct StoreFlags {
    /// Where the cluster's history is kept, as s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX or file:///DIRECTORY. Credentials come from the variables AWS_*, GOOGLE_* or AZURE_*, and a proxy from HTTPS_PROXY
    #[arg(long, global = true, value_name = "URL", default_value = "", hide_default_value = true)]
    pub archive: String,
    /// URL of the store's server, such as an S3-compatible one [default: AWS_ENDPOINT_URL for S3, or else the cloud's own]
    #[arg(long, global = true, value_name = "URL")]
    pub archive_endpoint: Option<String>,
    /// CA certificates for verifying that server [default: the system's, and AWS_CA_BUNDLE for S3]
    #[arg(long, global = true, value_name = "FILE")]
    pub archive_ca_file: Option<PathBuf>,
    /// "environment", or "instance" to also ask the metadata service: for this machine's identity, or a pod's on GKE
    #[arg(long, global = true, value_name = "SOURCE", default_value = "environment", value_parser = ["environment", "instance"])]
    pub archive_credentials: String,
    /// File with keys from `openssl rand -hex 32`, one per line. The first encrypts the archive, and all decrypt it. A new archive in a bucket needs one
    #[arg(long, global = true, value_name = "FILE")]
    pub archive_key_file: Option<PathBuf>,
}

/// The archive of a node.
#[derive(Clone, Debug, Args)]
pub(crate) struct ArchivingFlags {
    #[command(flatten)]
    pub(crate) store: StoreFlags,
    /// How far back the archive can restore, such as 36h or 30d; 0 keeps everything. The archive records it [default: the members', or the recorded one, or 7d]
    #[arg(long, value_parser = duration::parse_with_days)]
    pub(crate) archive_retention: Option<Duration>,
    /// Delete the oldest history while the archive is larger than this; 0 sets no limit. The archive records it [default: the members', or the recorded one, or 0]
    #[arg(long, value_parser = size::parse::<u64>)]
    pub(crate) archive_retention_bytes: Option<u64>,
    /// How often changes are uploaded, from 100ms to 10s. A disaster loses about this much; a longer interval needs fewer requests [default: 400ms]
    #[arg(long, value_parser = duration::parse_with_days)]
    pub(crate) archive_interval: Option<Duration>,
    /// Memory for changes that wait for the archive's store
    #[arg(long, default_value = "256MiB", value_parser = size::parse::<usize>)]
    pub(crate) archive_queue_bytes: usize,
    /// For tests: shortens the archive's intervals. With different values, a restore may take a living cluster for lost
    #[arg(long, hide = true, value_parser = duration::parse_with_days)]
    pub(crate) unsafe_archive_heartbeat: Option<Duration>,
    /// If all members are empty and the archive has stopped growing, create the cluster with the archive's latest state
    #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true", action = ArgAction::Set)]
    pub(crate) restore_from_archive: bool,
}
