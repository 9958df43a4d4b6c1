//! Flags that make a cell mirror an etcd cluster.

use clap::{ArgAction, Args};

/// The etcd to mirror, and how to connect to it.
#[derive(Clone, Debug, Args)]
pub struct FollowFlags {
    /// Client URLs of an etcd, separated by commas. A cluster that is created with this flag copies that etcd, serves its reads and watches, and passes writes on to it until `tailwater move`
    #[arg(long, default_value = "")]
    pub follow_etcd: String,
    /// CA certificates for verifying that etcd and the standby [default: the system's]
    #[arg(long, default_value = "")]
    pub(crate) follow_etcd_ca_file: String,
    /// Client certificate for that etcd and the standby
    #[arg(long, default_value = "")]
    pub(crate) follow_etcd_cert_file: String,
    /// Key of --follow-etcd-cert-file
    #[arg(long, default_value = "")]
    pub(crate) follow_etcd_key_file: String,
    /// User with the root role at that etcd and the standby. Without a password, the client certificate names the user
    #[arg(long, default_value = "root")]
    pub(crate) follow_etcd_user: String,
    /// File with the password of --follow-etcd-user; read again for each login
    #[arg(long, default_value = "")]
    pub(crate) follow_etcd_password_file: String,
    /// Password of --follow-etcd-user. Other processes can read flags, so prefer the file or the environment variable
    #[arg(long, default_value = "")]
    pub(crate) follow_etcd_password: String,
    /// Accept any certificate from that etcd and the standby; for tests only
    #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true", action = ArgAction::Set)]
    pub(crate) follow_etcd_insecure_skip_tls_verify: bool,
    /// Whether the program was started as `etcd grpc-proxy`.
    #[arg(skip)]
    pub is_proxy: bool,
}
