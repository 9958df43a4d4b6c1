//! Parses the URLs that this process listens on and advertises.

use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::path::PathBuf;

use tailwater_text::list;
use tailwater_tls::{TlsConfig, socket_path};

use crate::flags::Flags;
use crate::roles::Roles;

/// Default URL for clients.
pub(crate) const CLIENT_URL_DEFAULT: &str = "http://localhost:2379";
/// Default URL for other nodes.
const PEER_URL_DEFAULT: &str = "http://localhost:2380";

/// Name of the flag that sets the peer listeners.
pub const PEER_FLAG: &str = "listen-peer-urls";

/// A listen address and its schemes. A port that appears in both an http: and an https: URL serves both.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listen {
    /// The flag that this address came from.
    pub flag: &'static str,
    /// What the listener binds.
    pub place: Place,
    /// The URL as given, without its scheme.
    pub(crate) authority: String,
    /// The host as given, or `localhost` for a Unix socket.
    pub(crate) host: String,
    /// Whether it serves connections without TLS.
    pub is_plain: bool,
    /// Whether it serves connections with TLS.
    pub is_secure: bool,
    /// Whether other processes may listen on the same port.
    pub reuses_port: bool,
}

/// An address that a listener can bind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Place {
    /// A TCP port.
    Port(SocketAddr),
    /// A Unix socket.
    Socket(PathBuf),
}

impl Listen {
    /// Whether other machines can connect to this address.
    pub fn is_reachable(&self) -> bool {
        matches!(self.place, Place::Port(address) if !address.ip().to_canonical().is_loopback())
    }

    /// Whether they can do so without a certificate.
    pub(crate) fn admits_strangers(&self, tls: &TlsConfig) -> bool {
        self.is_reachable() && (self.is_plain || !tls.wants_client_certificates())
    }

    /// Returns the URL of this address, with or without TLS.
    pub fn url(&self, is_secure: bool) -> String {
        let scheme = match (&self.place, is_secure) {
            (Place::Port(_), false) => "http",
            (Place::Port(_), true) => "https",
            (Place::Socket(_), false) => "unix",
            (Place::Socket(_), true) => "unixs",
        };
        format!("{scheme}://{}", self.authority)
    }
}

/// The URLs that this node listens on and advertises.
pub(crate) struct Urls {
    /// The client URLs to listen on, comma-separated as in the flag. Empty means no listener.
    pub(crate) listen_clients: String,
    pub(crate) client_urls: Vec<String>,
    pub(crate) first_client_url: Option<String>,
    pub(crate) listen_peers: String,
    pub(crate) peer_urls: Vec<String>,
}

impl Urls {
    /// # Errors
    /// Fails if a URL flag is invalid. The message names the flag.
    pub(crate) fn from_flags(roles: Roles, flags: &Flags) -> Result<Self, String> {
        let or = |given: &Option<String>, default: &str| given.clone().unwrap_or_else(|| default.to_owned());
        let listen_clients =
            or(&flags.listen_client_urls, if roles.serves_clients() { CLIENT_URL_DEFAULT } else { "" });
        let client_urls = match &flags.advertise_client_urls {
            Some(text) => {
                parse("advertise-client-urls", &list::items(text).map(with_brackets).collect::<Vec<_>>().join(","))?
            }
            None if !roles.serves_clients() => Vec::new(),
            None if listen_clients == CLIENT_URL_DEFAULT => vec![listen_clients.clone()],
            None => {
                return Err("--advertise-client-urls is required when --listen-client-urls is set explicitly".into());
            }
        };
        let mut given = list::items(flags.advertise_client_urls.as_deref().unwrap_or_default())
            .map(|url| with_small_scheme(&with_brackets(url)));
        let first_client_url = given.find(|url| socket_path(url).is_none()).or_else(|| client_urls.first().cloned());
        let peer_default = if roles.is_member() { PEER_URL_DEFAULT } else { "" };
        let listen_peers = or(&flags.listen_peer_urls, peer_default);
        if !roles.is_member() && listen_peers.is_empty() && flags.initial_advertise_peer_urls.is_some() {
            return Err("--initial-advertise-peer-urls can't be used without --listen-peer-urls on a fanout".into());
        }
        let advertised = if roles.is_member() {
            or(&flags.initial_advertise_peer_urls, PEER_URL_DEFAULT)
        } else {
            or(&flags.initial_advertise_peer_urls, &listen_peers)
        };
        let peer_urls =
            if advertised.is_empty() { Vec::new() } else { parse("initial-advertise-peer-urls", &advertised)? };
        Ok(Self { listen_clients, client_urls, first_client_url, listen_peers, peer_urls })
    }
}

/// Converts a URL's scheme to lowercase.
pub(crate) fn with_small_scheme(url: &str) -> String {
    url.split_once("://").map_or_else(|| url.to_owned(), |(scheme, rest)| format!("{}://{rest}", scheme.to_lowercase()))
}

/// Puts brackets around an IPv6 address that is followed by a port. Kubernetes fills in `http://$(POD_IP):2379` without
/// them, and a manifest can't know which kind of address its pods will get.
fn with_brackets(url: &str) -> String {
    let bracketed = || {
        let (scheme, authority) = url.split_once("://").filter(|_| socket_path(url).is_none())?;
        let (host, port) = authority.rsplit_once(':')?;
        host.parse::<Ipv6Addr>().is_ok().then(|| format!("{scheme}://[{host}]:{port}"))
    };
    bracketed().unwrap_or_else(|| url.to_owned())
}

/// Parses an http: or https: URL without a path. Returns whether it uses TLS, and its host and port. An IPv6 address
/// must be in brackets.
pub fn authority(url: &str) -> Option<(bool, &str)> {
    let (is_secure, authority) = match (url.strip_prefix("http://"), url.strip_prefix("https://")) {
        (Some(authority), _) => (false, authority),
        (None, Some(authority)) => (true, authority),
        (None, None) => return None,
    };
    let (host, port) = authority.rsplit_once(':')?;
    let is_bracketed = host.starts_with('[') && host.ends_with(']');
    let is_host = !host.is_empty() && (is_bracketed || !host.contains(':'));
    (is_host && port.parse::<u16>().is_ok()).then_some((is_secure, authority))
}

/// Parses a comma-separated list of URLs and sorts it.
///
/// # Errors
/// Fails if a URL is invalid. The message names the flag.
pub fn parse(flag: &str, text: &str) -> Result<Vec<String>, String> {
    let mut urls: Vec<String> = list::items(text).map(with_small_scheme).collect();
    for url in &urls {
        if socket_path(url).is_some() {
            continue;
        }
        if !url.starts_with("http://") && !url.starts_with("https://") {
            return Err(format!("--{flag}: {url:?} must begin with http:// or https://, or unix:// for a socket"));
        }
        if authority(url).is_none() && url.matches(':').count() > 2 && !url.contains('[') {
            return Err(format!(
                "--{flag}: {url:?} needs brackets around its IPv6 address, as in http://[fd00::1]:2379"
            ));
        }
        if authority(url).is_none() {
            return Err(format!(
                "--{flag}: {url:?} must name a host and a port and no path, as in http://10.0.0.1:2379"
            ));
        }
    }
    urls.sort();
    Ok(urls)
}

/// Parses listen URLs and resolves their host names. An empty string means no listeners.
///
/// # Errors
/// Fails if a URL is not a valid listen address. The message names the flag.
pub(crate) fn listens(flag: &'static str, text: &str) -> Result<Vec<Listen>, String> {
    let mut found = Vec::<Listen>::new();
    if text.is_empty() {
        return Ok(found);
    }
    for url in parse(flag, text)? {
        if let Some((path, is_secure)) = socket_path(&url) {
            let place = Place::Socket(path.into());
            if found.iter().any(|listen| listen.place == place) {
                return Err(format!(
                    "--{flag}: {path:?} is named twice; a socket can use only one scheme, unix:// or unixs://"
                ));
            }
            let authority = path.to_owned();
            let host = "localhost".to_owned();
            found.push(Listen { flag, place, authority, host, is_plain: !is_secure, is_secure, reuses_port: false });
            continue;
        }
        let (is_secure, authority) = authority(&url).expect("just checked");
        let mut resolved = resolve(authority)
            .map_err(|error| format!("--{flag}: {url:?}: {error}; specify an address of this machine"))?;
        // A name may resolve to both IPv4 and IPv6. Like etcd, use only one address and prefer IPv4.
        resolved.sort_by_key(SocketAddr::is_ipv6);
        let Some(address) = resolved.first().copied() else { continue };
        let host = authority.rsplit_once(':').map_or(authority, |(host, _)| host);
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        let is_there = |listen: &&mut Listen| matches!(listen.place, Place::Port(known) if is_same(known, address));
        match found.iter_mut().find(is_there) {
            Some(listen) if is_secure => listen.is_secure = true,
            Some(listen) => listen.is_plain = true,
            None => found.push(Listen {
                flag,
                place: Place::Port(address),
                authority: authority.to_owned(),
                host,
                is_plain: !is_secure,
                is_secure,
                reuses_port: false,
            }),
        }
    }
    Ok(found)
}

/// Whether two addresses refer to the same port. `0.0.0.0` and `[::]` both mean all addresses of the machine.
fn is_same(one: SocketAddr, other: SocketAddr) -> bool {
    one == other || one.port() == other.port() && one.ip().is_unspecified() && other.ip().is_unspecified()
}

/// Whether two sorted lists of URLs are equal or resolve to the same addresses. May block on DNS lookups.
pub fn lead_to_same(one: &[String], other: &[String]) -> bool {
    if one == other {
        return true;
    }
    let places = |url: &String| {
        let (is_secure, authority) = authority(url)?;
        Some((is_secure, resolve(authority).ok()?))
    };
    let is_same = |one: &String, other: &String| match (places(one), places(other)) {
        (Some(one), Some(other)) => one.0 == other.0 && one.1.iter().any(|address| other.1.contains(address)),
        _ => false,
    };
    let leads_to_each =
        |from: &[String], to: &[String]| from.iter().all(|one| to.iter().any(|other| is_same(one, other)));
    one.len() == other.len() && leads_to_each(one, other) && leads_to_each(other, one)
}

fn resolve(authority: &str) -> io::Result<Vec<SocketAddr>> {
    let loopback = |authority: &str| {
        let (host, port) = authority.rsplit_once(':')?;
        Some(SocketAddr::new(tailwater_tls::loopback(host)?, port.parse().ok()?))
    };
    match (authority.to_socket_addrs(), loopback(authority)) {
        (Err(_), Some(address)) => Ok(vec![address]),
        (resolved, _) => Ok(resolved?.collect()),
    }
}

/// Returns the first IP address in `urls` that other machines can reach. Host names are skipped, as in etcd.
pub(crate) fn first_routed_address(urls: &[String]) -> Option<IpAddr> {
    let addresses =
        urls.iter().filter_map(|url| tailwater_tls::Target::of(url)?.authority().parse::<SocketAddr>().ok());
    addresses.map(|address| address.ip()).find(|address| !address.is_loopback() && !address.is_unspecified())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_with_two_schemes_serves_both() {
        let listens = listens("f", "https://127.0.0.1:1,http://127.0.0.1:1,https://127.0.0.1:2").expect("valid");
        let seen: Vec<_> =
            listens.iter().map(|listen| (listen.url(listen.is_secure), listen.is_plain, listen.is_secure)).collect();
        let expected =
            [("https://127.0.0.1:1".to_owned(), true, true), ("https://127.0.0.1:2".to_owned(), false, true)];
        assert_eq!(seen, expected);
        assert_eq!(listens[0].host, "127.0.0.1");
    }

    #[test]
    fn wildcard_addresses_share_one_listener() {
        assert_eq!(listens("f", "http://0.0.0.0:1,https://[::]:1,http://[::]:2").expect("valid").len(), 2);
    }

    #[test]
    fn a_socket_has_a_path_and_one_scheme() {
        let found = listens("f", "unix:///run/a.sock,unixs://localhost:1").expect("valid");
        let urls: Vec<_> = found.iter().map(|listen| listen.url(listen.is_secure)).collect();
        assert_eq!(urls, ["unix:///run/a.sock", "unixs://localhost:1"]);
        let error = listens("f", "unix:///a,unixs:///a").expect_err("both");
        assert!(error.contains("named twice"), "{error}");
    }

    #[test]
    fn host_name_matches_its_ip_address() {
        let same = |one: &[&str], other: &[&str]| {
            let urls = |texts: &[&str]| texts.iter().map(|&text| text.to_owned()).collect::<Vec<_>>();
            lead_to_same(&urls(one), &urls(other))
        };
        assert!(same(&["http://localhost:1"], &["http://127.0.0.1:1"]));
        assert!(same(&["http://127.0.0.1:1", "http://localhost:2"], &["http://127.0.0.1:2", "http://localhost:1"]));
        assert!(same(&["http://name.invalid:1"], &["http://name.invalid:1"]), "nobody has to look it up");
        for other in ["http://127.0.0.1:2", "https://127.0.0.1:1", "http://127.0.0.2:1", "http://name.invalid:1"] {
            assert!(!same(&["http://localhost:1"], &[other]), "{other}");
        }
        assert!(!same(&["http://localhost:1"], &["http://127.0.0.1:1", "http://127.0.0.1:2"]));
    }

    #[test]
    fn a_scheme_may_have_capital_letters() {
        assert_eq!(parse("f", "HTTP://Host:1").expect("valid"), ["http://Host:1"]);
    }

    #[test]
    fn an_ipv6_address_needs_brackets() {
        assert_eq!(parse("f", "http://[fd00::2]:1").expect("valid"), ["http://[fd00::2]:1"]);
        let error = parse("f", "http://fd00::2:1").expect_err("ambiguous");
        assert!(error.starts_with("--f: \"http://fd00::2:1\" needs brackets"), "{error}");
    }

    #[test]
    fn the_address_of_a_pod_gets_its_brackets() {
        assert_eq!(with_brackets("https://fd00::2:2379"), "https://[fd00::2]:2379");
        assert_eq!(with_brackets("http://fd00:1:2:3:4:5:6:7:2379"), "http://[fd00:1:2:3:4:5:6:7]:2379");
        for same in ["http://10.0.0.1:1", "http://[fd00::2]:1", "http://name:1", "http://fd00::2", "unix://::1:1"] {
            assert_eq!(with_brackets(same), same);
        }
    }

    #[test]
    fn other_urls_are_refused() {
        for bad in ["", "127.0.0.1:1", "ftp://h:1", "http://h", "http://:1", "https://h:1/x", "http://h:1,"] {
            assert!(parse("f", bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn the_source_address_is_the_first_that_others_can_reach() {
        let urls = ["http://127.0.0.1:1", "http://name:1", "unix://a", "https://[2001:db8::1]:1", "http://192.0.2.1:1"];
        let urls = urls.map(str::to_owned);
        assert_eq!(first_routed_address(&urls), "2001:db8::1".parse().ok());
        assert_eq!(first_routed_address(&urls[..3]), None);
    }
}
