//! The configuration of a running API server. A fanout changes parts of it when the members' settings change.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use tailwater_rpc::cors::AccessControl;

use crate::auth::{DelegatedJwts, Passwords, Tokens, millis};
use crate::config::{ApiServerConfig, ElectionTimeout, MessageLimit};

/// The current values of a [`ApiServerConfig`]. Those that can change have no other copy, so none is out of date.
pub struct CurrentConfig {
    /// The cluster ID of this node's cell.
    pub cluster_id: u64,
    /// The member ID in response headers.
    pub member_id: u64,
    pub(crate) slow_request: Duration,
    pub(crate) quota_bytes: u64,
    /// The allowed host names and origins for HTTP requests.
    pub access: AccessControl,
    /// Whether the API is also served as JSON.
    pub json_gateway: bool,
    /// The maximum size of a client's message, which this node's forwarders share.
    pub message_limit: MessageLimit,
    /// The members' election timeout, which this node's forwarders share.
    pub election_timeout: ElectionTimeout,
    pub(crate) tokens: ArcSwap<Tokens>,
    pub(crate) passwords: Passwords,
    request_bytes_max: AtomicUsize,
    txn_ops_max: AtomicUsize,
    request_timeout_ms: AtomicU64,
    reported_version: ArcSwap<String>,
}

impl CurrentConfig {
    /// # Panics
    /// If the auth settings are invalid.
    pub(crate) fn new(config: ApiServerConfig) -> Self {
        Self {
            cluster_id: config.cluster_id,
            member_id: config.member_id,
            slow_request: config.slow_request,
            quota_bytes: config.quota_bytes,
            json_gateway: config.json_gateway,
            message_limit: MessageLimit::new(config.message_bytes_max()),
            tokens: ArcSwap::from_pointee(tokens_of(&config)),
            passwords: config.auth.passwords(),
            request_bytes_max: config.request_bytes_max.into(),
            txn_ops_max: config.txn_ops_max.into(),
            request_timeout_ms: millis(config.request_timeout).into(),
            election_timeout: ElectionTimeout::new(config.election_timeout),
            reported_version: ArcSwap::from_pointee(config.reported_version),
            access: config.access,
        }
    }

    /// Takes the limits, timeouts, version and auth settings from `config`, for later calls. If `jwts` is given, it
    /// replaces the tokens of `config`.
    ///
    /// # Panics
    /// If the auth settings are invalid.
    pub fn update(&self, config: &ApiServerConfig, jwts: Option<DelegatedJwts>) {
        self.message_limit.set(config.message_bytes_max());
        self.request_bytes_max.store(config.request_bytes_max, Ordering::Relaxed);
        self.txn_ops_max.store(config.txn_ops_max, Ordering::Relaxed);
        self.request_timeout_ms.store(millis(config.request_timeout), Ordering::Relaxed);
        self.election_timeout.set(config.election_timeout);
        self.reported_version.store(Arc::new(config.reported_version.clone()));
        self.passwords.set_cost(config.auth.cost());
        let wanted = jwts.map_or_else(|| tokens_of(config), Tokens::Delegated);
        if !self.tokens.load().try_become(&wanted) {
            self.tokens.store(Arc::new(wanted));
        }
    }

    /// Returns the current maximum size of a client's message.
    pub fn message_bytes_max(&self) -> usize {
        self.message_limit.get()
    }

    pub(crate) fn request_bytes_max(&self) -> usize {
        self.request_bytes_max.load(Ordering::Relaxed)
    }

    pub(crate) fn txn_ops_max(&self) -> usize {
        self.txn_ops_max.load(Ordering::Relaxed)
    }

    pub(crate) fn request_timeout(&self) -> Duration {
        Duration::from_millis(self.request_timeout_ms.load(Ordering::Relaxed))
    }

    pub(crate) fn election_timeout(&self) -> Duration {
        self.election_timeout.get()
    }

    pub(crate) fn reported_version(&self) -> String {
        String::clone(&self.reported_version.load())
    }
}

fn tokens_of(config: &ApiServerConfig) -> Tokens {
    config.auth.tokens().expect("settings are validated before they are used")
}
