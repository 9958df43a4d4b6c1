//! Tells this node's own pages, and programs, from the pages of other sites.
//!
//! A page can set most headers, so the rules rest on what a browser does whatever the page wants:
//!
//! * It sends `Origin` with every websocket and every method but GET and HEAD, and whenever another site could read the
//!   response.
//! * It sends `Sec-Fetch-*` only to HTTPS URLs and to localhost. A page can't set these headers.
//! * It sends `Accept-Language`. A page can change that header, but not remove it.
//!
//! Over plain HTTP, another site can point its own host name at this node (DNS rebinding). The browser then takes the
//! node for that site. So a browser without TLS must call the node by a name that no other site controls.

use std::net::IpAddr;

use http::header::{ACCEPT_LANGUAGE, ORIGIN, USER_AGENT};
use http::{HeaderMap, HeaderName, Method, Request};

use super::{AccessControl, authority, hostname};
use crate::json::websocket;

const FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
const FETCH_MODE: HeaderName = HeaderName::from_static("sec-fetch-mode");
/// These paths show no data, and some monitors ask for them with a browser's headers.
const PROBES: [&str; 4] = ["/health", "/livez", "/readyz", "/version"];

impl AccessControl {
    /// Whether a request comes from a program, from this node's own pages, or from a site in `--cors`. Every listener
    /// must ask this before it looks at the path or the content type.
    pub fn admits_page<B>(&self, request: &Request<B>) -> bool {
        let origin = request.headers().get(ORIGIN).map(|origin| String::from_utf8_lossy(origin.as_bytes()));
        match origin.filter(|origin| has_browser_form(origin)) {
            Some(origin) => self.allows(&origin) || self.is_own_origin(&origin, request),
            None => request.method() != Method::GET || self.allows("*") || self.admits_get(request),
        }
    }

    fn is_own_origin<B>(&self, origin: &str, request: &Request<B>) -> bool {
        let headers = request.headers();
        // This holds whatever a proxy has done to `Host`.
        if text(headers, FETCH_SITE) == "same-origin" {
            return true;
        }
        let called = authority(headers, request.uri());
        let Some((scheme, _)) = origin.split_once("://").filter(|(_, site)| site.eq_ignore_ascii_case(called)) else {
            return false;
        };
        let may_be_rebound = match (scheme == "https", websocket::is_asked(headers)) {
            // A page with TLS can't open a websocket without it, but it can send a form.
            (true, true) => false,
            (true, false) => is_browser_without_tls(headers),
            // Some websocket libraries derive an origin from the URL. No page can change a websocket's user agent.
            (false, true) => is_browser_without_tls(headers) || text(headers, USER_AGENT).starts_with("Mozilla/"),
            (false, false) => true,
        };
        !may_be_rebound || self.is_own_host(hostname(called))
    }

    /// Judges a GET request without an origin.
    fn admits_get<B>(&self, request: &Request<B>) -> bool {
        let headers = request.headers();
        if matches!(text(headers, FETCH_SITE), "cross-site" | "same-site") {
            // Other sites may link to the pages.
            return text(headers, FETCH_MODE) == "navigate";
        }
        let called = authority(headers, request.uri());
        !is_browser_without_tls(headers)
            || self.is_own_host(hostname(called))
            || self.allows(&format!("http://{called}"))
            || PROBES.iter().any(|probe| request.uri().path().starts_with(probe))
    }

    fn is_own_host(&self, host: &str) -> bool {
        let mut names = self.advertised_hosts.iter().chain(&self.hosts).filter(|name| *name != "*");
        host.parse::<IpAddr>().is_ok()
            || host.rsplit('.').next() == Some("localhost")
            || names.any(|name| name.eq_ignore_ascii_case(host))
    }
}

/// Whether a browser could have written this origin. Programs also send URLs with a path, or use the header for their
/// own purposes.
fn has_browser_form(origin: &str) -> bool {
    origin == "null" || origin.split_once("://").is_some_and(|(_, site)| !site.contains('/'))
}

/// Node.js sends `Accept-Language` too, but always with `Sec-Fetch-Mode`.
fn is_browser_without_tls(headers: &HeaderMap) -> bool {
    headers.contains_key(ACCEPT_LANGUAGE) && !headers.contains_key(FETCH_MODE)
}

fn text(headers: &HeaderMap, name: HeaderName) -> &str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Requests that only `--cors` can allow. Each has a method, a URL and headers.
    const FOREIGN: &[&str] = &[
        "POST http://localhost:2379/ | origin: https://other.example",
        "POST http://localhost:2379/ | origin: https://other.example | content-type: application/grpc",
        "POST http://localhost:2379/ | origin: http://localhost:3000 | sec-fetch-site: same-site",
        "POST http://localhost:2379/ | origin: null",
        "POST http://localhost:2379/ | origin: file://",
        "OPTIONS http://localhost:2379/ | origin: https://other.example",
        "GET http://localhost:2379/ | origin: https://other.example | upgrade: websocket",
        "GET http://localhost:2379/ui/events | sec-fetch-site: cross-site | sec-fetch-mode: no-cors",
        // These sites have pointed their name at the node.
        "POST http://other.example/ | origin: http://other.example",
        "POST http://localhost.other.example/ | origin: http://localhost.other.example",
        "POST http://other.example:2379/ | origin: https://other.example:2379 | accept-language: en",
        "GET http://other.example/ | origin: http://other.example | upgrade: websocket | accept-language: en",
        "GET http://other.example/ | origin: http://other.example | upgrade: websocket | user-agent: Mozilla/5.0",
        "GET http://other.example/status | accept-language: | user-agent: curl",
    ];
    const OWN_PAGES: &[&str] = &[
        "POST http://localhost:2379/ | origin: http://localhost:2379",
        "POST http://[::1]:2379/ | origin: http://[::1]:2379",
        "POST http://node.example/ | origin: http://node.example",
        "GET http://10.0.0.1:2379/status | accept-language: en",
        "GET http://node.example:2381/status | accept-language: en",
        "GET http://localhost:2379/ui | sec-fetch-site: cross-site | sec-fetch-mode: navigate",
        // These have passed a proxy that ends TLS.
        "POST http://upstream/ | origin: https://proxy.example | sec-fetch-site: same-origin",
        "GET http://upstream/status | accept-language: en | sec-fetch-site: same-origin | sec-fetch-mode: cors",
        "GET http://proxy.example/ | origin: https://proxy.example | upgrade: websocket | accept-language: en",
    ];
    const PROGRAMS: &[&str] = &[
        "POST http://any.example/ | user-agent: Mozilla/5.0 PowerShell/7 | accept-language: en",
        "POST http://any.example/ | origin: billing | content-type: application/grpc",
        "GET http://any.example/status | user-agent: Mozilla/5.0 PowerShell/7",
        "GET http://any.example/status | accept-language: * | sec-fetch-mode: cors",
        "GET http://any.example/readyz | accept-language: en",
        "GET http://any.example:2379/ | origin: http://any.example:2379 | upgrade: websocket",
        "GET http://any.example:2379/ | origin: http://localhost/ | upgrade: websocket",
    ];

    fn admits(access: &AccessControl, line: &str) -> bool {
        let mut parts = line.split(" | ");
        let (method, url) = parts.next().and_then(|start| start.split_once(' ')).expect("a method and a URL");
        let mut request = Request::builder().method(method).uri(url);
        for (name, value) in parts.filter_map(|header| header.split_once(':')) {
            request = request.header(name, value.trim());
        }
        access.admits_page(&request.body(()).expect("a valid request"))
    }

    #[test]
    fn only_the_pages_of_other_sites_need_a_flag() {
        let (hosts, advertised_hosts) = (vec!["*".into()], vec!["node.example".into()]);
        let default = AccessControl { origins: Vec::new(), hosts, advertised_hosts };
        let open = AccessControl { origins: vec!["*".into()], ..default.clone() };
        for line in FOREIGN {
            assert!(!admits(&default, line) && admits(&open, line), "{line}");
        }
        for line in OWN_PAGES.iter().chain(PROGRAMS) {
            assert!(admits(&default, line), "{line}");
        }
    }

    #[test]
    fn either_flag_makes_a_host_name_known() {
        for access in [
            AccessControl { origins: vec!["http://a.example:1".into()], ..Default::default() },
            AccessControl { hosts: vec!["a.example".into()], ..Default::default() },
        ] {
            for (site, is_known) in [("http://a.example:1", true), ("http://b.example:1", false)] {
                assert_eq!(admits(&access, &format!("GET {site}/ui | accept-language: en")), is_known);
                assert_eq!(admits(&access, &format!("POST {site}/ | origin: {site}")), is_known);
            }
        }
    }
}
