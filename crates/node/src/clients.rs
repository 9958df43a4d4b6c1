//! Accepts connections on the client ports and passes their requests to the gateway.

mod addresses;
pub(crate) mod admission;
mod advertised_tier;
mod arrivals;
pub(crate) mod connection;
pub(crate) mod front;
pub(crate) mod listener;
mod proxy_pages;
pub(crate) mod rebalance;
pub(crate) mod send_away;
pub(crate) mod shared;
pub(crate) mod watching;
