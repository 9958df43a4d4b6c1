//! The write plane between nodes: requests from members and fanouts to the leader.
//!
//! A node sends all requests to the leader over a single stream. Queued messages are batched in both directions.
//! Responses may arrive in any order, and each carries its request's ID.

mod codec;
pub(crate) mod fuzzing;
mod leader_stream;
mod leader_watch;
mod permit;
mod reach;
mod requests;
mod router;
mod service;
#[cfg(test)]
mod tests;

pub use self::reach::Reach;
pub use self::router::{Router, RouterConfig};
pub use self::service::{WriteService, WriteServiceConfig};
