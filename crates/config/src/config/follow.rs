//! Validates the mirror flags.

use std::path::PathBuf;

use tailwater_mirror::{Login, Password};
use tailwater_state::ROOT;
use tailwater_tls::{ClientTls, Target, TlsConfig};

use crate::flags::FollowFlags;
use crate::roles::Roles;
use crate::urls;

/// The etcd to mirror.
#[derive(Clone, Debug)]
pub struct Follow {
    /// The etcd's URLs. Empty if none are configured.
    pub urls: Vec<String>,
    /// TLS settings for connections to the source and the standby.
    pub tls: ClientTls,
    /// The files that `tls` was made from.
    pub tls_files: TlsConfig,
    /// `None` if no password is set.
    pub login: Option<Login>,
    /// Whether this mirror stands in for `etcd grpc-proxy`.
    pub is_proxy: bool,
}

impl Follow {
    /// # Errors
    /// Fails if a flag is invalid, or a TLS file can't be used. The message names the flag.
    pub(super) fn from_flags(roles: Roles, flags: &FollowFlags) -> Result<Self, String> {
        let urls = match flags.follow_etcd.as_str() {
            "" => Vec::new(),
            _ if !roles.is_member() => {
                return Err(
                    "--follow-etcd is for members only; on a fanout or gateway, use --upstream to connect to the \
                     members"
                        .into(),
                );
            }
            text => urls::parse("follow-etcd", text)?,
        };
        let path = |text: &str| (!text.is_empty()).then(|| PathBuf::from(text));
        let config = TlsConfig {
            trusted_ca_file: path(&flags.follow_etcd_ca_file),
            client_cert_file: path(&flags.follow_etcd_cert_file),
            client_key_file: path(&flags.follow_etcd_key_file),
            is_self_signed: flags.follow_etcd_insecure_skip_tls_verify,
            ..TlsConfig::default()
        };
        if config.client_cert_file.is_some() != config.client_key_file.is_some() {
            return Err("--follow-etcd-cert-file and --follow-etcd-key-file must be specified together".into());
        }
        let has_files = config.trusted_ca_file.is_some() || config.client_cert_file.is_some();
        let tls = ClientTls::new(config.clone());
        if has_files && !urls.is_empty() {
            tls.check().map_err(|error| format!("can't use the TLS files for --follow-etcd: {error}"))?;
        }
        Ok(Self { urls, tls, tls_files: config, login: login(flags)?, is_proxy: flags.is_proxy })
    }

    /// Whether the etcd admits this node by a certificate.
    pub(super) fn shows_certificate(&self) -> bool {
        self.tls_files.client_cert_file.is_some()
            && self.urls.iter().flat_map(|url| Target::of(url)).any(|it| it.is_secure())
    }
}

fn login(flags: &FollowFlags) -> Result<Option<Login>, String> {
    let password = match (flags.follow_etcd_password.as_str(), flags.follow_etcd_password_file.as_str()) {
        ("", "") if flags.follow_etcd_user == ROOT => return Ok(None),
        ("", "") => {
            return Err(
                "--follow-etcd-user requires --follow-etcd-password-file (NAME:PASSWORD is not supported)".into()
            );
        }
        (text, "") => Password::Text(text.to_owned()),
        ("", file) => Password::File(file.into()),
        _ => return Err("specify only one of --follow-etcd-password and --follow-etcd-password-file".into()),
    };
    password.read().map_err(|error| format!("--follow-etcd-password-file: {error}"))?;
    Ok(Some(Login { name: flags.follow_etcd_user.clone(), password }))
}
