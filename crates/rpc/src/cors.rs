//! Controls which web pages may talk to the server: `--cors` and `--host-whitelist`.

mod guard;
mod pages;

use axum::body::Body;
use http::{HeaderMap, HeaderValue, Response, StatusCode, Uri, header};

pub use guard::refuse_page;

/// Request extension that marks a request as received over TLS.
#[derive(Clone, Copy, Debug)]
pub struct OverTls;

/// The host names allowed over plain HTTP, and the origins allowed by CORS.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AccessControl {
    /// Other sites whose pages may call this node. `*` allows all.
    pub origins: Vec<String>,
    /// Host names allowed in requests without TLS. An empty list or `*` allows all.
    pub hosts: Vec<String>,
    /// The host names in this node's client URLs. Browsers without TLS may use these, and those that `hosts` lists.
    pub advertised_hosts: Vec<String>,
}

impl AccessControl {
    /// Creates the rules for a node with these `client_urls`.
    #[must_use]
    pub fn new(origins: Vec<String>, hosts: Vec<String>, client_urls: &[String]) -> Self {
        let host = |url: &String| Some(hostname(url.split_once("://")?.1).to_owned());
        Self { origins, hosts, advertised_hosts: client_urls.iter().filter_map(host).collect() }
    }

    /// Whether the request's host name is allowed.
    pub fn admits(&self, headers: &HeaderMap, uri: &Uri) -> bool {
        let host = hostname(authority(headers, uri));
        self.hosts.is_empty() || self.hosts.iter().any(|allowed| allowed == "*" || allowed == host)
    }

    /// Whether `--cors` allows an origin.
    fn allows(&self, origin: &str) -> bool {
        self.origins.iter().any(|allowed| allowed == "*" || allowed == origin)
    }

    /// Returns an error response if the request's host name is not allowed.
    pub(crate) fn refuse_host(&self, headers: &HeaderMap, uri: &Uri) -> Option<Response<Body>> {
        if self.admits(headers, uri) {
            return None;
        }
        let host = hostname(authority(headers, uri));
        tracing::warn!(host, "rejecting HTTP request to prevent DNS rebinding attacks");
        let text = format!(
            "\netcd received your request, but the Host header was unrecognized.\n\n\
             To fix this, choose one of the following options:\n\
             - Enable TLS, then any HTTPS request will be allowed.\n\
             - Add the hostname you want to use to the whitelist in settings.\n  \
             - e.g. etcd --host-whitelist {host:?}\n\n\
             This requirement has been added to help prevent \"DNS Rebinding\" attacks (CVE-2018-5702).\n\n"
        );
        let mut response = Response::new(Body::from(text));
        *response.status_mut() = StatusCode::MISDIRECTED_REQUEST;
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
        headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        Some(response)
    }

    /// Adds the CORS headers if the requesting page may read the response.
    pub(crate) fn mark(&self, asked: &HeaderMap, response: &mut HeaderMap) {
        let origin = asked.get(header::ORIGIN);
        let allowed = if self.allows("*") {
            HeaderValue::from_static("*")
        } else {
            match origin {
                Some(origin) if self.origins.iter().any(|allowed| allowed.as_bytes() == origin.as_bytes()) => {
                    origin.clone()
                }
                _ => return,
            }
        };
        for (name, value) in [
            (header::ACCESS_CONTROL_ALLOW_HEADERS, "accept, content-type, authorization"),
            (header::ACCESS_CONTROL_ALLOW_METHODS, "POST, GET, OPTIONS, PUT, DELETE"),
        ] {
            response.insert(name, HeaderValue::from_static(value));
        }
        response.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, allowed);
    }
}

/// Returns the host name and port of a request.
fn authority<'a>(headers: &'a HeaderMap, uri: &'a Uri) -> &'a str {
    // In HTTP/2 the host is part of the request URI.
    let named = headers.get(header::HOST).and_then(|host| host.to_str().ok());
    uri.authority().map_or(named.unwrap_or_default(), |authority| authority.as_str())
}

/// Strips the port from an authority.
fn hostname(authority: &str) -> &str {
    if let Some(rest) = authority.strip_prefix('[') {
        return rest.split(']').next().unwrap_or_default();
    }
    authority.split(':').next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(name: header::HeaderName, value: &'static str) -> HeaderMap {
        HeaderMap::from_iter([(name, HeaderValue::from_static(value))])
    }

    #[test]
    fn unlisted_hosts_are_rejected() {
        let access = AccessControl { hosts: vec!["example.com".into(), "::1".into()], ..Default::default() };
        let status = |access: &AccessControl, host| {
            let refused = access.refuse_host(&headers(header::HOST, host), &Uri::from_static("/version"));
            refused.map(|response| response.status().as_u16())
        };
        assert_eq!(status(&access, "example.com:2379"), None);
        assert_eq!(status(&access, "[::1]:2379"), None);
        assert_eq!(status(&access, "evil.com:2379"), Some(421));
        assert_eq!(status(&AccessControl::default(), "evil.com"), None);
        let open = AccessControl { hosts: vec!["*".into()], ..Default::default() };
        assert_eq!(status(&open, "evil.com"), None);
        let by_target = access.refuse_host(&HeaderMap::new(), &Uri::from_static("http://evil.com:1/version"));
        assert!(by_target.is_some());
    }

    #[test]
    fn only_allowed_origins_get_cors_headers() {
        let allowed = |access: &AccessControl, origin| {
            let mut response = HeaderMap::new();
            access.mark(&headers(header::ORIGIN, origin), &mut response);
            response.get(header::ACCESS_CONTROL_ALLOW_ORIGIN).map(|value| value.to_str().expect("text").to_owned())
        };
        let some = AccessControl { origins: vec!["http://a".into()], ..Default::default() };
        let all = AccessControl { origins: vec!["*".into()], ..Default::default() };
        assert_eq!(allowed(&all, "http://b").as_deref(), Some("*"));
        assert_eq!(allowed(&AccessControl::default(), "http://b"), None);
        assert_eq!(allowed(&some, "http://a").as_deref(), Some("http://a"));
        assert_eq!(allowed(&some, "http://b"), None);
    }
}
