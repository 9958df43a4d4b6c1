//! Assembles each page into a single response, with a content security policy that allows only the page's own script
//! and style.

use std::sync::LazyLock;

use axum::body::Body;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{HeaderValue, Response, header};
use sha2::{Digest as _, Sha256};

use super::set;
use crate::runbook;

/// The cluster page.
pub(super) static CLUSTER: LazyLock<Page> = LazyLock::new(|| {
    Page::new(
        include_str!("page.html"),
        &[include_str!("common.css"), include_str!("page.css")],
        &[include_str!("common.js"), include_str!("health.js"), include_str!("fold.js"), include_str!("page.js")],
    )
});

/// The key browser. It reads keys through the JSON API like any other client, so it needs no separate access check.
pub(super) static KEYS: LazyLock<Page> = LazyLock::new(|| {
    Page::new(
        include_str!("keys/page.html"),
        &[include_str!("common.css"), include_str!("keys/forms.css"), include_str!("keys/page.css")],
        &[
            include_str!("common.js"),
            include_str!("keys/bytes.js"),
            include_str!("keys/value.js"),
            include_str!("keys/api.js"),
            include_str!("keys/list.js"),
            include_str!("keys/entry.js"),
            include_str!("keys/live.js"),
            include_str!("keys/login.js"),
            include_str!("keys/main.js"),
        ],
    )
});

/// The usage page, which shows the busiest clients and the largest prefixes. It also uses the JSON API.
pub(super) static USAGE: LazyLock<Page> = LazyLock::new(|| {
    Page::new(
        include_str!("usage/page.html"),
        &[include_str!("common.css"), include_str!("keys/forms.css"), include_str!("usage/page.css")],
        &[
            include_str!("common.js"),
            include_str!("keys/bytes.js"),
            include_str!("keys/api.js"),
            include_str!("keys/login.js"),
            include_str!("usage/treemap.js"),
            include_str!("usage/main.js"),
        ],
    )
});

/// The runbook, which needs no script.
pub(super) static RUNBOOK: LazyLock<Page> = LazyLock::new(|| {
    let frame = include_str!("runbook/page.html").replace("/* manual */", runbook::MANUAL_DIRECTORY);
    let html = frame.replace("/* runbook */", &runbook::render());
    Page::new(&html, &[include_str!("common.css"), include_str!("runbook/page.css")], &[])
});

pub(super) struct Page {
    html: Bytes,
    policy: HeaderValue,
}

impl Page {
    /// Inserts the styles and scripts at the placeholder comments in `html`. They are concatenated in order and share
    /// one scope.
    fn new(html: &str, styles: &[&str], programs: &[&str]) -> Self {
        let style = styles.concat();
        let program = programs.concat();
        let hash = |text: &str| STANDARD.encode(Sha256::digest(text));
        // The Trusted Types directives make the browser reject any attempt to insert a string as HTML.
        let policy = format!(
            "default-src 'none'; script-src 'sha256-{}'; style-src 'sha256-{}'; img-src data:; connect-src 'self'; \
             base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; \
             trusted-types 'none'",
            hash(&program),
            hash(&style)
        );
        let html = html.replace("/* style */", &style).replace("/* program */", &program);
        Self { html: html.into(), policy: HeaderValue::try_from(policy).expect("ASCII") }
    }

    pub(super) fn response(&self) -> Response<Body> {
        let mut response = Response::new(Body::from(self.html.clone()));
        response.headers_mut().insert(header::CONTENT_SECURITY_POLICY, self.policy.clone());
        set(&mut response, header::CONTENT_TYPE, "text/html; charset=utf-8");
        // Don't cache: the page is small and must match the running version.
        set(&mut response, header::CACHE_CONTROL, "no-store");
        set(&mut response, header::X_CONTENT_TYPE_OPTIONS, "nosniff");
        // With `no-referrer`, some browsers send `Origin: null` with the page's own calls.
        set(&mut response, header::REFERRER_POLICY, "same-origin");
        response
    }
}
