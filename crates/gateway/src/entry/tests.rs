//! Sends calls with and without the headers of nodes to each kind of node.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::net::SocketAddr;
use std::sync::Arc;

use axum::body::Body;
use http::{HeaderValue, Request, Response};
use tailwater_api::cells::{Cell, Detached, Table};
use tailwater_api::write::RequestId;
use tailwater_fanout::Fanout;
use tailwater_model::{AuthFacts, CellTable, Fact, ForwardingSecret, Revision};
use tailwater_plane::route::Step;
use tailwater_rpc::answers::status_of;
use tailwater_rpc::forwarded::{NameKey, name_client};
use tailwater_rpc::identity::PROXIED;
use tailwater_rpc::origin::Origin;
use tailwater_rpc::position::{POSITION_MIN, Place};
use tailwater_rpc::request_id::{self, TO_PROPOSE};
use tailwater_rpc::routing_header::{ROUTING_HEADER, RoutingHeaders};
use tailwater_rpc::status::Fault;
use tailwater_service::server::{NoMembers, ServerParts};

use super::Entry;
use crate::route::Forwarder;

mod claims;
mod parts;
mod ways;

use parts::{Leaderless, config, fanout_with_facts};

/// The secret of the node that is called. It also serves as the secret of the table of cells.
const SECRET: &str = "secret";
const GUESS: &str = "guess";
const FLOOR: Revision = Revision(70);

/// How a call says that a node has forwarded it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mark {
    Nothing,
    /// The proof alone, as in the calls that a lock makes for a forwarded call.
    Proof,
    PositionAndGuess,
    PositionAndProof,
}

/// How a call gives its write a request ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Id {
    None,
    Proven,
    Guessed,
    InBatch,
}

/// How a call names the user of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Name {
    None,
    Unsigned,
    Signed,
    Guessed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Routing {
    None,
    Proven,
    Guessed,
}

/// What the headers of a call claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Sent {
    mark: Mark,
    id: Id,
    name: Name,
    routing: Routing,
}

/// The table of cells that a node has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Layout {
    Alone,
    Cells,
    Moved,
    Detached,
}

const CLIENT: Sent = Sent { mark: Mark::Nothing, id: Id::None, name: Name::None, routing: Routing::None };
const UNPROVEN: Sent = Sent { mark: Mark::PositionAndGuess, ..CLIENT };
const NODE: Sent = Sent { mark: Mark::PositionAndProof, ..CLIENT };

impl Sent {
    fn write(self, request: &mut Request<Body>) {
        let id = RequestId { number: 7, ..RequestId::default() };
        if self.id == Id::InBatch {
            request.extensions_mut().insert(Step::SendWithId(id));
        }
        let headers = request.headers_mut();
        if matches!(self.mark, Mark::PositionAndGuess | Mark::PositionAndProof) {
            headers.insert(POSITION_MIN, Place::default().to_header());
        }
        if self.mark != Mark::Nothing {
            headers.insert(PROXIED, key(self.mark != Mark::PositionAndGuess).proof);
        }
        if self.id != Id::None {
            request_id::put(headers, id);
        }
        if matches!(self.id, Id::Proven | Id::Guessed) {
            headers.insert(TO_PROPOSE, key(self.id == Id::Proven).proof);
        }
        if self.name != Name::None {
            name_client(headers, Some("root"));
        }
        if matches!(self.name, Name::Signed | Name::Guessed) {
            key(self.name == Name::Signed).sign(headers);
        }
        let made = |secret| RoutingHeaders::new(&table(Layout::Cells, secret)).make(FLOOR);
        match self.routing {
            Routing::None => None,
            Routing::Proven => headers.insert(ROUTING_HEADER, made(SECRET)),
            Routing::Guessed => headers.insert(ROUTING_HEADER, made(GUESS)),
        };
    }
}

fn key(is_right: bool) -> NameKey {
    NameKey::new(&ForwardingSecret(if is_right { SECRET } else { GUESS }.into())).unwrap()
}

fn table(layout: Layout, secret: &'static str) -> CellTable {
    let detached = if layout == Layout::Detached { Detached::Restored } else { Detached::Attached };
    let table = Table {
        cells: vec![Cell { cluster_id: config().cluster_id, ..Cell::default() }],
        secret: secret.into(),
        step: (layout == Layout::Moved).into(),
        detached: detached.into(),
        ..Table::default()
    };
    CellTable::new(table).unwrap()
}

/// The directory must outlive the fanout.
async fn fanout(layout: Layout, has_auth: bool) -> (Fanout, tempfile::TempDir) {
    let mut facts = vec![Fact::Auth(AuthFacts { enabled: has_auth, revision: 1, ..AuthFacts::default() })];
    facts.extend((layout != Layout::Alone).then(|| Fact::Cells(Arc::new(table(layout, SECRET)))));
    fanout_with_facts(facts).await
}

/// Returns a node that knows no leader.
fn entry(fanout: &Fanout, forwarder: Option<Forwarder>) -> Entry {
    let parts = ServerParts {
        write_plane: Arc::new(Leaderless),
        fanout: fanout.clone(),
        storage: None,
        members: Box::new(NoMembers),
        config: config(),
        forwarding_secret: ForwardingSecret(SECRET.into()),
        render_metrics: Box::new(String::new),
    };
    Entry::new(parts, forwarder, None)
}

/// The address of a client that doesn't matter.
fn anywhere() -> SocketAddr {
    Origin::default().peer
}

fn fault_of(response: &Response<Body>) -> Option<Fault> {
    status_of(response.headers())?.err()
}
