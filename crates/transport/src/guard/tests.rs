use axum::routing::post;
use http_body_util::BodyExt as _;
use tailwater_api::peer as wire;
use tailwater_api::peer::founding_server::{Founding, FoundingServer};
use tailwater_consensus::first_start::{Standing, State};
use tailwater_model::Member;
use tailwater_tls::Door;

use super::*;
use crate::{Directory, PassKey, PeerPort, StandingService};

const CLUSTER_ID: u64 = 7;
const OWN_URL: &str = "http://192.0.2.1:2380";
const RAFT: &str = "/tailwater.peer.v1.Peer/Exchange";

struct Facts {
    need: ClientsNeed,
    knows_auth: bool,
    holders: Holders,
    urls: Vec<String>,
}

impl GuardedNode for Arc<Mutex<Facts>> {
    fn clients_need(&self) -> ClientsNeed {
        self.lock().need
    }

    fn knows_auth(&self) -> bool {
        self.lock().knows_auth
    }

    fn certificate_holders(&self) -> Holders {
        self.lock().holders
    }

    fn registered(&self) -> Vec<Registered> {
        self.lock().urls.iter().map(|url| Registered { cluster_id: CLUSTER_ID, url: url.clone() }).collect()
    }

    fn own_urls(&self) -> Vec<String> {
        vec![OWN_URL.into()]
    }

    fn explain(&self, lack: Lack) -> String {
        format!("{lack:?}")
    }
}

/// A port with auth on. Each of its paths echoes the request.
struct Port {
    guard: Guard,
    facts: Arc<Mutex<Facts>>,
}

impl Port {
    fn new(urls: &[&str]) -> Self {
        let urls = urls.iter().map(|&url| url.to_owned()).collect();
        let facts = Facts { need: ClientsNeed::More, knows_auth: true, holders: Holders::Clients, urls };
        let facts = Arc::new(Mutex::new(facts));
        Self { guard: Guard::new(facts.clone(), LinkConfig::default(), Handle::current()), facts }
    }

    fn visitor(&self, has_certificate: bool) -> Option<Visitor> {
        self.guard.visitor(([192, 0, 2, 9], 4000).into(), has_certificate)
    }

    /// Returns the response's body, or the text of the refusal.
    async fn call(&self, path: &str, has_certificate: bool, pass: Option<Pass>) -> Result<Body, String> {
        let mut request = Request::post(path).header("content-type", "application/grpc");
        if let Some((pass, headers)) = pass.zip(request.headers_mut()) {
            pass.write(headers);
        }
        let frames = futures_util::stream::repeat_with(|| Ok::<_, Status>("frame"));
        let request = request.body(Body::from_stream(frames)).expect("a request");
        let router = Router::new().fallback(post(|body: Body| async { body }));
        let response = self.visitor(has_certificate).expect("it needs a check").serve(request, router).await;
        match Status::from_header_map(response.headers()) {
            Some(refusal) => Err(refusal.message().trim_start_matches(NO_CREDENTIAL).trim_start_matches(", ").into()),
            None => Ok(response.into_body()),
        }
    }

    async fn refusal(&self, pass: Option<Pass>) -> Option<String> {
        self.call(FOLLOW, false, pass).await.err()
    }
}

fn serve(port: PeerPort) -> String {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    listener.set_nonblocking(true).expect("a socket");
    let url = format!("http://{}", listener.local_addr().expect("bound"));
    tokio::spawn(port.into_server().serve(listener, Door::plain()));
    url
}

/// Starts a member that lists others at `peer_urls`. Returns its URL and key.
fn member(cluster_id: u64, peer_urls: Vec<String>) -> (String, PassKey) {
    let (key, directory) = (PassKey::random(), Arc::new(Directory::new(cluster_id)));
    directory.set_members(&[Member { peer_urls, ..Member::default() }]);
    let state = State::Member { is_caught_up: true };
    let standing = move || Standing { name: "m".into(), disk: 1, cluster_id, state, founders: Vec::new() };
    let service = StandingService::new(standing).with_passes(key.clone(), directory);
    (serve(PeerPort::without_group("").add_service(service.into_server())), key)
}

/// A member of 0.6.0, until it is upgraded.
struct OlderMember(Arc<AtomicBool>);

#[tonic::async_trait]
impl Founding for OlderMember {
    async fn ask(&self, _: tonic::Request<wire::StandingRequest>) -> Result<tonic::Response<wire::Standing>, Status> {
        let passes = self.0.load(Ordering::Relaxed).then(wire::Passes::default);
        Ok(wire::Standing { cluster_id: CLUSTER_ID, passes, ..Default::default() }.into())
    }
}

async fn goes_on(stream: &mut Body) -> bool {
    stream.frame().await.is_some_and(|frame| frame.is_ok_and(|frame| frame.is_data()))
}

#[tokio::test(start_paused = true)]
async fn a_caller_needs_what_would_give_it_all_rights_as_a_client() {
    let port = Port::new(&[]);
    for (need, without, with) in [
        (ClientsNeed::Nothing, None, None),
        (ClientsNeed::Certificate, Some("Certificate"), None),
        (ClientsNeed::More, Some("Certificate"), Some("NodeCertificate")),
    ] {
        port.facts.lock().need = need;
        for path in [FOLLOW, RAFT, "/tailwater.tail.v1.Tail/Later"] {
            assert_eq!(port.call(path, false, None).await.err().as_deref(), without, "{need:?}");
            assert_eq!(port.call(path, true, None).await.err().as_deref(), with, "{need:?}");
        }
        assert!(port.call("/tailwater.peer.v1.Founding/Ask", false, None).await.is_ok());
    }
}

#[tokio::test]
async fn local_callers_and_certificates_of_nodes_need_no_check() {
    let port = Port::new(&[]);
    port.facts.lock().holders = Holders::Nodes;
    assert!(port.visitor(true).is_none() && port.visitor(false).is_some());
    for local in ["127.0.0.6:1", "[::1]:1", "0.0.0.1:0"] {
        assert!(port.guard.visitor(local.parse().expect("an address"), false).is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn only_raft_is_served_until_the_node_knows_whether_auth_is_on() {
    let port = Port::new(&[]);
    port.facts.lock().need = ClientsNeed::Nothing;
    port.facts.lock().knows_auth = false;
    assert_eq!(port.refusal(None).await.as_deref(), Some(STARTING));
    assert!(port.call(RAFT, false, None).await.is_ok());
}

#[tokio::test]
async fn a_pass_counts_only_at_its_url_and_from_a_registered_member() {
    let [(url, key), (other_url, other_key)] = [CLUSTER_ID, 8].map(|cluster_id| member(cluster_id, Vec::new()));
    let port = Port::new(&[&url, &other_url]);
    assert_eq!(port.refusal(Some(key.pass_for(OWN_URL))).await, None);
    port.facts.lock().urls.retain(|registered| *registered != url);
    port.guard.review();
    assert_eq!(port.refusal(Some(key.pass_for(OWN_URL))).await.as_deref(), Some("Confirmation"));

    port.guard.expect_cell(CLUSTER_ID, &[url]);
    assert_eq!(port.refusal(Some(key.pass_for(OWN_URL))).await, None);
    let wrong =
        [key.pass_for("http://192.0.2.9:2380"), other_key.pass_for(OWN_URL), PassKey::random().pass_for(OWN_URL)];
    for refusal in futures_util::future::join_all(wrong.map(|pass| port.refusal(Some(pass)))).await {
        assert_eq!(refusal.as_deref(), Some("Confirmation"));
    }
}

#[tokio::test]
async fn a_member_counts_before_this_node_has_heard_of_it() {
    let (new_url, new_key) = member(CLUSTER_ID, Vec::new());
    let (url, _) = member(CLUSTER_ID, vec![new_url]);
    assert_eq!(Port::new(&[&url]).refusal(Some(new_key.pass_for(OWN_URL))).await, None);
}

#[tokio::test]
async fn enabling_auth_ends_the_streams_of_strangers_only() {
    let (url, key) = member(CLUSTER_ID, Vec::new());
    let port = Port::new(&[&url]);
    port.facts.lock().need = ClientsNeed::Nothing;
    let mut of_member = port.call(RAFT, false, Some(key.pass_for(OWN_URL))).await.expect("the port is open");
    let mut of_stranger = port.call(FOLLOW, false, None).await.expect("the port is open");
    assert!(goes_on(&mut of_member).await && goes_on(&mut of_stranger).await);
    port.facts.lock().need = ClientsNeed::More;
    assert!(goes_on(&mut of_member).await && !goes_on(&mut of_stranger).await);
}

#[tokio::test]
async fn the_port_is_open_until_the_last_member_is_upgraded() {
    let is_upgraded = Arc::new(AtomicBool::new(false));
    let url = serve(PeerPort::without_group("").add_service(FoundingServer::new(OlderMember(is_upgraded.clone()))));
    let port = Port::new(&[&url]);
    // A pass makes the call wait longer for the answer.
    let pass = PassKey::random().pass_for(OWN_URL);
    let mut stream = port.call(FOLLOW, false, Some(pass)).await.expect("the older member's port is open too");
    assert!(goes_on(&mut stream).await && port.refusal(None).await.is_none());
    is_upgraded.store(true, Ordering::Relaxed);
    while port.guard.has_unguarded_member() {
        port.guard.review();
        tokio::time::sleep(PAUSE).await;
    }
    assert!(!goes_on(&mut stream).await && port.refusal(None).await.is_some());
}
