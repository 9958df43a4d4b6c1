//! Metric names for traffic between nodes. Metrics that also exist in etcd use the same names and labels. IDs are in
//! hex.

/// Counter, label To: bytes of raft messages sent to a peer.
pub const SENT_BYTES: &str = "etcd_network_peer_sent_bytes_total";
/// Counter, label From: bytes of raft messages received from a peer.
pub const RECEIVED_BYTES: &str = "etcd_network_peer_received_bytes_total";
/// Counter, label To: messages dropped because the queue is full, and links that broke or failed to connect.
pub(crate) const SENT_FAILURES: &str = "etcd_network_peer_sent_failures_total";
/// Counter, label From: streams from a peer that ended with an error.
pub(crate) const RECEIVED_FAILURES: &str = "etcd_network_peer_received_failures_total";
/// Gauge, 0 or 1, labels Local and Remote: whether a link to the peer is up.
pub(crate) const ACTIVE_PEERS: &str = "etcd_network_active_peers";
/// Counter, labels Local and Remote: established links to the peer that were lost.
pub(crate) const DISCONNECTED_PEERS: &str = "etcd_network_disconnected_peers_total";
/// Gauge, 0 or 1, labels Local and Remote: whether the peer is a member.
pub(crate) const KNOWN_PEERS: &str = "etcd_network_known_peers";
/// Histogram, seconds, label To: time from sending a small message to its acknowledgement.
pub(crate) const ROUND_TRIP_SECONDS: &str = "etcd_network_peer_round_trip_time_seconds";
/// Gauge, labels To and lane (urgent, append): bytes queued or in flight to a peer.
pub(crate) const PEER_QUEUE_BYTES: &str = "tailwater_peer_queue_bytes";
/// Counter: requests that this node sent to a remote leader.
pub(crate) const ROUTED_REQUESTS: &str = "tailwater_write_routed_requests_total";
/// Counter: batches of requests sent to a remote leader.
pub(crate) const ROUTED_BATCHES: &str = "tailwater_write_routed_batches_total";
/// Counter: streams to a leader that broke with requests in flight.
pub(crate) const ROUTED_BREAKS: &str = "tailwater_write_stream_breaks_total";
/// Gauge: requests from this node that are waiting for a remote leader.
pub(crate) const ROUTED_PENDING: &str = "tailwater_write_routed_pending";
/// Counter, label port (client, metrics, peer): connections closed because too few file descriptors are left.
pub(crate) const CONNECTIONS_REFUSED: &str = "tailwater_connections_refused_total";
