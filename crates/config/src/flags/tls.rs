//! The TLS flags, which match etcd's.

use clap::{ArgAction, Args};

/// TLS settings for the client and peer URLs.
#[derive(Clone, Debug, Args)]
pub struct TlsFlags {
    /// Certificate that this server presents to clients
    #[arg(long, default_value = "")]
    pub(crate) cert_file: String,
    /// Key of --cert-file
    #[arg(long, default_value = "")]
    pub(crate) key_file: String,
    /// Certificate for connecting to the client URLs of other nodes, instead of --cert-file
    #[arg(long, default_value = "")]
    pub(crate) client_cert_file: String,
    /// Key of --client-cert-file
    #[arg(long, default_value = "")]
    pub(crate) client_key_file: String,
    /// Host names, separated by commas; a node whose client URL is an IP address may have a certificate for one of them instead
    #[arg(long, default_value = "", value_parser = host_names)]
    pub(crate) replica_server_names: String,
    /// Require a client certificate, and use its common name as the user
    #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true", action = ArgAction::Set)]
    pub(crate) client_cert_auth: bool,
    /// CA certificates for verifying clients; when set, clients must present a certificate
    #[arg(long, default_value = "")]
    pub(crate) trusted_ca_file: String,
    /// Revocation list for clients' certificates
    #[arg(long, default_value = "")]
    pub(crate) client_crl_file: String,
    /// Allowed host names, separated by commas; a client's certificate must be valid for one of them
    #[arg(long, default_value = "")]
    pub(crate) client_cert_allowed_hostname: String,
    /// Generate a self-signed certificate for the client URLs on first start
    #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true", action = ArgAction::Set)]
    pub auto_tls: bool,
    /// Certificate that this node presents to other nodes
    #[arg(long, default_value = "")]
    pub(crate) peer_cert_file: String,
    /// Key of --peer-cert-file
    #[arg(long, default_value = "")]
    pub(crate) peer_key_file: String,
    /// Certificate for connecting to the peer URLs of other nodes, instead of --peer-cert-file
    #[arg(long, default_value = "")]
    pub(crate) peer_client_cert_file: String,
    /// Key of --peer-client-cert-file
    #[arg(long, default_value = "")]
    pub(crate) peer_client_key_file: String,
    /// Require a certificate from other nodes
    #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true", action = ArgAction::Set)]
    pub(crate) peer_client_cert_auth: bool,
    /// CA certificates for verifying other nodes; when set, they must present a certificate
    #[arg(long, default_value = "")]
    pub(crate) peer_trusted_ca_file: String,
    /// Revocation list for other nodes' certificates
    #[arg(long, default_value = "")]
    pub(crate) peer_crl_file: String,
    /// Allowed common names in other nodes' certificates, separated by commas
    #[arg(long, default_value = "")]
    pub(crate) peer_cert_allowed_cn: String,
    /// Allowed host names, separated by commas; another node's certificate must be valid for one of them
    #[arg(long, default_value = "")]
    pub(crate) peer_cert_allowed_hostname: String,
    /// Let other nodes connect from addresses that their certificates don't name
    #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true", action = ArgAction::Set)]
    pub(crate) peer_skip_client_san_verification: bool,
    /// Generate a self-signed certificate for the peer URLs on first start, and trust those of other nodes
    #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true", action = ArgAction::Set)]
    pub(crate) peer_auto_tls: bool,
    /// Validity period of generated certificates, in years
    #[arg(long, default_value_t = 1)]
    pub(crate) self_signed_cert_validity: u32,
    /// TLS 1.2 cipher suites, named as in Go and separated by commas [default: all that are served]
    #[arg(long, default_value = "")]
    pub(crate) cipher_suites: String,
    /// "TLS1.2" or "TLS1.3"
    #[arg(long, default_value = "TLS1.2")]
    pub(crate) tls_min_version: String,
    /// "TLS1.2" or "TLS1.3" [default: the newest]
    #[arg(long, default_value = "")]
    pub(crate) tls_max_version: String,
}

/// Checks a list of host names.
pub fn host_names(text: &str) -> Result<String, &'static str> {
    let is_valid = text.chars().all(|it| it.is_ascii_alphanumeric() || "-_., ".contains(it));
    is_valid
        .then(|| text.trim().to_owned())
        .ok_or("specify host names such as fanouts.example.com, without a scheme or a port")
}

#[cfg(test)]
mod tests {
    #[test]
    fn urls_and_ports_are_no_host_names() {
        assert_eq!(
            ["", "a.test,b-1", "https://a", "a:1"].map(|it| super::host_names(it).is_ok()),
            [true, true, false, false]
        );
        assert_eq!(super::host_names(" after.a.comma").as_deref(), Ok("after.a.comma"));
    }
}
