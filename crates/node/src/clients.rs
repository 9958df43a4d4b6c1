//! Accepts connections on the client ports and passes their requests to the gateway.

mod addresses;
pub(crate) mod admission;
mod advertised_tier;
mod arrivals;
pub(crate) mod connection;
pub(crate) mod front;
pub(crate) mod gate;
pub(crate) mod listener;
pub(crate) mod neighbors;
mod proxy_pages;
pub(crate) mod rebalance;
pub(crate) mod send_away;
pub(crate) mod watching;
