//! Decides who serves a call, or why it is refused. Nothing here does IO.
//!
//! [`tailwater_rpc::sender`] has checked the call's claims. A call with an unproven claim is refused before
//! it can take any way that would use the claim. The method's own permissions are checked later, by the node that runs
//! it. `tests/ways.rs` has these rules as a table.

use std::sync::Arc;

use tailwater_api::errors::BAD_SIGNATURE;
use tailwater_model::CellTable;
use tailwater_rpc::methods::{Access, Method};
use tailwater_rpc::sender::{Claim, Kind, Sender};
use tailwater_rpc::status::{Code, Fault};
use tailwater_service::server::cell::only_for_nodes;

use crate::route::{Forwarder, Routes};

/// The way of a call at a member or fanout.
pub(super) enum Way<'a> {
    /// This node runs the method. Every call takes this way in a healthy cell without prefixes.
    Here,
    /// Likewise, for a call that another node has routed to this cell.
    Routed,
    /// This node answers another node's health check, and says who it is.
    Probe,
    /// The call goes to the cells that hold its keys, which may include this node's.
    Cells(Arc<Routes>),
    /// The call goes to a replica that holds its keys, which may be this fanout.
    Replica(&'a Forwarder),
    /// The call goes to another replica, because this member's disk has stalled.
    Stall,
    Refused(Fault),
}

/// The state of a member or fanout, as far as it decides a call's way.
pub(super) struct Node<'a, 't> {
    /// The table of cells that this node's cell has stored.
    pub(super) table: Option<&'t CellTable>,
    /// Set if there is such a table, unless the cell is detached.
    pub(super) routes: Option<Arc<Routes>>,
    /// Set if this fanout holds only some prefixes.
    pub(super) forwarder: Option<&'a Forwarder>,
    pub(super) is_stalled: bool,
    pub(super) has_auth: bool,
}

/// The way of a call at a gateway, which has no store.
pub(super) enum GatewayWay {
    /// The gateway answers a health check or watch about itself.
    OwnHealth,
    /// The gateway runs a lock or an election, whose txns, reads and watches come here again.
    Queue,
    /// The call goes to a replica, or to the cells that hold its keys.
    PassOn,
    /// Another node has forwarded the call. Passing it on could return it to that node, or to this one.
    Loop,
    Refused(Fault),
}

/// Returns the way of a call at a member or fanout.
pub(super) fn at_server<'a>(method: Method, sender: &Sender, node: Node<'a, '_>) -> Way<'a> {
    if sender.step == Claim::Unproven {
        return Way::Refused(bad_signature());
    }
    // A probe needs no secret, since a node may probe before it has one.
    if method == Method::HealthCheck && sender.asks_who {
        return Way::Probe;
    }
    // Serving the call as an anonymous one would give it a denial, although the sender may only have an outdated secret.
    if sender.name == Claim::Unproven && node.has_auth && method.access() != Access::Anybody {
        return Way::Refused(bad_signature());
    }
    match sender.admit_routing(node.table) {
        Err(fault) => return Way::Refused(fault),
        Ok(()) if sender.routed().is_some() => return Way::Routed,
        Ok(()) => {}
    }
    match (node.routes, node.forwarder) {
        // The sender doesn't have the table of cells. It sends no revision floors, so its clients could see revisions
        // go backwards.
        (Some(_), _) if sender.is_forwarded() => Way::Refused(Fault::other_cell()),
        // A call is forwarded at most once, because a second time could cause a loop.
        (None, _) if sender.is_forwarded() => Way::Here,
        (Some(routes), _) => Way::Cells(routes),
        (None, Some(forwarder)) if method.is_routed_by_keys() => Way::Replica(forwarder),
        (None, _) if node.is_stalled && !method.is_about_the_node() => Way::Stall,
        (None, _) => Way::Here,
    }
}

/// Returns the way of a call at a gateway. `unready` is its error, if the gateway refuses calls.
pub(super) fn at_gateway(method: Method, sender: &Sender, unready: Option<Fault>) -> GatewayWay {
    match (method, unready) {
        _ if sender.is_forwarded() => GatewayWay::Loop,
        (Method::HealthCheck | Method::HealthWatch, _) => GatewayWay::OwnHealth,
        (_, Some(fault)) => GatewayWay::Refused(fault),
        (_, None) if method.uses_queue() => GatewayWay::Queue,
        (_, None) => GatewayWay::PassOn,
    }
}

/// Fails unless the sender may send a [note](tailwater_rpc::call_notes), which ends up in the audit log.
pub(super) fn check_note(sender: &Sender, has_auth: bool) -> Result<(), Fault> {
    match (sender.kind, sender.name) {
        (Kind::Client | Kind::Unproven, _) => Err(only_for_nodes()),
        (Kind::Node, Claim::Unproven) if has_auth => Err(bad_signature()),
        (Kind::Node, _) => Ok(()),
    }
}

/// A node that gets this error learns the new secret, and sends the call again.
fn bad_signature() -> Fault {
    Fault::Other(Code::Unavailable, BAD_SIGNATURE.to_owned())
}
