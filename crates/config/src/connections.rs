//! Client connection settings.

use std::time::Duration;

/// Settings for client connections.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionLimits {
    /// Age at which a connection is shut down gracefully, with a jitter of ±10%. Zero means never.
    pub age_max: Duration,
    /// How long calls may continue after the connection has reached `age_max`.
    pub age_grace: Duration,
    /// Maximum number of concurrent calls per connection. `u32::MAX` means no limit.
    pub streams_max: u32,
    /// The rules for pings in both directions.
    pub keepalive: Keepalive,
    /// Whether the common name in a client's certificate identifies the user.
    pub has_named_users: bool,
}

/// How often the server pings clients, and how often clients may ping the server.
#[derive(Clone, Copy, Debug)]
pub struct Keepalive {
    /// Minimum interval between a client's pings. Zero means no limit.
    pub pings_apart: Duration,
    /// Whether `pings_apart` holds over TLS too. By default it doesn't, because etcd's TLS port counts no pings.
    pub limits_tls: bool,
    /// The server pings a client that has been idle for this long. Zero means never.
    pub interval: Duration,
    /// How long the client has to answer a ping.
    pub timeout: Duration,
}

/// Which watchers get a progress notification before their connection closes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProgressOnClose {
    /// Every watcher.
    All,
    /// Those with `progress_notify`. Age and rebalancing spare a connection whose other watchers couldn't resume.
    Asked,
}
