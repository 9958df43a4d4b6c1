//! Chooses the cluster that a prefix is restored into, and connects to it.
//!
//! On a terminal, the `ETCDCTL_*` variables apply as for any client command. A script may have set them for another
//! cluster, and nobody confirms its choice. So there they never choose the address, and never break a command line
//! that works without them.

use anyhow::{Context as _, bail};
use tailwater_client::{Client, api};
use tailwater_model::KeyRange;
use tailwater_tls::{Target, with_scheme};

use crate::flags::PointFlags;

const DEFAULT_ENDPOINT: &str = "127.0.0.1:2379";

/// A cluster that has answered.
pub(super) struct Cluster {
    pub(super) client: Client,
    pub(super) endpoints: String,
    pub(super) id: u64,
}

impl Cluster {
    /// Connects, and checks that the user may read `range`.
    pub(super) async fn connect(flags: &PointFlags, range: &KeyRange, is_terminal: bool) -> anyhow::Result<Self> {
        let (running, mut arguments) = (&flags.running, flags.running.arguments());
        let mut endpoints = running.endpoints.clone();
        if !is_terminal && endpoints.is_none() && running.discovery_srv.is_none() {
            endpoints = Some(default_of_script(|name| Some(std::env::var_os(name)?.to_string_lossy().into_owned()))?);
        }
        // Releases that ignored the variables had neither `--yes` nor these arguments.
        if !is_terminal && !running.yes && arguments.is_empty() {
            let named = running.endpoints.as_deref().unwrap_or(DEFAULT_ENDPOINT);
            let by_flags = async { Self::read(flags.connect.client(named)?, named.to_owned(), range).await }.await;
            let has_variables = std::env::vars_os().any(|(name, _)| name.to_string_lossy().starts_with("ETCDCTL_"));
            if by_flags.is_ok() || !has_variables {
                return by_flags;
            }
        }
        arguments.extend(flags.connect.arguments());
        arguments.extend(endpoints.map(|endpoints| format!("--endpoints={endpoints}")));
        let (endpoints, client) = tailwater_ctl::connect(&arguments).map_err(anyhow::Error::msg)?;
        Self::read(client, endpoints.join(","), range).await
    }

    async fn read(client: Client, endpoints: String, range: &KeyRange) -> anyhow::Result<Self> {
        let (key, range_end) = range.to_etcd();
        let answer = client.range(api::RangeRequest { key, range_end, count_only: true, ..Default::default() }).await;
        let is_garbled = answer.as_ref().is_err_and(|error| error.to_string().contains("h2 protocol error"));
        let hint = if is_garbled { " (if it uses TLS, add https:// and --cacert)" } else { "" };
        let header = answer.with_context(|| format!("cannot read the cluster at {endpoints}{hint}"))?.header;
        Ok(Self { client, endpoints, id: header.unwrap_or_default().cluster_id })
    }
}

/// Returns the default endpoint, with https if `ETCDCTL_ENDPOINTS` says so. Fails if a variable names another address.
fn default_of_script(variable: impl Fn(&str) -> Option<String>) -> anyhow::Result<String> {
    let is_default = |target: &Target| [DEFAULT_ENDPOINT, "localhost:2379"].contains(&target.authority().as_str());
    let mut is_secure = false;
    for name in ["ETCDCTL_DISCOVERY_SRV", "ETCDCTL_ENDPOINTS"] {
        let value = variable(name).unwrap_or_default();
        for endpoint in value.split(',').map(str::trim).filter(|endpoint| !endpoint.is_empty()) {
            let Some(target) = Target::of(&with_scheme(endpoint, false)).filter(is_default) else {
                bail!(
                    "{name} names {value}, but without a terminal this command defaults to {DEFAULT_ENDPOINT}; name \
                     the cluster with --endpoints"
                );
            };
            is_secure |= target.is_secure();
        }
    }
    Ok(if is_secure { with_scheme(DEFAULT_ENDPOINT, true) } else { DEFAULT_ENDPOINT.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_variable_never_leads_a_script_to_another_address() {
        let with = |set: &str, value: &str| default_of_script(|name| (name == set).then(|| value.to_owned())).ok();
        for same in ["", "127.0.0.1:2379", "http://127.0.0.1:2379/, localhost:2379"] {
            assert_eq!(with("ETCDCTL_ENDPOINTS", same).as_deref(), Some(DEFAULT_ENDPOINT), "{same}");
        }
        assert_eq!(with("ETCDCTL_ENDPOINTS", "https://localhost:2379").as_deref(), Some("https://127.0.0.1:2379"));
        for other in ["127.0.0.1:2479", "127.0.0.1:2379,other:2379", "unix://localhost:2379", "\u{fffd}"] {
            assert_eq!(with("ETCDCTL_ENDPOINTS", other), None, "{other}");
        }
        assert_eq!(with("ETCDCTL_DISCOVERY_SRV", "example.test"), None);
    }
}
