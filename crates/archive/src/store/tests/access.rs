//! Credentials, authorities and proxies.

use super::server::{Server, answer};
use super::{SCHEMES, SECRET, config, open, store, variables};
use crate::store::http::Dialer;
use crate::{Objects as _, StoreConfig};

/// A token in the forms of Amazon and of Azure.
fn token(request: &str) -> String {
    let amazon = "<Response><AssumeRoleWithWebIdentityResult><Credentials><AccessKeyId>a</AccessKeyId>\
                  <SecretAccessKey>b</SecretAccessKey><SessionToken>issued</SessionToken>\
                  <Expiration>2100-01-01T00:00:00Z</Expiration></Credentials></AssumeRoleWithWebIdentityResult></Response>";
    let azure = r#"{"access_token": "issued", "expires_in": 3600}"#;
    answer(200, "", if request.starts_with("POST /tenant/oauth2") { azure } else { amazon })
}

/// Opening sends no request.
#[test]
fn missing_or_malformed_credentials_are_refused() {
    let account = ("AZURE_STORAGE_ACCOUNT", "test");
    for (scheme, given, advice) in [
        ("s3", &[("AWS_PROFILE", "admin")][..], "AWS_PROFILE"),
        (
            "s3",
            &[("AWS_ACCESS_KEY_ID", ""), ("AWS_SECRET_ACCESS_KEY", " "), ("AWS_ENDPOINT_URL", "")],
            "needs credentials",
        ),
        ("az", &[account, ("AZURE_STORAGE_KEY", "")], "needs credentials"),
        ("gs", &[("GOOGLE_APPLICATION_CREDENTIALS", "")], "--archive-credentials=instance"),
        ("gs", &[("GOOGLE_SERVICE_ACCOUNT_KEY", "\"hush\"")], "GOOGLE_SERVICE_ACCOUNT_KEY"),
        ("gs", &[("GOOGLE_BEARER_TOKEN", "Warning\nhush")], "GOOGLE_BEARER_TOKEN"),
        ("az", &[("AZURE_STORAGE_KEY", SECRET)], "AZURE_STORAGE_ACCOUNT"),
        ("az", &[account, ("AZURE_STORAGE_KEY", "hush!")], "AZURE_STORAGE_KEY"),
        ("az", &[account, ("AZURE_TENANT_ID", "<your tenant>")], "AZURE_TENANT_ID"),
        ("az", &[account, ("AZURE_CLIENT_ID", "a"), ("AZURE_TENANT_ID", "b")], "--archive-credentials=instance"),
    ] {
        let refusal = open(&config(scheme, "http://127.0.0.1"), &variables(given)).err().expect("refused");
        assert!(refusal.contains(advice) && !refusal.contains(SECRET), "{refusal}");
    }
}

#[tokio::test]
async fn a_pods_token_is_exchanged_at_a_service_with_another_authority() {
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, SECRET).expect("a token");
    let refuse = |_: &str| answer(400, "", r#"{"error": "invalid_client", "error_description": "No match"}"#);
    // A token service's 404 is no missing object.
    for (serve, denial) in
        [(token as fn(&str) -> String, None), (refuse, Some(true)), (|_| answer(404, "", ""), Some(false))]
    {
        let tokens = Server::start(serve).await;
        let server = Server::start(|request| answer(if request.contains("issued") { 404 } else { 403 }, "", "")).await;
        let given = variables(&[
            ("AWS_ROLE_ARN", "role"),
            ("AWS_WEB_IDENTITY_TOKEN_FILE", &file.path().to_string_lossy()),
            ("AWS_ENDPOINT_URL_STS", &tokens.url("https")),
            ("AWS_CA_BUNDLE", &tokens.ca_file.to_string_lossy()),
            ("AZURE_STORAGE_ACCOUNT", "test"),
            ("AZURE_CLIENT_ID", "client"),
            ("AZURE_TENANT_ID", "tenant"),
            ("AZURE_FEDERATED_TOKEN_FILE", &file.path().to_string_lossy()),
            ("AZURE_AUTHORITY_HOST", &format!("{}/", tokens.url("http"))),
        ]);
        for scheme in ["s3", "az"] {
            let config = StoreConfig { ca_file: Some(server.ca_file.clone()), ..config(scheme, &server.url("https")) };
            let error = open(&config, &given).expect("a store").get("a").await.err();
            assert_eq!(error.as_ref().map(|error| error.is_denied()), denial, "{scheme}: {error:?}");
            assert!(error.is_none_or(|error| error.0.contains(&tokens.address) && !error.0.contains(SECRET)));
            assert!(tokens.requests.lock().pop().is_some_and(|request| request.contains(SECRET)));
        }
    }
}

#[tokio::test]
async fn the_bundle_counts_for_the_store_unless_there_is_a_ca_file() {
    let (server, other) = (Server::start(|_| answer(200, "", "")).await, Server::start(token).await);
    let (mut config, bundle) = (config("s3", &server.url("https")), server.ca_file.to_string_lossy());
    store(&config, &[("AWS_CA_BUNDLE", &bundle)]).put("a", "x".into()).await.expect("written");
    config.ca_file = Some(other.ca_file.clone());
    let error = store(&config, &[("AWS_CA_BUNDLE", &bundle)]).put("a", "x".into()).await.expect_err("refused");
    assert!(error.0.contains("--archive-ca-file"), "{error}");
}

#[tokio::test]
async fn requests_go_through_the_proxy_and_only_it_gets_its_password() {
    let proxy = Server::start(|_| answer(200, "", "")).await;
    let url = format!("http://me:{SECRET}@{}", proxy.address);
    for scheme in SCHEMES {
        for (variable, endpoint, first) in [
            ("HTTPS_PROXY", "https://store.invalid", "CONNECT store.invalid:443 "),
            ("http_proxy", "http://store.invalid", "PUT http://store.invalid/backups/main"),
        ] {
            let config = StoreConfig { ca_file: Some(proxy.ca_file.clone()), ..config(scheme, endpoint) };
            store(&config, &[(variable, &url)]).put("a", "x".into()).await.expect("written");
            let seen = std::mem::take(&mut *proxy.requests.lock());
            let login = seen[0].lines().find_map(|line| line.strip_suffix(": Basic bWU6aHVzaA=="));
            assert!(login.is_some_and(|header| header.eq_ignore_ascii_case("proxy-authorization")), "{seen:?}");
            assert!(seen[0].starts_with(first), "{seen:?}");
            assert!(seen[1..].iter().all(|request| request.starts_with("PUT /") && !request.contains("Basic")));
        }
    }
}

#[tokio::test]
async fn a_closed_port_is_named_with_the_cause() {
    let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
    socket.bind(([127, 0, 0, 1], 0).into()).expect("a port");
    let address = socket.local_addr().expect("an address").to_string();
    let error = store(&config("s3", &format!("http://{address}")), &[]).get("a").await.expect_err("refused");
    assert!(error.0.starts_with(&format!("GET to {address}: Connection refused")), "{error}");
}

#[tokio::test]
async fn a_proxys_failure_names_its_variable() {
    for (status, start, advice) in [
        (407, "http://me:hush", "password"),
        (503, "me:hush", "NO_PROXY"),
        (200, "socks5://me:hush", "must have the form"),
        (200, "http://me:hush hush", "must have the form"),
    ] {
        let proxy = Server::start(move |_| answer(status, "", "")).await;
        let url = format!("{start}@{}", proxy.address);
        let store = store(&config("s3", "https://store.invalid"), &[("HTTPS_PROXY", &url)]);
        let error = store.get("a").await.expect_err("refused");
        assert!(error.0.contains("HTTPS_PROXY") && error.0.contains(advice), "{error}");
        assert!(!error.0.contains(SECRET) && !error.is_busy(), "{error}");
    }
}

/// This only chooses routes, and connects to nothing.
#[test]
fn local_and_exempt_hosts_need_no_proxy() {
    let dialer = |exempt| {
        let given = [("HTTPS_PROXY", "proxy.invalid:1"), ("HTTP_PROXY", "proxy.invalid:1"), ("NO_PROXY", exempt)];
        Dialer::new(None, None, &variables(&given)).expect("a dialer")
    };
    let is_direct = |dialer: &Dialer, url: &str| dialer.proxy(&url.parse().expect("a URL")).is_none();
    let some = dialer(".inner.invalid, 192.0.2.0/25");
    for host in ["localhost:1", "127.0.0.2", "[::1]", "169.254.0.1", "[fe80::1]", "a.inner.invalid", "192.0.2.1"] {
        assert!(is_direct(&some, &format!("https://{host}")), "{host}");
    }
    for url in ["https://a.invalid", "http://a.invalid", "https://192.0.2.200"] {
        assert!(!is_direct(&some, url) && is_direct(&dialer("*"), url), "{url}");
        assert_eq!(is_direct(&some.for_tokens(), url), url.starts_with("http:"), "{url}");
    }
}
