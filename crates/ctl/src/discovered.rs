//! Discovers endpoints from SRV records, for `--discovery-srv`.

use tailwater_dns::{LookupError, Resolver, Server, with_suffix};

use crate::complain;
use crate::failure::{self, Failure};
use crate::flags::Flags;
use crate::settings::asks_for_tls;

/// The SRV service names and their URL schemes.
const SERVICES: [(&str, &str); 2] = [("etcd-client-ssl", "https"), ("etcd-client", "http")];

/// Looks up the endpoints. Returns an empty list if no domain is set.
///
/// Anyone on the path can forge a record. So if the flags ask for TLS, records without it count only if
/// `--insecure-discovery` was given.
///
/// # Errors
/// Fails if the domain has no SRV records for either service, or none with the TLS that the flags ask for.
pub(crate) fn endpoints(flags: &Flags) -> Result<Vec<String>, Failure> {
    let domain = flags.text("discovery-srv");
    let needs_tls = asks_for_tls(flags) && !flags.is_given("insecure-discovery");
    let found = discover(&domain, &flags.text("discovery-srv-name"), flags.bool("insecure-discovery") && !needs_tls);
    let found = found.map_err(|reason| Failure::new(failure::ERROR, reason))?;
    if needs_tls && found.is_empty() && !domain.is_empty() {
        let reason =
            format!("{domain} has no SRV record with TLS; add one, or use plain text with --insecure-discovery");
        return Err(Failure::new(failure::ERROR, reason));
    }
    Ok(found)
}

/// Looks up a domain's client URLs the way etcd's tools do. Returns an empty list if `domain` is empty. Non-TLS URLs
/// are skipped with a warning unless `is_insecure` is set.
///
/// # Errors
/// Fails if the domain has no SRV records for either service.
pub fn discover(domain: &str, suffix: &str, is_insecure: bool) -> Result<Vec<String>, String> {
    if domain.is_empty() {
        return Ok(Vec::new());
    }
    let [secure, plain] = lookup(domain, suffix).map_err(|error| error.to_string())?;
    if let (Err(secure), Err(plain)) = (&secure, &plain) {
        return Err(format!("dns lookup errors: {secure} and {plain}"));
    }
    let mut found = Vec::new();
    for ((_, scheme), servers) in SERVICES.iter().zip([secure, plain]) {
        for Server { host, port } in servers.unwrap_or_default() {
            let endpoint = format!("{scheme}://{host}:{port}");
            if *scheme == "http" && !is_insecure {
                complain(&format!("ignoring discovered insecure endpoint {endpoint:?}"));
            } else {
                found.push(endpoint);
            }
        }
    }
    Ok(found)
}

/// Looks up both services. Runs on a separate thread, because the caller may already be inside a runtime.
fn lookup(domain: &str, suffix: &str) -> std::io::Result<[Result<Vec<Server>, LookupError>; 2]> {
    let names = SERVICES.map(|(service, _)| with_suffix(service, suffix));
    let ask = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let resolver = Resolver::system();
        Ok(names.map(|name| runtime.block_on(resolver.lookup(&name, domain))))
    };
    std::thread::scope(|scope| scope.spawn(ask).join()).expect("the lookup does not panic")
}
