//! Tests certificates at a gateway: its own, and those of its clients.

use tailwater_api::authpb;
use tailwater_api::etcdserverpb::auth_client::AuthClient;
use tailwater_api::etcdserverpb::kv_client::KvClient;
use tailwater_api::etcdserverpb::watch_client::WatchClient;
use tailwater_api::v3lockpb::{LockRequest, lock_client::LockClient};
use tailwater_testkit::until;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_stream::StreamExt as _;
use tonic::{Code, Request};

use super::*;

/// A member, and the one authority of all nodes and clients.
struct Site {
    member: Server,
    peer: String,
    authority: Authority,
    node: Files,
    home: tempfile::TempDir,
}

impl Site {
    fn start() -> Self {
        let home = tempfile::tempdir().unwrap();
        let authority = Authority::new(home.path(), "ca");
        // A replica that took the gateway for the client would allow everything.
        let node = authority.sign("node", &Wanted { common_name: "root", ..NODE });
        let peer = format!("http://127.0.0.1:{}", free_port());
        Self {
            member: start_at((free_port(), &peer), home.path(), &authority, &node, &[]),
            peer,
            authority,
            node,
            home,
        }
    }

    fn spawn(&self, own: &Files, more: &[&str]) -> Server {
        let port = free_port();
        let mut arguments = vec![
            "serve".to_owned(),
            format!("--upstream={}", self.peer),
            format!("--listen-client-urls=https://127.0.0.1:{port}"),
            format!("--advertise-client-urls=https://127.0.0.1:{port}"),
            flag("cert-file", &own.cert),
            flag("key-file", &own.key),
            flag("trusted-ca-file", &self.authority.file()),
            "--client-cert-auth".to_owned(),
        ];
        arguments.extend(more.iter().map(|&flag| flag.to_owned()));
        Server::spawn(port, self.home.path().join(format!("log-{port}")), &arguments)
    }

    fn add(&self, more: &[&str]) -> Server {
        let mut server = self.spawn(&self.node, more);
        server.wait_ready();
        server
    }

    fn user(&self, common_name: &str) -> ClientTls {
        let own = self.authority.sign(&format!("user-{common_name}"), &Wanted { common_name, ..CLIENT });
        self.authority.client(Some(&own))
    }

    /// Alice may use the keys from `a` to before `c`.
    async fn enable_auth(&self) {
        let mut auth = AuthClient::new(connect(self.member.port, &self.user("root")).await.unwrap());
        for name in ["root", "alice"] {
            let options = Some(authpb::UserAddOptions { no_password: true });
            auth.user_add(pb::AuthUserAddRequest { name: name.into(), options, ..Default::default() }).await.unwrap();
            auth.role_add(pb::AuthRoleAddRequest { name: name.into() }).await.unwrap();
            auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: name.into(), role: name.into() }).await.unwrap();
        }
        let perm_type = authpb::permission::Type::Readwrite.into();
        let perm = Some(authpb::Permission { perm_type, key: "a".into(), range_end: "c".into() });
        auth.role_grant_permission(pb::AuthRoleGrantPermissionRequest { name: "alice".into(), perm }).await.unwrap();
        auth.auth_enable(pb::AuthEnableRequest {}).await.unwrap();
    }
}

async fn http(port: u16, tls: &ClientTls, line: &str, headers: &str, body: &str) -> std::io::Result<String> {
    let mut stream = tailwater_tls::dial("127.0.0.1", port, Some(tls), Protocol::Http1).await?;
    let head = format!("{line} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\ncontent-length: {}", body.len());
    stream.write_all(format!("{head}\r\n{headers}\r\n{body}").as_bytes()).await?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).await.ok();
    Ok(String::from_utf8_lossy(&answer).into_owned())
}

type Headers<'a> = &'a [(&'static str, &'a str)];

fn with<T>(headers: Headers<'_>, message: T) -> Request<T> {
    let mut request = Request::new(message);
    for (name, value) in headers {
        request.metadata_mut().append(*name, value.parse().unwrap());
    }
    request
}

/// Whether a put, a get, a watch and a lock of `key` succeed.
async fn allowed(channel: &Channel, headers: Headers<'_>, key: &'static str) -> [bool; 4] {
    let mut kv = KvClient::new(channel.clone());
    let put = kv.put(with(headers, pb::PutRequest { key: key.into(), ..Default::default() })).await;
    let get = kv.range(with(headers, pb::RangeRequest { key: key.into(), ..Default::default() })).await;
    let create = pb::WatchCreateRequest { key: key.into(), ..Default::default() };
    let request = pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) };
    let requests = with(headers, tokio_stream::once(request).chain(tokio_stream::pending()));
    let watch = async { WatchClient::new(channel.clone()).watch(requests).await?.into_inner().message().await }.await;
    let lock = LockClient::new(channel.clone()).lock(with(headers, LockRequest { name: key.into(), lease: 0 })).await;
    if let Ok(held) = &lock {
        kv.delete_range(pb::DeleteRangeRequest { key: held.get_ref().key.to_vec().into(), ..Default::default() })
            .await
            .unwrap();
    }
    [put.is_ok(), get.is_ok(), matches!(watch, Ok(Some(first)) if !first.canceled), lock.is_ok()]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_passes_through_a_gateway_and_headers_gain_nothing() {
    let site = Site::start();
    site.enable_auth().await;
    // Without tokens, this fanout can only pass the name on. The gateway sends it all calls but reads of other keys.
    let fanout = site.add(&["--roles=fanout,gateway", "--prefixes=a,x", "--auth-token="]);
    let gateway = site.add(&["--roles=gateway"]);
    let (alice, nameless) = (site.user("alice"), site.user(""));
    let (root, proxied) = (("tailwater-cell-client", "cm9vdA"), ("grpcgateway-accept", "tailwater"));
    let signature = "A".repeat(43);
    let claims: [Headers<'_>; 7] = [
        &[],
        &[root],
        &[root, root, proxied],
        &[root, ("tailwater-client-signature", "")],
        &[root, ("tailwater-client-signature", &signature), proxied],
        &[root, ("tailwater-cell", "/0")],
        &[root, ("grpc-encoding", "identity")],
    ];
    for (name, port) in [("member", site.member.port), ("fanout", fanout.port), ("gateway", gateway.port)] {
        let channel = connect(port, &alice).await.unwrap();
        for key in ["a", "b"] {
            until(&format!("alice may use {key} at the {name}"), async || {
                allowed(&channel, &[], key).await == [true; 4]
            })
            .await;
        }
        for (client, headers) in [&alice, &nameless].into_iter().flat_map(|client| claims.map(|claim| (client, claim)))
        {
            let channel = connect(port, client).await.unwrap();
            for key in ["x", "y"] {
                assert_eq!(allowed(&channel, headers, key).await, [false; 4], "{key} at the {name} with {headers:?}");
            }
            let lines: String =
                headers.iter().map(|(name, value)| format!("grpc-metadata-{name}: {value}\r\n")).collect();
            let answer = http(port, client, "POST /v3/kv/put", &lines, r#"{"key":"eA=="}"#).await.unwrap();
            assert!(answer.starts_with("HTTP/1.1 4") || answer.starts_with("HTTP/1.1 503"), "{name}: {answer}");
        }
        let ignore = "tailwater-ignore-certificate: true\r\n";
        let answer = http(port, &alice, "POST /v3/kv/put", ignore, r#"{"key":"YQ=="}"#).await.unwrap();
        assert!(answer.contains("user name is empty"), "a certificate is no login at the {name}: {answer}");
        let status = http(port, &alice, "GET /status", "", "").await.unwrap();
        assert!(status.starts_with("HTTP/1.1 200") && !status.contains("secret"), "{status}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_certificate_of_a_json_call_is_audited_but_names_no_user() {
    let site = Site::start();
    site.enable_auth().await;
    let path = site.home.path().join("audit");
    let _fanout = site.add(&["--roles=fanout,gateway", &flag("audit-log", &path)]);
    let (gateway, alice) = (site.add(&["--roles=gateway"]), site.user("alice"));
    until("the fanout has denied a read", async || {
        let answer = http(gateway.port, &alice, "POST /v3/kv/range", "", r#"{"key":"YQ=="}"#).await.unwrap();
        assert!(!answer.starts_with("HTTP/1.1 200"), "{answer}");
        std::fs::read_to_string(&path).unwrap().contains("KV/Range")
    })
    .await;
    let text = std::fs::read_to_string(&path).unwrap();
    assert!(text.contains(r#""certificate":"alice""#) && !text.contains(r#""user""#), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_is_never_anonymous_after_a_replica_restarts() {
    let site = Site::start();
    site.enable_auth().await;
    let gateway = site.add(&["--roles=gateway"]);
    let mut kv = KvClient::new(connect(gateway.port, &site.user("alice")).await.unwrap());
    let port = site.member.port;
    drop(site.member);
    let _member = start_at((port, &site.peer), site.home.path(), &site.authority, &site.node, &[]);
    let is_written = async || {
        let answer = kv.put(pb::PutRequest { key: "a".into(), ..Default::default() }).await;
        answer
            .inspect_err(|status| {
                assert!(status.code() == Code::Unavailable && !status.message().contains("signature"), "{status}")
            })
            .is_ok()
    };
    until("the gateway has the new secret", is_written).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_whose_certificate_is_refused_is_unready_and_says_why() {
    let site = Site::start();
    let own = site.authority.sign("front", &Wanted { usages: &[ExtendedKeyUsagePurpose::ServerAuth], ..NODE });
    let (mut gateway, alice) = (site.spawn(&own, &["--roles=gateway"]), site.user("alice"));
    let is_explained = |text: &str| text.contains("front.crt; set --client-cert-file");
    let says_why = async || {
        let answer = http(gateway.port, &alice, "GET /readyz", "", "").await.unwrap_or_default();
        assert!(!answer.starts_with("HTTP/1.1 200"), "{answer}");
        is_explained(&answer) && put(gateway.port, &alice, "a").await.is_err_and(|error| is_explained(&error))
    };
    until("probes and calls get the reason", says_why).await;
    assert!(gateway.log().contains("failed to open a TLS connection to a replica"), "{}", gateway.log());
    own.become_like(&site.node);
    gateway.wait_ready();
    assert_eq!(put(gateway.port, &alice, "a").await, Ok(2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_gateway_notices_that_a_restarted_replica_refuses_it() {
    let site = Site::start();
    let (gateway, list) = (site.add(&["--roles=gateway"]), site.home.path().join("crl"));
    std::fs::write(&list, site.authority.revoke(NODE.serial)).unwrap();
    let (port, more) = (site.member.port, [flag("client-crl-file", &list)]);
    drop(site.member);
    let _member = start_at((port, &site.peer), site.home.path(), &site.authority, &site.node, &more);
    let says_why = async || crate::support::get(gateway.metrics_port, "/readyz").body.contains("revoked");
    until("the gateway is unready", says_why).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_and_nodes_learn_why_their_certificate_is_refused() {
    let mut site = Site::start();
    let old = site.authority.sign("old", &Wanted { days: (-3, -1), ..NODE });
    let reason = format!(
        "expired certificate; check the dates of our certificate and its authorities. We present {}",
        old.cert.display()
    );
    site.peer = format!("https://127.0.0.1:{}", site.member.port);
    let files = [flag("cacert", &site.authority.file()), flag("cert", &old.cert), flag("key", &old.key)];
    for words in ["put a b", "get a", "status", "snapshot save file"] {
        let mut command = command(env!("CARGO_BIN_EXE_tailwater"));
        command.args(words.split(' ')).args(["--endpoints", &site.peer]).args(&files).current_dir(site.home.path());
        // On a busy machine, the search for the reason may run out of time.
        until(words, async || String::from_utf8_lossy(&command.output().unwrap().stderr).contains(&reason)).await;
    }
    let peer = [
        flag("peer-trusted-ca-file", &site.authority.file()),
        flag("peer-cert-file", &old.cert),
        flag("peer-key-file", &old.key),
    ];
    let gateway = site.spawn(&site.node, &["--roles=gateway", &peer[0], &peer[1], &peer[2]]);
    until("the gateway logs the reason", async || gateway.log().contains(&reason)).await;
    assert!(gateway.log().contains("that verify this certificate will reject it"), "{}", gateway.log());
}

#[test]
fn a_file_of_the_wrong_kind_is_blamed_on_the_right_flag() {
    let site = Site::start();
    let list = flag("client-crl-file", &site.authority.file());
    let no_key = Files { key: site.node.cert.clone(), ..site.node.clone() };
    for (own, more, blamed) in
        [(&site.node, list.as_str(), "--client-crl-file: "), (&no_key, "--name=g", "--key-file: ")]
    {
        let gateway = site.spawn(own, &["--roles=gateway", more]);
        tailwater_testkit::wait_until(blamed, || gateway.log().contains(blamed));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_without_a_ca_file_passes_on_no_user() {
    let site = Site::start();
    site.enable_auth().await;
    let (port, public) = (free_port(), Authority::new(site.home.path(), "public"));
    let system = site.home.path().join("system.crt");
    std::fs::write(&system, [site.authority.file(), public.file()].map(|file| std::fs::read(file).unwrap()).concat())
        .unwrap();
    let arguments = [
        "serve".to_owned(),
        "--roles=gateway".to_owned(),
        format!("--upstream={}", site.peer),
        format!("--listen-client-urls=https://127.0.0.1:{port}"),
        format!("--advertise-client-urls=https://127.0.0.1:{port}"),
        flag("cert-file", &site.node.cert),
        flag("key-file", &site.node.key),
        "--client-cert-auth".to_owned(),
        "--allow-unsafe=open-clients".to_owned(),
    ];
    let variable = format!("export SSL_CERT_FILE='{}'", system.display());
    let mut gateway = Server::spawn_limited(&variable, port, site.home.path().join("gateway"), &arguments);
    gateway.wait_ready();
    let stranger = site.authority.client(Some(&public.sign("stranger", &CLIENT)));
    let error = put(port, &stranger, "a").await.unwrap_err();
    assert!(error.contains("user name is empty"), "{error}");
    let status = crate::support::command(&format!("status --endpoints=http://127.0.0.1:{}", gateway.metrics_port));
    assert!(status.as_ref().unwrap().contains("\nallowed as unsafe: open-clients at default\n"), "{status:?}");
}

#[test]
fn a_founding_member_learns_why_its_certificate_is_refused() {
    let home = tempfile::tempdir().unwrap();
    let authority = Authority::new(home.path(), "ca");
    let peers = [(); 2].map(|()| format!("https://127.0.0.1:{}", free_port()));
    let start = |at: usize, own: Files| {
        let (port, dir) = (free_port(), home.path().join(format!("m{at}")));
        let mut arguments = crate::support::serve_flags(port, &dir);
        arguments.extend([
            format!("--name=m{at}"),
            format!("--listen-peer-urls={}", peers[at]),
            format!("--initial-advertise-peer-urls={}", peers[at]),
            format!("--initial-cluster=m0={},m1={}", peers[0], peers[1]),
            flag("peer-cert-file", &own.cert),
            flag("peer-key-file", &own.key),
            flag("peer-trusted-ca-file", &authority.file()),
        ]);
        Server::spawn(port, dir.with_extension("log"), &arguments)
    };
    let _other = start(0, authority.sign("node", &NODE));
    let own = authority.sign("server", &Wanted { usages: &[ExtendedKeyUsagePurpose::ServerAuth], ..NODE });
    start(1, own.clone()).wait_for(&format!("We present {}", own.cert.display()));
}
