//! Traffic between nodes: the services on the peer URLs, and calls to other nodes.

pub(crate) mod address;
pub(crate) mod cells;
pub(crate) mod closed_links;
pub(crate) mod corruption;
pub(crate) mod discovery;
pub(crate) mod donors;
pub(crate) mod guard;
pub(crate) mod hashes;
pub(crate) mod healing;
pub(crate) mod in_turn;
pub(crate) mod logins;
pub(crate) mod maintenance;
pub(crate) mod member_plane;
pub(crate) mod members;
pub(crate) mod no_source;
pub(crate) mod own_member;
pub(crate) mod pacing;
pub(crate) mod peer_server;
pub(crate) mod peer_side;
pub(crate) mod relay_side;
pub(crate) mod route_check;
pub mod snapshots;
pub(crate) mod write_route;
