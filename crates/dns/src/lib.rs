//! DNS lookups: finds a service's servers from SRV records, and resolves IP addresses to host names.
//!
//! This crate is part of Tailwater's server. Other programs should use `tailwater-client`.
//!
//! Start at [`Resolver::lookup`] and [`names_of`]. They query the name servers in `/etc/resolv.conf` through
//! `hickory-resolver`, and cache nothing.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::time::Duration;

use hickory_resolver::config::{NameServerConfig, ResolveHosts, ResolverConfig};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::{DnsError, NetError};
use hickory_resolver::proto::op::Query;
use hickory_resolver::proto::rr::{Name, RData, Record, RecordType};
use hickory_resolver::{Hosts, TokioResolver};

/// The file that lists the system's name servers.
const SETTINGS: &str = "/etc/resolv.conf";
const DNS_PORT: u16 = 53;

/// The target of an SRV record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Server {
    /// The host name, without the trailing dot.
    pub host: String,
    /// The port.
    pub port: u16,
}

/// Why a lookup failed.
#[derive(Debug, thiserror::Error)]
pub enum LookupError {
    /// The name is not a valid domain name.
    #[error("lookup {0}: invalid domain name")]
    Name(String),
    /// There is no such service.
    #[error("lookup {name} on {server}: no such host")]
    Missing {
        /// The name that was looked up.
        name: String,
        /// The name server.
        server: SocketAddr,
    },
    /// Every name server failed or timed out.
    #[error("lookup {name} on {server}: {reason}")]
    Failed {
        /// The name that was looked up.
        name: String,
        /// The last name server that was queried.
        server: SocketAddr,
        /// The error from that name server.
        reason: String,
    },
}

/// A DNS resolver: the name servers to query, and how long to wait for them.
#[derive(Clone, Debug)]
pub struct Resolver {
    servers: Vec<SocketAddr>,
    timeout: Duration,
    attempts: u32,
}

impl Resolver {
    /// Creates a resolver from `/etc/resolv.conf`.
    #[must_use]
    pub fn system() -> Self {
        let text = std::fs::read(SETTINGS).unwrap_or_default();
        // Skip invalid lines, as the C library does.
        let (settings, _) = resolv_conf::Config::parse_with_errors(&text);
        let servers = settings.nameservers.iter().map(|address| SocketAddr::new(address.into(), DNS_PORT));
        let mut servers: Vec<_> = servers.collect();
        if servers.is_empty() {
            servers.push(SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), DNS_PORT));
        }
        Self { servers, timeout: Duration::from_secs(settings.timeout.into()), attempts: settings.attempts.max(1) }
    }

    /// Returns the servers for `_service._tcp.domain`, in order of preference.
    ///
    /// # Errors
    /// See [`LookupError`].
    pub async fn lookup(&self, service: &str, domain: &str) -> Result<Vec<Server>, LookupError> {
        let name = format!("_{service}._tcp.{}", domain.trim_end_matches('.'));
        let Ok(mut parsed) = Name::from_ascii(&name) else { return Err(LookupError::Name(name)) };
        parsed.set_fqdn(true);
        let records = self.query(parsed, RecordType::SRV).await?.into_iter();
        let mut found: Vec<_> =
            records.filter_map(|record| if let RData::SRV(srv) = record.data { Some(srv) } else { None }).collect();
        found.sort_by_key(|srv| (srv.priority, std::cmp::Reverse(srv.weight)));
        Ok(found.iter().map(|srv| Server { host: undotted(&srv.target), port: srv.port }).collect())
    }

    /// Like [`names_of`], with the contents of `/etc/hosts` given.
    async fn names_of(&self, address: IpAddr, hosts_file: &[u8]) -> Vec<String> {
        let mut hosts = Hosts::default();
        // This fails at a line that isn't UTF-8. The lines before it still count.
        hosts.read_hosts_conf(hosts_file).ok();
        let records = match hosts.lookup_static_host(&Query::query(address.into(), RecordType::PTR)) {
            Some(found) => found.answers().to_vec(),
            None => self.query(address.into(), RecordType::PTR).await.unwrap_or_default(),
        };
        let name = |record: &Record| if let RData::PTR(name) = &record.data { Some(undotted(name)) } else { None };
        records.iter().filter_map(name).collect()
    }

    /// Asks one name server after the other. Given all of them at once, the library would stop at one that refuses the
    /// query, and one that is silent would use up the time of the others.
    async fn query(&self, asked: Name, kind: RecordType) -> Result<Vec<Record>, LookupError> {
        let name = undotted(&asked);
        let mut failed = LookupError::Name(name.clone());
        for server in (0..self.attempts).flat_map(|_| &self.servers).copied() {
            let reason = match ask(server, asked.clone(), kind, self.timeout).await {
                Ok(records) => return Ok(records),
                Err(error) if error.is_no_records_found() => return Err(LookupError::Missing { name, server }),
                // Go's words, which etcd prints.
                Err(NetError::Timeout) => "i/o timeout".into(),
                Err(NetError::Dns(DnsError::ResponseCode(_))) => "server misbehaving".into(),
                Err(NetError::Io(error)) => error.to_string(),
                Err(error) => error.to_string(),
            };
            failed = LookupError::Failed { name: name.clone(), server, reason };
        }
        Err(failed)
    }
}

/// Returns all host names for `address` from `/etc/hosts`, falling back to its PTR records. Returns an empty list if
/// the lookup fails. A pod behind two headless Services has two names, but the C library returns only one.
pub async fn names_of(address: IpAddr) -> Vec<String> {
    Resolver::system().names_of(address, &std::fs::read("/etc/hosts").unwrap_or_default()).await
}

/// Appends the suffix from `--discovery-srv-name`, if any, to a service name.
#[must_use]
pub fn with_suffix(service: &str, suffix: &str) -> String {
    if suffix.is_empty() { service.to_owned() } else { format!("{service}-{suffix}") }
}

/// Sends a query over UDP, and over TCP if the response is truncated. The future is boxed, so that the library's
/// generic code isn't compiled again in each crate that awaits it.
fn ask(
    server: SocketAddr,
    name: Name,
    kind: RecordType,
    timeout: Duration,
) -> Pin<Box<dyn Future<Output = Result<Vec<Record>, NetError>> + Send>> {
    let mut place = NameServerConfig::udp_and_tcp(server.ip());
    for connection in &mut place.connections {
        connection.port = server.port();
    }
    let config = ResolverConfig::from_name_servers(vec![place]);
    let mut builder = TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
    let options = builder.options_mut();
    options.timeout = timeout;
    options.attempts = 0;
    options.use_hosts_file = ResolveHosts::Never;
    // As in the C library, because some name servers reject it.
    options.edns0 = false;
    Box::pin(async move { Ok(builder.build()?.lookup(name, kind).await?.answers().to_vec()) })
}

fn undotted(name: &Name) -> String {
    name.to_ascii().trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests;
