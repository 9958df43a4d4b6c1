//! Finds the founding members in DNS SRV records.

use tailwater_config::flags::DiscoveryFlags;
use tailwater_dns::{Resolver, Server, with_suffix};

/// SRV service names and their URL schemes.
const SERVICES: [(&str, &str); 2] = [("etcd-server-ssl", "https"), ("etcd-server", "http")];

/// Returns the value for `--initial-cluster`. SRV records carry no member names, so each member is named after its host
/// and port until the cluster is founded.
///
/// # Errors
/// Fails if there are no records.
pub(super) async fn members(flags: &DiscoveryFlags) -> Result<String, String> {
    let resolver = Resolver::system();
    let mut members = Vec::new();
    let mut errors = Vec::new();
    for (service, scheme) in SERVICES {
        let service = with_suffix(service, &flags.discovery_srv_name);
        match resolver.lookup(&service, &flags.discovery_srv).await {
            Ok(servers) => members.extend(servers.into_iter().map(|Server { host, port }| {
                let place = format!("{host}:{port}");
                format!("{place}={scheme}://{place}")
            })),
            Err(error) => errors.push(format!("error querying DNS SRV records for _{service}: {error}")),
        }
    }
    if members.is_empty() { Err(errors.join("; ")) } else { Ok(members.join(",")) }
}
