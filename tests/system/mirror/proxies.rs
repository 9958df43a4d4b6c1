//! `etcd grpc-proxy start` and `etcd gateway start`, through a link named `etcd`.

use std::path::Path;
use std::process::Stdio;

use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use tailwater_client::{Client, TlsFiles};
use tailwater_testkit::{PATIENCE, async_command, free_port, until};
use tailwater_tests::cluster::Mirrored;
use tailwater_tests::{Kind, program};
use tailwater_transport::{LinkConfig, fetch_text};
use tokio::process::Child;

use crate::mirror::support::*;

/// Starts a proxy in `home`, and returns it with its address.
fn start(home: &Path, arguments: &[&str]) -> (Child, String) {
    let link = home.join("etcd");
    std::os::unix::fs::symlink(std::fs::canonicalize(program(Kind::Tailwater).unwrap()).unwrap(), &link).unwrap();
    let address = format!("127.0.0.1:{}", free_port());
    let mut command = async_command(link);
    command.current_dir(home).args(arguments).args(["--listen-addr", &address]).stderr(Stdio::null());
    (command.kill_on_drop(true).spawn().unwrap(), address)
}

/// Writes `ca.pem`, and a certificate for 127.0.0.1 in `cert.pem` and `key.pem`.
fn write_certificates(home: &Path) -> TlsFiles {
    let (mut authority, authority_key) = (CertificateParams::new(Vec::new()).unwrap(), KeyPair::generate().unwrap());
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    authority.distinguished_name.push(rcgen::DnType::CommonName, "authority");
    let (ca, key) = (authority.self_signed(&authority_key).unwrap(), KeyPair::generate().unwrap());
    let params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
    let cert = params.signed_by(&key, &Issuer::new(authority, authority_key)).unwrap();
    let write = |name: &str, text: String| {
        std::fs::write(home.join(name), text).unwrap();
        Some(home.join(name))
    };
    let (ca_file, cert_file) = (write("ca.pem", ca.pem()), write("cert.pem", cert.pem()));
    TlsFiles { ca_file, cert_file, key_file: write("key.pem", key.serialize_pem()) }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_grpc_proxy_mirrors_an_etcd_that_requires_certificates() {
    let Some(_turn) = turn("grpc-proxy").await else { return };
    let home = tempfile::tempdir().unwrap();
    let files = write_certificates(home.path());
    let (secure, path) = (format!("127.0.0.1:{}", free_port()), home.path().display());
    let flags = [
        format!("--listen-client-urls=https://{secure}"),
        format!("--cert-file={path}/cert.pem"),
        format!("--key-file={path}/key.pem"),
        format!("--trusted-ca-file={path}/ca.pem"),
        "--client-cert-auth".to_owned(),
    ];
    let mut etcd = Mirrored::new_etcd(1, &flags.each_ref().map(String::as_str)).await.unwrap();
    etcd.launch(0).unwrap();
    let metrics_url = format!("http://127.0.0.1:{}", free_port());
    let given = ["--cacert=ca.pem", "--cert=cert.pem", "--key=key.pem", "--metrics-addr", &metrics_url];
    let (_proxy, address) =
        start(home.path(), &[&["grpc-proxy", "start", "--endpoints", &secure][..], &given].concat());
    let (front, direct) = (client([format!("http://{address}")]), Client::builder([format!("https://{secure}")]));
    until("the proxy serves", async || front.range(everything()).await.is_ok()).await;
    write_every_kind(&front, "through").await;
    assert_equal(&front, &direct.tls(files).build().unwrap()).await;
    assert!(home.path().join("default.proxy/IDENTITY").exists());

    let page = async |url: &str, path: &str| fetch_text(url, path, PATIENCE, &LinkConfig::default()).await;
    for url in [&format!("http://{address}"), &metrics_url] {
        let (etcds, own) = (page(url, "/metrics").await.unwrap(), page(url, "/proxy/metrics").await.unwrap());
        assert!(etcds.contains("etcd_server_has_leader 1") && !etcds.contains("tailwater_"), "{etcds}");
        assert!(own.contains("tailwater_mirror_problem"), "{own}");
        assert!(page(url, "/proxy/health?serializable=true").await.unwrap().contains(r#""health":"true""#));
    }
    etcd.kill(0).unwrap();
    assert!(page(&metrics_url, "/metrics").await.unwrap_err().to_string().contains("500"));
    page(&metrics_url, "/proxy/metrics").await.unwrap();
    etcd.finish();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_gateway_skips_an_endpoint_that_is_down() {
    let Some(_turn) = turn("gateway").await else { return };
    let (etcd, home) = (start_etcd(1, QUICK).await, tempfile::tempdir().unwrap());
    let endpoints = format!("--endpoints=127.0.0.1:{},{}", free_port(), etcd.url(0));
    let (_gateway, address) = start(home.path(), &["gateway", "start", &endpoints]);
    let connect = || client([format!("http://{address}")]);
    until("the gateway serves", async || connect().range(everything()).await.is_ok()).await;
    // A write is never retried, so each of these connections must reach the etcd.
    for revision in 2..6 {
        assert_eq!(put(&connect(), "k", "").await, revision);
    }
    etcd.finish();
}
