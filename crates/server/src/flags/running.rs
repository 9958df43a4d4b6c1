//! The flags of `tailwater archive restore --prefix`.

use clap::Args;

/// The keys to restore into a running cluster, and how to reach it.
#[derive(Clone, Debug, Args)]
pub(crate) struct RunningFlags {
    /// Put back the keys that begin with this text, and delete those that didn't exist then
    #[arg(long, conflicts_with_all = ["MemberFlags", "snapshot", "bump_revision"], value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(crate) prefix: Option<String>,
    /// Only show what would change
    #[arg(long, requires = "prefix")]
    pub(crate) dry_run: bool,
    /// Don't ask before writing. The command only asks on a terminal
    #[arg(long, requires = "prefix")]
    pub(crate) yes: bool,
    /// Client URLs of the cluster, separated by commas [default: ETCDCTL_ENDPOINTS on a terminal, or else 127.0.0.1:2379]
    #[arg(long, requires = "prefix")]
    pub(crate) endpoints: Option<String>,
    /// Domain whose SRV records name the client URLs
    #[arg(long, requires = "prefix", value_name = "DOMAIN", conflicts_with = "endpoints")]
    pub(crate) discovery_srv: Option<String>,
    /// Suffix of those records' service name
    #[arg(long, requires = "prefix", value_name = "NAME")]
    discovery_srv_name: Option<String>,
    /// Accept SRV records of URLs without TLS [default: true]
    #[arg(long, requires = "prefix", value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    insecure_discovery: Option<String>,
    /// With false, endpoints without a scheme use TLS [default: true]
    #[arg(long, requires = "prefix", value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    insecure_transport: Option<String>,
    /// Timeout for connecting [default: 2s]
    #[arg(long, requires = "prefix", value_name = "DURATION")]
    dial_timeout: Option<String>,
    /// Timeout for each call [default: 5s]
    #[arg(long, requires = "prefix", value_name = "DURATION")]
    command_timeout: Option<String>,
    /// Interval between pings, at least 10s
    #[arg(long, requires = "prefix", value_name = "DURATION")]
    keepalive_time: Option<String>,
    /// Timeout for a ping
    #[arg(long, requires = "prefix", value_name = "DURATION")]
    keepalive_timeout: Option<String>,
}

impl RunningFlags {
    /// Returns the connection flags other than `--endpoints` as arguments for [`tailwater_ctl::connect`], which checks them.
    pub(crate) fn arguments(&self) -> Vec<String> {
        let flags = [
            ("discovery-srv", &self.discovery_srv),
            ("discovery-srv-name", &self.discovery_srv_name),
            ("insecure-discovery", &self.insecure_discovery),
            ("insecure-transport", &self.insecure_transport),
            ("dial-timeout", &self.dial_timeout),
            ("command-timeout", &self.command_timeout),
            ("keepalive-time", &self.keepalive_time),
            ("keepalive-timeout", &self.keepalive_timeout),
        ];
        flags.into_iter().filter_map(|(name, value)| Some(format!("--{name}={}", value.as_ref()?))).collect()
    }
}
