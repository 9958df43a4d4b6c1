//! Chooses the cluster that a command connects to, and the credentials. Flags override the `ETCDCTL_*` variables.
//!
//! A script may have set these variables for another cluster. They are therefore never allowed to redirect a write to a
//! different address, and apply only where the flags alone get less far. But if they ask for TLS, only an endpoint that
//! says `http://` gets plain text.

pub(crate) mod flags;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{bail, ensure};
use futures_util::future::join_all;
use tailwater_api::errors::USER_EMPTY;
use tailwater_client::{Error, api};
use tailwater_ctl::{Connection, variables_ask_for_tls};
use tailwater_text::list;
use tailwater_tls::{Target, with_scheme};
use tokio::time::timeout;
use tracing::instrument::WithSubscriber as _;
use tracing::subscriber::NoSubscriber;

use super::question;
use crate::commands::connection::flags::ClusterFlags;

const DEFAULT_ENDPOINT: &str = "127.0.0.1:2379";
/// Timeout for the call that tests a connection.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(2);

/// What a command does to its cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The command only reads HTTP pages that need no login.
    Look,
    Read,
    /// The command modifies the cluster, or reads from it in such a way that the user wouldn't notice if it were the
    /// wrong cluster.
    Change,
}

/// The access level of a connection.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rights {
    Anonymous,
    User,
    Root,
}

/// Returns the connection that the flags describe. Environment variables are only applied if they grant more access.
///
/// # Errors
/// Fails if a flag is unusable, or if a variable points to a cluster other than the one that would be modified.
pub(crate) async fn open(flags: &ClusterFlags, purpose: Purpose) -> anyhow::Result<Connection> {
    let mut flags = flags.clone();
    if let Some(user) = flags.connect.user.as_ref().filter(|user| !user.contains(':')) {
        let password = flags.connect.password.take().or_else(|| variable("ETCDCTL_PASSWORD"));
        ensure!(
            password.is_some() || question::is_terminal(),
            "--user {user:?} requires a password; use --user={user}:PASSWORD or --password"
        );
        flags.connect.password = password;
    }
    let mut own_flags = flags.clone();
    if !is_named(&flags) {
        let Ok(endpoint) = default_endpoint(variable) else { return with_variables(&flags, purpose) };
        own_flags.endpoints = Some(endpoint);
    }
    if variables_ask_for_tls() {
        if !flags.connect.configures_tls() && !has_schemes(&own_flags) {
            return with_variables(&flags, purpose);
        }
        // A command may have further endpoints, such as `--cell`.
        own_flags.connect.insecure_transport = Some("false".to_owned());
    }
    let alone = Connection::new(&own_flags.arguments(), false).map_err(anyhow::Error::msg)?;
    ensure!(alone.endpoints().iter().any(|endpoint| !endpoint.is_empty()), "--endpoints is empty");
    if !has_variables() {
        return Ok(alone);
    }
    let own = rights(&alone).await.ok();
    if own >= Some(if purpose == Purpose::Look { Rights::Anonymous } else { Rights::Root }) {
        return Ok(alone);
    }
    if let Some((user, password)) = alone.login() {
        // Keep the password, so that the user isn't prompted twice.
        flags.connect.user = Some(user.clone());
        flags.connect.password = Some(password.clone());
    } else if would_wait_for_password() {
        return Ok(alone);
    }
    let filled = async {
        let filled = with_variables(&flags, purpose)?;
        anyhow::Ok((rights(&filled).await?, filled))
    };
    match filled.await {
        Ok((rights, filled)) if Some(rights) > own => return Ok(filled),
        Err(error) if own <= Some(Rights::Anonymous) => {
            tailwater_ctl::complain(&format!("warning: with the ETCDCTL_* variables applied: {error}"));
        }
        _ => {}
    }
    Ok(alone)
}

/// Returns the connection that the flags and all variables describe, without testing it.
///
/// # Errors
/// See [`open`].
pub(crate) fn with_variables(flags: &ClusterFlags, purpose: Purpose) -> anyhow::Result<Connection> {
    let mut flags = flags.clone();
    if purpose == Purpose::Change && !is_named(&flags) {
        flags.endpoints = Some(default_endpoint(variable)?);
    }
    Connection::new(&flags.arguments(), true).map_err(anyhow::Error::msg)
}

/// Fails if the responding endpoints belong to different clusters, since a client might use any of them.
pub(crate) async fn check_one_cluster(connection: &Connection) -> anyhow::Result<()> {
    let ask = async |url: String| {
        let client = connection.at(&url).builder(TRIAL_TIMEOUT).build().ok()?;
        let status = client.status(api::StatusRequest {}).with_subscriber(NoSubscriber::new());
        Some((timeout(TRIAL_TIMEOUT, status).await.ok()?.ok()?.header?.cluster_id, url))
    };
    let urls = connection.urls();
    if urls.len() < 2 {
        return Ok(());
    }
    let clusters: BTreeMap<_, _> = join_all(urls.into_iter().map(ask)).await.into_iter().flatten().collect();
    let named: Vec<_> = clusters.iter().map(|(id, url)| format!("{url} is in cluster {id:x}")).collect();
    ensure!(named.len() < 2, "the endpoints belong to different clusters: {}", named.join(", "));
    Ok(())
}

/// Returns the reason a call failed, omitting the endpoint.
pub(crate) fn reason(error: &Error) -> String {
    match error {
        Error::Timeout { waited, .. } => format!("no answer within {waited:?}"),
        _ if error.reason().contains("frame with invalid size") => {
            "the answer isn't gRPC; check the port, and whether it needs https://".into()
        }
        _ if ["broken pipe", "Connection reset by peer"].iter().any(|text| error.reason().contains(text)) => {
            format!("{}; if the node is running, check whether it needs http:// or https://", error.reason())
        }
        _ => error.reason(),
    }
}

/// Reduces a client's error to its [`reason`].
#[expect(clippy::needless_pass_by_value, reason = "for `map_err`")]
pub(crate) fn plain(error: Error) -> anyhow::Error {
    anyhow::Error::msg(reason(&error))
}

fn is_named(flags: &ClusterFlags) -> bool {
    flags.endpoints.is_some() || flags.discovery_srv.is_some()
}

fn has_scheme(endpoint: &str) -> bool {
    with_scheme(endpoint, true) == endpoint
}

/// Whether the flags list the endpoints, each with its scheme.
fn has_schemes(flags: &ClusterFlags) -> bool {
    flags.endpoints.as_ref().is_some_and(|endpoints| list::items(endpoints).all(|it| it.is_empty() || has_scheme(it)))
}

pub(super) fn variable(name: &str) -> Option<String> {
    Some(std::env::var_os(name)?.to_string_lossy().into_owned()).filter(|value| !value.is_empty())
}

fn has_variables() -> bool {
    std::env::vars_os().any(|(name, _)| name.to_string_lossy().starts_with("ETCDCTL_") && name != "ETCDCTL_API")
}

fn would_wait_for_password() -> bool {
    let lacks_password = variable("ETCDCTL_USER").is_some_and(|user| !user.contains(':'));
    lacks_password && variable("ETCDCTL_PASSWORD").is_none() && !question::is_terminal()
}

async fn rights(connection: &Connection) -> anyhow::Result<Rights> {
    let client = connection.builder(TRIAL_TIMEOUT).build()?;
    let is_denied = |error: &Error| error.code() == Some(tonic::Code::PermissionDenied);
    // Suppress logging, because this test call is allowed to fail.
    match client.status(api::StatusRequest {}).with_subscriber(NoSubscriber::new()).await {
        Err(error) if error.reason() == USER_EMPTY || is_denied(&error) => return Ok(Rights::Anonymous),
        Err(error) => bail!("{}: {}", connection.urls().join(","), reason(&error)),
        Ok(_) => {}
    }
    let users = client.user_list(api::AuthUserListRequest {}).with_subscriber(NoSubscriber::new()).await;
    Ok(if users.is_err_and(|error| is_denied(&error)) { Rights::User } else { Rights::Root })
}

/// Returns the default endpoint, with the scheme that `ETCDCTL_ENDPOINTS` gives it. Fails if a variable specifies a
/// different address.
pub(super) fn default_endpoint(variable: impl Fn(&str) -> Option<String>) -> anyhow::Result<String> {
    let is_default = |target: &Target| [DEFAULT_ENDPOINT, "localhost:2379"].contains(&target.authority().as_str());
    let mut is_secure = None;
    for name in ["ETCDCTL_DISCOVERY_SRV", "ETCDCTL_ENDPOINTS"] {
        let value = variable(name).unwrap_or_default();
        for endpoint in list::items(&value).filter(|endpoint| !endpoint.is_empty()) {
            let Some(target) = Target::of(&with_scheme(endpoint, false)).filter(is_default) else {
                bail!(
                    "{name} is set to {value}, but this command would use {DEFAULT_ENDPOINT}; specify the cluster \
                     with --endpoints"
                );
            };
            if has_scheme(endpoint) {
                is_secure = is_secure.max(Some(target.is_secure()));
            }
        }
    }
    Ok(is_secure.map_or_else(|| DEFAULT_ENDPOINT.to_owned(), |is_secure| with_scheme(DEFAULT_ENDPOINT, is_secure)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_variable_never_leads_a_change_to_another_address() {
        let with = |set: &str, value: &str| default_endpoint(|name| (name == set).then(|| value.to_owned())).ok();
        for same in ["", "127.0.0.1:2379", "127.0.0.1:2379, localhost:2379"] {
            assert_eq!(with("ETCDCTL_ENDPOINTS", same).as_deref(), Some(DEFAULT_ENDPOINT), "{same}");
        }
        for scheme in ["http", "https"] {
            let found = with("ETCDCTL_ENDPOINTS", &format!("{scheme}://localhost:2379/, http://127.0.0.1:2379"));
            assert_eq!(found, Some(format!("{scheme}://{DEFAULT_ENDPOINT}")));
        }
        for other in ["127.0.0.1:2479", "127.0.0.1:2379,other:2379", "unix://localhost:2379", "\u{fffd}"] {
            assert_eq!(with("ETCDCTL_ENDPOINTS", other), None, "{other}");
        }
        assert_eq!(with("ETCDCTL_DISCOVERY_SRV", "example.test"), None);
    }
}
