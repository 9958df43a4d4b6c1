//! Who has sent a call, and which of its headers this node believes.
//!
//! Nodes call each other on the client port, and may share a CA with the clients. So neither the port nor a certificate
//! shows that a call is a node's, and a client can send any header. Only two secrets prove anything. A node learns them
//! on a peer port, so whoever can use a peer port counts as a node:
//!
//! * The *forwarding secret* is random for each run of a member or fanout. A [`NameKey`] derives the *proof* from it,
//!   and signs names with it.
//! * The *table's secret* is shared by all cells of a cluster. It is the first part of the routing header.
//!
//! Only the network and `--peer-trusted-ca-file` guard a peer port; see `docs/operating/tls-and-auth.md`.
//!
//! The proof, the signatures and the table's secret are sent to client ports, and can be replayed. Only TLS keeps them
//! from someone who reads that traffic.
//!
//! [`Sender::read`] checks every claim once. `gateway/src/entry/way.rs` then refuses the call if a claim that matters
//! is unproven. A call in a batch is checked like any other, so anyone may open a batch. The JSON API drops all headers
//! that begin with `tailwater-`, so its clients never count as nodes.
//!
//! A client can't choose its user either. That is the user of its token, which must be valid. Without a token, it is
//! the common name of its verified certificate, but only with `--client-cert-auth`, and never in the JSON API.
//! The later steps of a waiting call, such as a lock, name the user who began it in the same way.
//!
//! A gateway has neither secret for its own port, so it believes no claim at all.
//!
//! In the other direction, a node must remove a client's claims before it adds its own proof to the call:
//!
//! * [`name_sender`] replaces the client's address, name and routing header. It also does so before a node passes a
//!   call on to itself, as with several cells. That call is then [`Via::Forwarded`], which the services trust.
//! * `gateway/src/route/watch.rs` decodes each watch request and builds a new one, which drops the marks that need a
//!   node.
//! * A client's `tailwater-propose` or `tailwater-settle` may travel on. It lacks the proof, so the replica refuses it.
//!
//! # Request headers that need a secret
//! | header | what it claims | believed with | otherwise |
//! |---|---|---|---|
//! | `grpcgateway-accept` | a node has sent the call | the proof as its value, and `tailwater-position-min` | the sender is no [`Kind::Node`] |
//! | `tailwater-remote` | the client's address, a JSON client's certificate, and the [uses of its token](crate::token_use) | a [`Kind::Node`] | ignored |
//! | no `tailwater-remote` | the call is the node's own, and has no client ([`Via::Node`]) | a [`Kind::Node`] | the call is the connection's |
//! | `tailwater-cell-client` | the user in the client's certificate, or of a waiting call | a signature, or the routing header | ignored |
//! | `tailwater-client-signature` | a node has set that name | the forwarding secret | refused if the call needs the name |
//! | `tailwater-cell`, the routing header | the call is for this cell, at a revision floor | the table's secret | refused |
//! | `tailwater-propose`, `tailwater-settle` | the write has a request ID | the proof as their value, and a [`Kind::Node`] | refused if the call is marked as forwarded, or else ignored |
//! | `tailwater-request-id` | that ID | one of those two, or a batch from a [`Kind::Node`] | refused in a batch; ignored otherwise |
//!
//! # What only a node may do
//! | action | needs |
//! |---|---|
//! | send [notes](crate::call_notes) for the audit log | a [`Kind::Node`] |
//! | replace a running watch after its token has expired | a [`Kind::Node`] |
//! | mark a watch request with the uses of its token | a [`Kind::Node`] |
//! | open a watch that no quota or record counts | [`Via::Node`]; or a [`Kind::Node`], and a watch ID from `FIRST_SWAPPED` on |
//! | call `Tenants.Report`, or make calls that no tenant is charged for | [`Via::Node`] |
//! | pass on a client's `MoveLeader` to a follower | a [`Kind::Node`]; with several cells, the follower does so for its own clients too |
//! | call `Cells.Consult` | the routing header |
//! | [mark](crate::marks) a watch request with a floor, or as a further leg | the routing header |
//!
//! # Request headers that anyone may send
//! They grant no right to data. The same holds for the other marks in watch requests.
//!
//! | header | effect |
//! |---|---|
//! | `grpcgateway-accept`, with any value | the connection's certificate names no user |
//! | `tailwater-position-min`, `tailwater-position-term` | the call waits for this position, and is refused where it would have to be passed on; a watch stream chooses its own follow-ups, and isn't counted or moved to balance the load; `MemberList` has no tier's URLs |
//! | `tailwater-position-min` with `tailwater-remote` | a watch stream gets its own turn when the node drains, within the same grace period |
//! | `tailwater-may-refuse` | the call is refused if it would wait too long |
//! | `tailwater-node` | a health check is answered with the node's ID |
//! | `tailwater-progress-on-close` | a watch stream gets progress before it ends |
//! | `tailwater-member`, `tailwater-own-urls`, `tailwater-snapshot`, `tailwater-without-cell`, `tailwater-ignore-certificate` | options of our commands, which need the same rights as the call without them |
//! | `tailwater-restoring` | if the caller is root, its write passes the quotas of prefixes |
//!
//! # Response headers
//! A node believes them because it has checked who answers on the connection, in `gateway/src/route/identify.rs`.
//!
//! | header | what it says |
//! |---|---|
//! | `tailwater-position`, `tailwater-position-term`, `tailwater-position-given-up` | the position that the response reflects |
//! | `tailwater-revision`, `tailwater-cells` | the revision and the table of the cell that has served a routed call |
//! | `tailwater-unready`, `tailwater-no-route` | why another replica should get the call, or the next ones |
//! | `tailwater-node`, `tailwater-takes-call-notes` | who answers, and what it supports |
//! | `tailwater-takes-request-ids`, `tailwater-passes-request-ids` | which writes may have a request ID |
//! | `tailwater-vouched`, `tailwater-progress-on-close` | what a watch stream supports |

use std::net::SocketAddr;

use http::HeaderMap;
use http::request::Parts;
use tailwater_model::CellTable;
use tailwater_plane::route::Step;

use crate::forwarded::{NameKey, SIGNATURE, believe_name, name_client};
use crate::identity::{certificate_name, token_of};
use crate::node_header::NODE;
use crate::origin::{Origin, REMOTE, ShownCertificate, Via, name_peer};
use crate::position::{MAY_REFUSE, POSITION_MIN, Place};
use crate::routing_header::{self, ROUTING_HEADER};
use crate::status::{Code, Fault};
use crate::{headers, request_id};

/// What a node knows about the sender of a call.
#[derive(Clone, Copy, Debug)]
pub struct Sender {
    /// Whether a client or a node has sent the call.
    pub kind: Kind,
    /// The client's address. It is the connection's, unless a node has named another one.
    pub origin: Origin,
    /// The position that the sender's clients have seen.
    pub position: Option<Place>,
    /// Whether the sender would rather try another replica than wait for this one.
    pub may_refuse: bool,
    /// Whether the sender asks which node answers.
    pub asks_who: bool,
    /// A write's request ID. A proven one is in the call's extensions, as a [`Step`].
    pub step: Claim,
    /// A signed user name. A proven one has replaced the connection's certificate in the call's extensions.
    pub name: Claim,
    pub(crate) routing: Claim<Routing>,
}

/// The kinds of sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The call isn't marked as forwarded.
    Client,
    /// The call is marked as forwarded, but lacks the proof. It is from a node that hasn't yet learned this node's
    /// secret, or from a client that imitates a node.
    Unproven,
    /// The call is marked as forwarded, and has the proof.
    Node,
}

/// Something that only a node may say.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Claim<T = ()> {
    /// The call doesn't say it.
    Absent,
    /// The call says it, but lacks the proof.
    Unproven,
    /// The call says it, and has the proof.
    Proven(T),
}

/// The content of a valid routing header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Routing {
    /// The revision to which the cell must raise its own before it serves the call.
    pub floor: i64,
}

impl Sender {
    /// Reads a call that has arrived from `peer`, and checks its claims with this node's `key` and `table`. Without
    /// them, no claim is proven.
    pub fn read(head: &mut Parts, peer: SocketAddr, key: Option<&NameKey>, table: Option<&CellTable>) -> Self {
        let mut sender = Self::unproven(&head.headers, peer);
        // This comes first, because believing a name removes the proof.
        if sender.kind == Kind::Unproven && key.is_some_and(|key| key.is_from_node(&head.headers)) {
            sender.kind = Kind::Node;
            sender.origin = Origin::named(&head.headers);
        }
        sender.step = check_step(head, sender.kind, key);
        sender.name = check_name(head, key);
        sender.routing = check_routing(head, table);
        sender
    }

    /// Reads only the headers that anyone may send.
    pub fn unproven(headers: &HeaderMap, peer: SocketAddr) -> Self {
        let is_forwarded = is_forwarded(headers);
        Self {
            kind: if is_forwarded { Kind::Unproven } else { Kind::Client },
            origin: Origin { peer, via: Via::Direct },
            position: if is_forwarded { Place::asked(headers) } else { None },
            may_refuse: headers::has(headers, &MAY_REFUSE),
            asks_who: headers::has(headers, &NODE),
            step: Claim::Absent,
            name: Claim::Absent,
            routing: Claim::Absent,
        }
    }

    /// Reads a call that this process passes on to itself. [`name_sender`] has replaced the client's claims.
    pub fn in_process(headers: &HeaderMap) -> Self {
        let origin = Origin::named(headers);
        let sender = Self::unproven(headers, origin.peer);
        Self { kind: if sender.is_forwarded() { Kind::Node } else { Kind::Client }, origin, ..sender }
    }

    /// Like [`Sender::in_process`], for a call that a forwarder has prepared for any replica. The user's name needs no
    /// signature, but the routing header may be from another table than this node's.
    pub fn own_forwarder(head: &mut Parts, table: Option<&CellTable>) -> Self {
        believe_name(head);
        Self { routing: check_routing(head, table), ..Self::in_process(&head.headers) }
    }

    /// Whether the call is marked as forwarded, with or without the proof.
    pub fn is_forwarded(&self) -> bool {
        self.kind != Kind::Client
    }

    /// Returns the content of the routing header, if the call has a valid one.
    pub fn routed(&self) -> Option<Routing> {
        match self.routing {
            Claim::Proven(routing) => Some(routing),
            Claim::Absent | Claim::Unproven => None,
        }
    }

    /// Fails if the call has a routing header that a node with this `table` must not act on.
    pub fn admit_routing(&self, table: Option<&CellTable>) -> Result<(), Fault> {
        let unavailable = |reason: &str| Fault::Other(Code::Unavailable, reason.to_owned());
        match self.routing {
            Claim::Unproven => {
                let detached = table.and_then(|table| table.message().detached().refusal());
                Err(detached.map_or_else(Fault::other_cell, unavailable))
            }
            Claim::Proven(_) | Claim::Absent => Ok(()),
        }
    }
}

fn check_step(head: &mut Parts, kind: Kind, key: Option<&NameKey>) -> Claim {
    if kind != Kind::Client && !request_id::accept(head, key) {
        return Claim::Unproven;
    }
    // A batched call has arrived with its step.
    match head.extensions.get::<Step>() {
        None => Claim::Absent,
        Some(_) if kind == Kind::Node => Claim::Proven(()),
        Some(_) => Claim::Unproven,
    }
}

fn check_name(head: &mut Parts, key: Option<&NameKey>) -> Claim {
    if !headers::has(&head.headers, &SIGNATURE) {
        return Claim::Absent;
    }
    let is_signed = key.is_some_and(|key| key.has_signed(&head.headers));
    head.headers.remove(SIGNATURE);
    if is_signed {
        believe_name(head);
        Claim::Proven(())
    } else if token_of(&head.headers).is_some() {
        // The token identifies the user, so the name doesn't matter.
        Claim::Absent
    } else {
        Claim::Unproven
    }
}

fn check_routing(head: &mut Parts, table: Option<&CellTable>) -> Claim<Routing> {
    if !headers::has(&head.headers, &ROUTING_HEADER) {
        return Claim::Absent;
    }
    match table.and_then(|table| routing_header::accept(table, head)) {
        Some(floor) => Claim::Proven(Routing { floor }),
        None => Claim::Unproven,
    }
}

/// Writes the client's address and certificate into its headers, replacing whatever the client claims there. Every
/// client's call goes through this before it is passed on, to another node or within this process.
pub fn name_sender(head: &mut Parts, peer: SocketAddr) {
    let user = certificate_name(head);
    name_peer(&mut head.headers, peer);
    ShownCertificate::pass_on(head);
    headers::take(&mut head.headers, &ROUTING_HEADER);
    name_client(&mut head.headers, user.as_deref());
}

/// Whether a call is marked as forwarded by another node.
#[must_use]
pub fn is_forwarded(headers: &HeaderMap) -> bool {
    headers::has(headers, &POSITION_MIN)
}

/// Whether a call was forwarded for one client. A gateway's shared watch is not.
#[must_use]
pub fn is_forwarded_for_client(headers: &HeaderMap) -> bool {
    is_forwarded(headers) && headers::has(headers, &REMOTE)
}
