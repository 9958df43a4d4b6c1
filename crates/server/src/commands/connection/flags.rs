//! The connection flags shared by all commands. They match etcdctl's.

use clap::Args;

/// Where the cluster is, and how to connect to it.
#[derive(Clone, Debug, Default, Args)]
#[command(next_help_heading = "Connection, also from etcdctl's ETCDCTL_* variables")]
pub(crate) struct ClusterFlags {
    /// Client URLs of the cluster, separated by commas [default: 127.0.0.1:2379]
    #[arg(long)]
    pub(crate) endpoints: Option<String>,
    /// Domain whose SRV records name the client URLs
    #[arg(long, value_name = "DOMAIN", conflicts_with = "endpoints")]
    pub(crate) discovery_srv: Option<String>,
    /// Suffix of those records' service name
    #[arg(long, value_name = "NAME")]
    discovery_srv_name: Option<String>,
    /// Accept SRV records of URLs without TLS [default: true, unless TLS files are given]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    insecure_discovery: Option<String>,
    #[command(flatten)]
    pub(crate) connect: ConnectFlags,
}

/// TLS files, a login and timeouts.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct ConnectFlags {
    /// CA certificates for verifying the server
    #[arg(long)]
    cacert: Option<String>,
    /// Client certificate for TLS
    #[arg(long)]
    pub(crate) cert: Option<String>,
    /// Key of --cert
    #[arg(long)]
    pub(crate) key: Vec<String>,
    /// Accept any server certificate, as a node with --auto-tls needs
    #[arg(long, conflicts_with = "cacert")]
    insecure_skip_tls_verify: bool,
    /// With false, endpoints without a scheme use TLS [default: true]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(super) insecure_transport: Option<String>,
    /// User, as NAME:PASSWORD, or as NAME with --password
    #[arg(long)]
    pub(crate) user: Option<String>,
    /// The user's password
    #[arg(long)]
    pub(crate) password: Option<String>,
    /// Timeout for connecting [default: 2s]
    #[arg(long, value_name = "DURATION")]
    dial_timeout: Option<String>,
    /// Timeout for each call
    #[arg(long, value_name = "DURATION")]
    command_timeout: Option<String>,
    /// Interval between pings, at least 10s
    #[arg(long, value_name = "DURATION")]
    keepalive_time: Option<String>,
    /// Timeout for a ping
    #[arg(long, value_name = "DURATION")]
    keepalive_timeout: Option<String>,
}

impl ConnectFlags {
    /// Whether these flags say whom to trust, or which certificate to show.
    pub(super) fn configures_tls(&self) -> bool {
        self.insecure_skip_tls_verify || self.cacert.iter().chain(&self.cert).any(|path| !path.is_empty())
    }
}

impl ClusterFlags {
    /// Returns the flags for a cluster that is named by a flag other than `--endpoints`.
    pub(crate) fn at(endpoints: &str, connect: &ConnectFlags) -> Self {
        Self { endpoints: Some(endpoints.to_owned()), connect: connect.clone(), ..Self::default() }
    }

    /// Returns these flags as arguments for [`tailwater_ctl::Connection`], which checks them. Empty ones count as unset.
    pub(crate) fn arguments(&self) -> Vec<String> {
        let connect = &self.connect;
        let flags = [
            ("discovery-srv", &self.discovery_srv),
            ("discovery-srv-name", &self.discovery_srv_name),
            ("insecure-discovery", &self.insecure_discovery),
            ("cacert", &connect.cacert),
            ("cert", &connect.cert),
            ("key", &connect.key.last().cloned()),
            ("insecure-skip-tls-verify", &connect.insecure_skip_tls_verify.then(|| "true".to_owned())),
            ("insecure-transport", &connect.insecure_transport),
            ("user", &connect.user),
            ("password", &connect.password),
            ("dial-timeout", &connect.dial_timeout),
            ("command-timeout", &connect.command_timeout),
            ("keepalive-time", &connect.keepalive_time),
            ("keepalive-timeout", &connect.keepalive_timeout),
        ];
        let set =
            flags.into_iter().filter_map(|(name, value)| Some((name, value.as_ref().filter(|it| !it.is_empty())?)));
        // Keep an empty `--endpoints`, so that it doesn't fall back to the default.
        let set = set.chain(self.endpoints.as_ref().map(|endpoints| ("endpoints", endpoints)));
        set.map(|(name, value)| format!("--{name}={value}")).collect()
    }
}
