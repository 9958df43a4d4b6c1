//! etcd's flags for discovering the founding members without `--initial-cluster`.

use clap::{ArgAction, Args};

/// How a member finds the other founding members on its first start.
#[derive(Clone, Debug, Args)]
pub struct DiscoveryFlags {
    /// Domain whose SRV records name the initial members: _etcd-server-ssl._tcp and _etcd-server._tcp
    #[arg(long, default_value = "")]
    pub discovery_srv: String,
    /// Suffix for the SRV service names, appended after a hyphen
    #[arg(long, default_value = "")]
    pub discovery_srv_name: String,
    /// Client URLs of another etcd, where the initial members register and wait for each other
    #[arg(long, default_value = "")]
    pub discovery_endpoints: String,
    /// Name of this cluster in the discovery service; /_etcd/registry/TOKEN/_config/size holds the number of members
    #[arg(long, default_value = "")]
    pub discovery_token: String,
    /// Timeout for connecting to --discovery-endpoints
    #[arg(long, default_value = "2s")]
    pub discovery_dial_timeout: String,
    /// Timeout for each discovery request
    #[arg(long, default_value = "5s")]
    pub discovery_request_timeout: String,
    /// Interval between keepalive pings to the discovery service
    #[arg(long, default_value = "2s")]
    pub discovery_keepalive_time: String,
    /// Timeout for a keepalive ping to the discovery service
    #[arg(long, default_value = "6s")]
    pub discovery_keepalive_timeout: String,
    /// Connect without TLS to discovery endpoints that have no scheme, unless TLS files are given
    #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = true, default_missing_value = "true", action = ArgAction::Set)]
    pub discovery_insecure_transport: bool,
    /// Accept any certificate from the discovery service; for tests only
    #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true", action = ArgAction::Set)]
    pub discovery_insecure_skip_tls_verify: bool,
    /// Client certificate for the discovery service
    #[arg(long, default_value = "")]
    pub discovery_cert: String,
    /// Key of --discovery-cert
    #[arg(long, default_value = "")]
    pub discovery_key: String,
    /// CA certificates for verifying --discovery-endpoints [default: the system's]
    #[arg(long, default_value = "")]
    pub discovery_cacert: String,
    /// User for the discovery service, as NAME or NAME:PASSWORD
    #[arg(long, default_value = "")]
    pub discovery_user: String,
    /// Password of --discovery-user
    #[arg(long, default_value = "")]
    pub discovery_password: String,
}
