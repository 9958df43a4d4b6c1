//! What a node believes of each header that only a node may send.

use parking_lot::Mutex;
use prost::Message as _;
use tailwater_api::errors::BAD_SIGNATURE;
use tailwater_api::etcdserverpb as pb;
use tailwater_rpc::call::{call_of, refusal, with_prefix};
use tailwater_rpc::call_notes::{self, CallNote};
use tailwater_rpc::forwarded::{self, SIGNATURE};
use tailwater_rpc::identity::PeerIdentity;
use tailwater_rpc::marks::KNOWS_FORWARDER;
use tailwater_rpc::methods::Method;
use tailwater_rpc::origin::{REMOTE, ShownCertificate, name_peer};
use tailwater_rpc::request_id::TO_SETTLE;
use tailwater_rpc::status::Code;
use tailwater_service::answer::framed;
use tailwater_service::server::tenants::{AuditLevel, Auditor, CallRecord};

use super::*;

const CONNECTED: &str = "10.0.0.1:1";
const CLAIMED: &str = "10.0.0.2:2";

#[derive(Default)]
struct Records(Mutex<Vec<CallRecord>>);

impl Auditor for Records {
    fn level(&self) -> AuditLevel {
        AuditLevel::All
    }

    fn wants(&self, _: &CallRecord) -> bool {
        true
    }

    fn is_blocked(&self) -> bool {
        false
    }

    fn write(&self, call: &CallRecord) {
        self.0.lock().push(call.clone());
    }
}

fn address(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

/// Builds a call on a connection with the certificate "own". It claims another address, and a JSON client's certificate.
fn request(path: &'static str, sent: Sent, body: bytes::Bytes) -> Request<Body> {
    let (mut head, body) = call_of(path, body.into()).into_parts();
    name_peer(&mut head.headers, address(CLAIMED));
    head.extensions.insert(ShownCertificate("browser".into()));
    ShownCertificate::pass_on(&mut head);
    head.extensions.clear();
    head.extensions.insert(PeerIdentity { common_name: Some("own".into()) });
    let mut request = Request::from_parts(head, body);
    sent.write(&mut request);
    request
}

fn put(sent: Sent) -> Request<Body> {
    let put = pb::PutRequest { key: "key".into(), ..Default::default() }.encode_to_vec();
    let has_id = sent.id == Id::Proven && sent.mark == Mark::PositionAndProof;
    request(Method::Put.path(), sent, if has_id { request_id::frame(&put) } else { with_prefix(&put) })
}

/// Returns what a new node records of the call, and the floor that it has afterwards.
async fn believed(fanout: &Fanout, request: Request<Body>) -> (Option<CallRecord>, Revision) {
    let (entry, records) = (entry(fanout, None), Arc::new(Records::default()));
    entry.server().audit_with(records.clone());
    entry.clone().serve(address(CONNECTED), request).await;
    (records.0.lock().pop(), entry.server().seen().get())
}

/// Returns the record of a put at a node that serves it itself. With several cells, that needs a routing header.
async fn record_of(sent: Sent) -> CallRecord {
    let layout = if sent.routing == Routing::Proven { Layout::Cells } else { Layout::Alone };
    let (fanout, _dir) = fanout(layout, false).await;
    let (record, _) = believed(&fanout, put(sent)).await;
    fanout.stop();
    record.unwrap()
}

#[tokio::test]
async fn only_a_node_can_name_a_clients_address_or_a_json_clients_certificate() {
    let rows = [
        (CLIENT, CONNECTED, None),
        (Sent { mark: Mark::Proof, ..CLIENT }, CONNECTED, None),
        (UNPROVEN, CONNECTED, None),
        (Sent { name: Name::Signed, routing: Routing::Proven, ..UNPROVEN }, CONNECTED, None),
        (NODE, CLAIMED, Some("browser")),
    ];
    for (sent, remote, certificate) in rows {
        let record = record_of(sent).await;
        assert_eq!((record.remote, record.shown_certificate.as_deref()), (address(remote), certificate), "{sent:?}");
    }
}

#[tokio::test]
async fn a_users_name_needs_a_signature_or_a_routing_header() {
    // The certificate of a connection that carries forwarded calls is the forwarding node's.
    for (base, otherwise) in [(CLIENT, "own"), (UNPROVEN, ""), (NODE, "")] {
        let rows = [
            (Name::None, Routing::None, otherwise),
            (Name::Unsigned, Routing::None, otherwise),
            (Name::Guessed, Routing::None, otherwise),
            (Name::Signed, Routing::None, "root"),
            (Name::None, Routing::Proven, otherwise),
            (Name::Unsigned, Routing::Proven, "root"),
        ];
        for (name, routing, user) in rows {
            let sent = Sent { name, routing, ..base };
            assert_eq!(record_of(sent).await.certificate, user, "{sent:?}");
        }
    }
}

#[tokio::test]
async fn only_the_tables_secret_raises_the_floor() {
    let (fanout, _dir) = fanout(Layout::Cells, false).await;
    for base in [CLIENT, UNPROVEN, NODE] {
        let (record, floor) = believed(&fanout, put(Sent { routing: Routing::Guessed, ..base })).await;
        assert!(record.is_none() && floor < FLOOR, "{base:?}");
        assert_eq!(believed(&fanout, put(Sent { routing: Routing::Proven, ..base })).await.1, FLOOR, "{base:?}");
    }
    fanout.stop();
}

#[tokio::test]
async fn only_a_node_can_propose_or_settle_a_write_by_its_id() {
    let (fanout, _dir) = fanout(Layout::Alone, false).await;
    let refused = Fault::Other(Code::Unavailable, BAD_SIGNATURE.into());
    // Without a leader, the error shows what the node has tried.
    let rows = [
        (NODE, TO_PROPOSE, Fault::NoLeader),
        (Sent { id: Id::InBatch, ..NODE }, TO_PROPOSE, Fault::no_effect()),
        (Sent { id: Id::Proven, ..NODE }, TO_PROPOSE, Fault::no_effect()),
        (Sent { id: Id::Proven, ..NODE }, TO_SETTLE, tailwater_plane::ProposeError::LeaderChanged.into()),
        (Sent { id: Id::Guessed, ..NODE }, TO_PROPOSE, refused.clone()),
        (Sent { id: Id::Guessed, ..NODE }, TO_SETTLE, refused.clone()),
        (Sent { id: Id::Proven, ..UNPROVEN }, TO_SETTLE, refused),
        (Sent { id: Id::Proven, ..CLIENT }, TO_PROPOSE, Fault::NoLeader),
        (Sent { id: Id::Proven, ..CLIENT }, TO_SETTLE, Fault::NoLeader),
    ];
    for (sent, header, expected) in rows {
        let mut request = put(sent);
        if let Some(proof) = request.headers_mut().remove(TO_PROPOSE) {
            request.headers_mut().insert(&header, proof);
        }
        let fault = fault_of(&entry(&fanout, None).serve(anywhere(), request).await).unwrap();
        assert_eq!(fault.status(), expected.status(), "{sent:?} {header}");
    }
    fanout.stop();
}

#[tokio::test]
async fn only_a_nodes_watch_stream_may_swap_watches_after_its_token_has_expired() {
    let (fanout, _dir) = fanout(Layout::Alone, false).await;
    for (sent, may_swap) in [(CLIENT, false), (UNPROVEN, false), (NODE, true)] {
        let response =
            entry(&fanout, None).serve(anywhere(), request(Method::Watch.path(), sent, bytes::Bytes::new())).await;
        assert_eq!((fault_of(&response), response.headers().contains_key(KNOWS_FORWARDER)), (None, may_swap));
    }
    fanout.stop();
}

#[tokio::test]
async fn only_a_node_can_send_a_note_and_a_name_in_it_needs_a_signature() {
    let (fanout, _dir) = fanout(Layout::Alone, true).await;
    let note = framed(&CallNote { method: Method::Lock.path().into(), ..CallNote::default() });
    let rows = [
        (CLIENT, Some(Code::PermissionDenied)),
        (UNPROVEN, Some(Code::PermissionDenied)),
        (Sent { name: Name::Guessed, ..NODE }, Some(Code::Unavailable)),
        (Sent { name: Name::Signed, ..NODE }, None),
        (NODE, None),
    ];
    for (sent, code) in rows {
        let response = entry(&fanout, None).serve(anywhere(), request(call_notes::PATH, sent, note.clone())).await;
        assert_eq!(fault_of(&response).map(|fault| fault.status().0), code, "{sent:?}");
    }
    fanout.stop();
}

#[tokio::test]
async fn only_a_call_with_a_routing_header_can_consult_a_cell() {
    let (fanout, _dir) = fanout(Layout::Cells, false).await;
    let consult = async |sent| {
        let request = request(Method::Consult.path(), sent, with_prefix(&[]));
        fault_of(&entry(&fanout, None).serve(anywhere(), request).await).map(|fault| fault.status().0)
    };
    // A node that sends no routing header lacks the table, and is told to ask another cell.
    for (base, code) in [(CLIENT, Code::PermissionDenied), (UNPROVEN, Code::Unavailable), (NODE, Code::Unavailable)] {
        assert_eq!(consult(base).await, Some(code), "{base:?}");
        assert_eq!(consult(Sent { routing: Routing::Proven, ..base }).await, None);
    }
    fanout.stop();
}

#[tokio::test]
async fn a_gateway_replaces_what_its_client_claims() {
    let (forwarder, passed_on) = (Forwarder::new(1 << 20, None), Arc::new(Mutex::new(None)));
    let replica = passed_on.clone();
    forwarder.add_served(1, move |request| {
        *replica.lock() = Some(request.into_parts().0);
        Box::pin(std::future::ready(refusal(&Fault::NoLeader)))
    });
    let sent = Sent { name: Name::Signed, routing: Routing::Proven, ..CLIENT };
    forwarder.clone().call(address(CONNECTED), put(sent)).await;
    let headers = passed_on.lock().take().unwrap().headers;
    let origin = Origin::named(&headers);
    assert_eq!(SocketAddr::from((origin.ip(), origin.peer.port())), address(CONNECTED));
    assert_eq!(headers.get_all(REMOTE).iter().count(), 1);
    // This is "own" in base64.
    assert_eq!(headers[forwarded::CLIENT], "b3du");
    assert!(!headers.contains_key(SIGNATURE) && !headers.contains_key(ROUTING_HEADER));
}
