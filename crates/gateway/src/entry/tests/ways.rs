//! The way that each call takes, by its method, its sender and the kind of node.

use tailwater_api::errors::{BAD_SIGNATURE, OTHER_CELL};
use tailwater_rpc::call::{TIMEOUT, call_of, with_prefix};
use tailwater_rpc::identity::TOKEN;
use tailwater_rpc::methods::Method::{self, *};
use tailwater_rpc::{node_header, routing_header};

use super::*;
use crate::entry::way::Way;
use crate::route::Cells;

const DETACHED: &str = "a cell is detached";
const LOOP: &str = "a gateway answers at a replica's address";
const UNREADY: &str = "it is cut off";

/// Where a call ends, as its client sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    /// The node runs the method itself.
    Here,
    /// So it does, and reports to the node that has routed the call.
    Routed,
    /// The node answers a health check, and says who it is.
    Probe,
    /// The node passes the call on. A client can't tell where, but the next three say so for members and fanouts.
    PassedOn,
    ToCells,
    ToReplica,
    InStall,
    Refused(&'static str),
}

#[derive(Clone, Copy, Debug)]
struct Call {
    method: Method,
    sent: Sent,
    asks_who: bool,
    has_token: bool,
}

#[derive(Clone, Copy, Debug)]
struct Node {
    layout: Layout,
    has_auth: bool,
    has_prefixes: bool,
    is_stalled: bool,
}

/// The table for members and fanouts. The first row that matches counts.
#[rustfmt::skip]
fn at_server(call: Call, node: Node) -> End {
    use Layout::{Alone, Cells, Detached, Moved};
    use Mark::{Nothing, PositionAndGuess, PositionAndProof, Proof};
    let Sent { mark, id, name, routing } = call.sent;
    let needs_user = node.has_auth && !call.has_token && !matches!(call.method, AuthStatus | Authenticate | HealthCheck | HealthWatch);
    let is_probe = call.asks_who && call.method == HealthCheck;
    let needs_other_keys = node.has_prefixes && matches!(call.method, Range | RangeStream | Txn | Watch);
    let waits_for_disk = node.is_stalled && !matches!(call.method, Status | HealthCheck | HealthWatch | Defragment | Hash | HashKv | MoveLeader);
    match (mark, id, name, routing, node.layout) {
        (Nothing | Proof,  Id::InBatch, ..)                                      => End::Refused(BAD_SIGNATURE),
        (PositionAndGuess, Id::InBatch | Id::Proven | Id::Guessed, ..)           => End::Refused(BAD_SIGNATURE),
        (PositionAndProof, Id::Guessed, ..)                                      => End::Refused(BAD_SIGNATURE),
        _ if is_probe                                                            => End::Probe,
        (_, _, Name::Guessed, ..) if needs_user                                  => End::Refused(BAD_SIGNATURE),
        (.., Routing::Proven | Routing::Guessed, Alone)                          => End::Refused(OTHER_CELL),
        (.., Routing::Guessed, Cells | Moved)                                    => End::Refused(OTHER_CELL),
        (.., Routing::Guessed, Detached)                                         => End::Refused(DETACHED),
        (.., Routing::Proven, _)                                                 => End::Routed,
        (PositionAndGuess | PositionAndProof, .., Cells | Moved)                 => End::Refused(OTHER_CELL),
        (PositionAndGuess | PositionAndProof, ..)                                => End::Here,
        (Nothing | Proof, .., Cells | Moved)                                     => End::ToCells,
        (Nothing | Proof, ..) if needs_other_keys                                => End::ToReplica,
        (Nothing | Proof, ..) if waits_for_disk                                  => End::InStall,
        (Nothing | Proof, ..)                                                    => End::Here,
    }
}

/// The table for gateways, which believe no header.
#[rustfmt::skip]
fn at_gateway(call: Call, is_unready: bool) -> End {
    match (call.sent.mark, call.method) {
        (Mark::PositionAndGuess | Mark::PositionAndProof, _)                     => End::Refused(LOOP),
        (_, HealthCheck | HealthWatch)                                           => End::Here,
        _ if is_unready                                                          => End::Refused(UNREADY),
        (_, Campaign | Proclaim | Leader | Observe | Resign | Lock | Unlock)     => End::Here,
        _                                                                        => End::PassedOn,
    }
}

/// Returns each method with each claim alone, and a few methods with each combination of claims.
fn calls() -> Vec<Call> {
    let mut calls = Vec::new();
    for mark in [Mark::Nothing, Mark::Proof, Mark::PositionAndGuess, Mark::PositionAndProof] {
        for id in [Id::None, Id::Proven, Id::Guessed, Id::InBatch] {
            for name in [Name::None, Name::Unsigned, Name::Signed, Name::Guessed] {
                for routing in [Routing::None, Routing::Proven, Routing::Guessed] {
                    for (asks_who, has_token) in [(false, false), (true, false), (false, true)] {
                        let claims = [id != Id::None, name != Name::None, routing != Routing::None, asks_who];
                        let is_alone = claims.iter().filter(|is_made| **is_made).count() <= 1;
                        let has_all_methods = is_alone && (!has_token || name == Name::Guessed);
                        let methods = if has_all_methods { Method::ALL } else { &[HealthCheck, Range, Put][..] };
                        let sent = Sent { mark, id, name, routing };
                        calls.extend(methods.iter().map(|&method| Call { method, sent, asks_who, has_token }));
                    }
                }
            }
        }
    }
    calls
}

/// Builds a call that has two faults. A node finds its timeout malformed before it runs the method, and its headers
/// too large before it passes the call on.
fn request(call: Call) -> Request<Body> {
    static PADDING: [u8; 16 << 10] = [b'\\'; 16 << 10];
    let mut request = call_of(call.method.path(), with_prefix(&[]).into());
    call.sent.write(&mut request);
    let headers = request.headers_mut();
    headers.insert(TIMEOUT, HeaderValue::from_static("never"));
    headers.insert("padding", HeaderValue::from_maybe_shared(bytes::Bytes::from_static(&PADDING)).unwrap());
    if call.asks_who {
        node_header::ask(headers);
    }
    if call.has_token {
        headers.insert(TOKEN, HeaderValue::from_static("token"));
    }
    request
}

/// Returns the calls with their requests, which are costly to build.
fn requests() -> Vec<(Call, http::request::Parts)> {
    calls().into_iter().map(|call| (call, request(call).into_parts().0)).collect()
}

fn again(head: &http::request::Parts) -> Request<Body> {
    Request::from_parts(head.clone(), with_prefix(&[]).into())
}

fn end_of(response: &Response<Body>) -> End {
    let text = fault_of(response).map(|fault| fault.status().1.to_owned()).unwrap_or_default();
    if node_header::told(response.headers()).is_some() {
        End::Probe
    } else if response.headers().contains_key(routing_header::REVISION) {
        End::Routed
    } else if text.is_empty() || text.starts_with("malformed grpc-timeout") {
        End::Here
    } else if text.contains("the headers of a forwarded call") {
        End::PassedOn
    } else {
        let known = [BAD_SIGNATURE, OTHER_CELL, DETACHED, LOOP, UNREADY];
        End::Refused(known.into_iter().find(|known| text.contains(known)).unwrap_or_else(|| panic!("{text}")))
    }
}

async fn end_at(entry: &Entry, method: Method, head: &http::request::Parts) -> End {
    let end = end_of(&entry.clone().serve(anywhere(), again(head)).await);
    let sender = entry.read_sender(&mut head.clone(), anywhere());
    match (end, entry.way_of(method, &sender)) {
        (End::PassedOn, Way::Cells(_)) => End::ToCells,
        (End::PassedOn, Way::Replica(_)) => End::ToReplica,
        (End::PassedOn, Way::Stall) => End::InStall,
        _ => end,
    }
}

#[tokio::test]
async fn each_call_at_a_member_or_fanout_ends_as_its_row_says() {
    let requests = requests();
    for layout in [Layout::Alone, Layout::Cells, Layout::Moved, Layout::Detached] {
        for has_auth in [false, true] {
            let (fanout, _dir) = fanout(layout, has_auth).await;
            for (has_prefixes, is_stalled) in [(false, false), (true, false), (false, true), (true, true)] {
                let node = Node { layout, has_auth, has_prefixes, is_stalled };
                let entry = entry(&fanout, has_prefixes.then(|| Forwarder::new(1 << 20, None)));
                if is_stalled {
                    entry.server().stall().begin();
                }
                for (call, head) in &requests {
                    assert_eq!(end_at(&entry, call.method, head).await, at_server(*call, node), "{call:?} {node:?}");
                }
            }
            fanout.stop();
        }
    }
}

#[tokio::test]
async fn each_call_at_a_gateway_ends_as_its_row_says() {
    let requests = requests();
    for (has_cells, is_unready) in [(false, false), (true, false), (false, true), (true, true)] {
        let forwarder = Forwarder::new(1 << 20, None);
        let cells = Cells::over(&forwarder, config().cluster_id);
        cells.follow(has_cells.then(|| Arc::new(table(Layout::Cells, SECRET))));
        forwarder.set_unready(is_unready.then_some(UNREADY));
        for (call, head) in &requests {
            let end = end_of(&forwarder.clone().call(anywhere(), again(head)).await);
            assert_eq!(end, at_gateway(*call, is_unready), "{call:?} has_cells={has_cells} is_unready={is_unready}");
        }
    }
}
