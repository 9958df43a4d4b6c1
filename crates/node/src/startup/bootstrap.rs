//! Finds the founding members on a first start without `--initial-cluster`: in DNS (`dns`) or in another etcd
//! (`registry`). Both produce a value for `--initial-cluster`, so the rest of startup is the same.

mod dns;
mod registry;

use tailwater_config::flags::{DiscoveryFlags, Flags};
use tailwater_config::log::LogConfig;
use tailwater_config::roles::Roles;
use tailwater_config::{data_dir_of, peer_urls_of};
use tailwater_data_dir::DataDir;
use tailwater_report::telemetry;
use tokio::runtime::Builder;

/// Fills in `--initial-cluster` if discovery is configured and the data directory isn't initialized yet. Blocks until
/// all founding members are known.
///
/// # Errors
/// Fails if the flags contradict each other, or the members can't be found.
pub fn find(flags: &mut Flags) -> Result<(), String> {
    let DiscoveryFlags { discovery_srv, discovery_endpoints, discovery_token, .. } = &flags.discovery;
    let is_in_dns = !discovery_srv.is_empty();
    let is_registered = !discovery_endpoints.is_empty();
    if is_registered == discovery_token.is_empty() {
        return Err("both --discovery-token and --discovery-endpoints must be set".into());
    }
    if !is_in_dns && !is_registered {
        return Ok(());
    }
    if usize::from(is_in_dns) + usize::from(is_registered) + usize::from(flags.initial_cluster.is_some()) > 1 {
        return Err("multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \
             \"discovery-endpoints\" or \"discovery-srv\""
            .into());
    }
    let roles = Roles::parse(&flags.roles)?;
    if !roles.is_member() || DataDir::is_founded(&data_dir_of(flags)) {
        return Ok(());
    }
    let peer_urls = peer_urls_of(roles, flags)?;
    telemetry::start_log(&LogConfig::from_flags(flags)?);
    let runtime = Builder::new_current_thread().enable_all().build().map_err(|error| error.to_string())?;
    let found = if is_in_dns {
        runtime.block_on(dns::members(&flags.discovery))
    } else {
        // etcd also derives its IDs from the discovery token.
        flags.initial_cluster_token.clone_from(discovery_token);
        runtime.block_on(registry::join(&flags.discovery, &flags.name, &peer_urls))
    };
    let found = found.map_err(|reason| format!("the founding members can't be found: {reason}"))?;
    tracing::info!(initial_cluster = found, "found the founding members");
    flags.initial_cluster = Some(found);
    Ok(())
}
