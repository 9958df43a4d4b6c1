//! Redirects requests to the canonical form of their path, as etcd's server does: `//health` becomes `/health`.

use axum::body::Body;
use http::{HeaderValue, Method, Response, StatusCode, Uri, header};

/// Returns a redirect to the canonical path, or `None` if the path is already canonical.
pub fn redirect(method: &Method, uri: &Uri) -> Option<Response<Body>> {
    let path = clean(uri.path()).filter(|_| *method != Method::CONNECT)?;
    let place = uri.query().map_or_else(|| path.clone(), |query| format!("{path}?{query}"));
    // The text comes from a request line, so it is a valid header value.
    let location = HeaderValue::from_bytes(place.as_bytes()).ok()?;
    let shows_link = [Method::GET, Method::HEAD].contains(method);
    let link = format!("<a href=\"{}\">Temporary Redirect</a>.\n\n", escaped(&place));
    let mut response = Response::new(if shows_link { Body::from(link) } else { Body::empty() });
    *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
    response.headers_mut().insert(header::LOCATION, location);
    if shows_link {
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
    }
    Some(response)
}

/// Removes empty, `.` and `..` segments. Returns `None` if the path doesn't change.
fn clean(path: &str) -> Option<String> {
    if path == "/v3" {
        return Some("/v3/".into());
    }
    if !path.starts_with('/') || !path.contains("//") && !path.contains("/.") {
        return None;
    }
    let mut parts = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    let mut cleaned = format!("/{}", parts.join("/"));
    if path.ends_with('/') && cleaned != "/" {
        cleaned.push('/');
    }
    (cleaned != path).then_some(cleaned)
}

fn escaped(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for letter in text.chars() {
        match letter {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '"' => out.push_str("&#34;"),
            '\'' => out.push_str("&#39;"),
            letter => out.push(letter),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_cleaned_as_in_go() {
        for (path, cleaned) in [
            ("//health", "/health"),
            ("/v3//kv/range", "/v3/kv/range"),
            ("/v3/../health", "/health"),
            ("/../..//a/./b/", "/a/b/"),
            ("//", "/"),
            ("/v3", "/v3/"),
            // Never redirect to another host.
            ("//example.com/x", "/example.com/x"),
        ] {
            assert_eq!(clean(path).as_deref(), Some(cleaned), "{path}");
        }
        for path in ["/", "/health", "/v3/kv/range/", "/.well-known/x", "/a..b", "*"] {
            assert_eq!(clean(path), None, "{path}");
        }
    }

    #[test]
    fn redirects_keep_the_query_and_escape_html() {
        let uri = Uri::from_static("//x?a='&b=1");
        let Some(answer) = redirect(&Method::GET, &uri) else { panic!("sent elsewhere") };
        assert_eq!(answer.headers()["location"], "/x?a='&b=1");
        assert_eq!(escaped("\"'&<>"), "&#34;&#39;&amp;&lt;&gt;");
    }

    #[test]
    fn a_path_that_is_not_ascii_is_redirected() {
        let uri = "//zürich".parse().expect("a path");
        let answer = redirect(&Method::GET, &uri).expect("a redirect");
        assert_eq!(answer.headers()["location"].as_bytes(), "/zürich".as_bytes());
    }
}
