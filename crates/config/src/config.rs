//! Validates the flags once and converts them into each crate's configuration.

mod archiving;
mod auth_flags;
mod follow;
mod founding;
mod guards;
mod healing;
mod inherited;
mod policy;
mod tls;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use tailwater_api::cells;
use tailwater_consensus::ConsensusConfig;
use tailwater_consensus::first_start::{Founding, Identity};
use tailwater_data_dir::{DataDir, forced};
use tailwater_fanout::{Fanout, FanoutConfig};
use tailwater_model::{ForwardingSecret, KeyRange, MemberId, defaults};
use tailwater_rpc::cors::AccessControl;
use tailwater_service::auth::{AuthConfig, TokenConfig};
use tailwater_service::config::{ApiServerConfig, AutoCompaction};
use tailwater_service::server::tenants::AuditLevel;
use tailwater_state::REQUEST_BYTES_MAX;
use tailwater_text::{duration, list};
use tailwater_transport::{LinkConfig, NodeReport, OldPeers, PassKey, UpstreamPolicy};

pub use self::archiving::Archiving;
pub use self::archiving::open_archive;
use self::follow::Follow;
pub use self::healing::Healing;
pub use self::tls::{TlsSides, explain};
use crate::allowed::Unsafe;
use crate::audit::AuditConfig;
use crate::connections::{ConnectionLimits, Keepalive, ProgressOnClose};
use crate::etcd_name::table::has_flag;
use crate::flags::{Flags, Given};
use crate::log::LogConfig;
use crate::roles::{self, Roles};
use crate::traces::TraceConfig;
use crate::unit::served::Served;
use crate::urls::{self, Listen, PEER_FLAG, Urls};

/// Maximum size of the recent tail frames that a relay keeps for the nodes that follow it. Members keep a similar
/// buffer.
const RELAY_BYTES_MAX: usize = 64 << 20;

/// Recommended maximum request size. Larger requests delay the ones queued after them.
const REQUEST_BYTES_ADVISED: usize = 10 << 20;

/// Minimum raft log size. A smaller log would force the state to be flushed to disk constantly.
const RAFT_LOG_BYTES_MIN: u64 = 256 << 10;

/// Minimum cache size. The memtable gets a fifth of it (1 MiB), which is about the size of the largest request. With a
/// smaller memtable, every such request would cause a flush.
const CACHE_BYTES_MIN: usize = 5 << 20;

/// The validated configuration of `tailwater serve`.
#[derive(Clone, Debug)]
pub struct Config {
    /// The node's `--name`.
    pub name: String,
    /// The roles that this process runs.
    pub roles: Roles,
    /// The flags that were given, as opposed to those that have their default.
    pub given: Given,
    /// What `--allow-unsafe` names.
    pub allowed: BTreeSet<Unsafe>,
    /// Chosen at random each time the process starts.
    pub forwarding_secret: ForwardingSecret,
    /// Chosen in the same way. Only a member uses it.
    pub pass_key: PassKey,
    /// Peer URLs that a fanout or gateway follows, in order of preference. Empty for a member.
    pub upstream: Vec<String>,
    /// How a fanout chooses among its upstreams.
    pub upstream_policy: UpstreamPolicy,
    /// The key ranges that a fanout holds. Empty means all keys.
    pub ranges: Vec<KeyRange>,
    /// Where the node keeps its files.
    pub data_dir: PathBuf,
    /// Where the raft log lies, if not in the data directory.
    pub wal_dir: Option<PathBuf>,
    /// Listeners for clients.
    pub client_listens: Vec<Listen>,
    /// Listeners for everything except gRPC. If there are any, the client URLs serve only gRPC.
    pub http_listens: Vec<Listen>,
    /// Listeners for only metrics and probes.
    pub metrics_listens: Vec<Listen>,
    /// Whether everyone may see the prefixes and users of quotas in `/metrics`.
    pub has_public_quota_metrics: bool,
    /// The URLs that this node advertises to clients.
    pub client_urls: Vec<String>,
    /// The one of them that neighbors use: the first in the flag, unless that is a Unix socket. The others are sorted.
    pub first_client_url: Option<String>,
    /// The URLs that this node advertises to other nodes.
    pub peer_urls: Vec<String>,
    /// Listeners for other nodes.
    pub peer_listens: Vec<Listen>,
    /// The TLS settings of both kinds of port.
    pub tls: TlsSides,
    /// The etcd that this cell mirrors, if any.
    pub follow: Follow,
    /// Whether and how lost members are replaced.
    pub healing: Healing,
    /// `None` if the node has no archive.
    pub archiving: Option<Archiving>,
    /// Whether the member list shows nodes like this one.
    pub advertises_tier: bool,
    /// The tier within which connections are rebalanced. Empty if this node doesn't rebalance.
    pub rebalance_tier: String,
    /// `None` if no watcher gets a progress notification before its connection closes.
    pub progress_on_close: Option<ProgressOnClose>,
    /// Initial identity and membership for a member's new data directory. An existing directory already stores them.
    pub founding: Option<Founding>,
    /// A warning for each of the unit's settings that has no effect.
    pub ignored_settings: Vec<String>,
    /// The peers that this node has refused as too old. All its links share this.
    pub old_peers: OldPeers,
    /// Whether the program runs under the name `etcd`.
    pub is_named_etcd: bool,
    /// `None` unless a systemd unit runs this node.
    pub served: Option<Served>,
    /// The settings of the ordinary log.
    pub log: LogConfig,
    /// `None` if there is no audit log.
    pub audit: Option<AuditConfig>,
    /// `None` if tracing is off.
    pub traces: Option<TraceConfig>,
    /// The version of etcd that this node reports to clients.
    pub reported_version: String,
    /// Whether a member compares its data with the others' before it serves.
    pub initial_corrupt_check: bool,
    /// Zero disables the periodic check.
    pub corrupt_check_interval: Duration,
    /// How often to look for a compaction that hasn't been checked. Zero disables the check.
    pub compact_check_interval: Duration,
    /// Whether this start drops all other members.
    pub force_new_cluster: bool,
    /// Whether `--force-new-cluster` is still set after it has acted. It then doesn't count.
    pub has_left_force_flag: bool,
    skip_unreadable_entries: bool,
    learners_max: u32,
    strict_reconfig_check: bool,
    heartbeat_interval: Duration,
    election_ticks: usize,
    /// The election timeout that calls allow for. It can be inherited, unlike the one that detects silent nodes.
    pub election_wait: Duration,
    request_bytes_max: usize,
    /// The value of `--max-request-bytes` before it is capped.
    requested_bytes_max: usize,
    txn_ops_max: usize,
    /// The size of the store at which NOSPACE is raised. Zero means no limit.
    pub quota_bytes: u64,
    /// Whether a member ends its own NOSPACE alarm once it has room again.
    pub disarms_nospace: bool,
    /// Whether an election begins as soon as the leader's connections have ended.
    pub elects_early: bool,
    /// When old revisions are compacted without a client's request.
    pub auto_compaction: AutoCompaction,
    progress_interval: Duration,
    progress_pace: Duration,
    resumes_quiet_watches: bool,
    /// Whether watchers may come from an earlier store at the same address, or from before a rollback.
    pub expects_earlier_watchers: bool,
    raft_log_bytes: u64,
    cache_bytes: usize,
    /// Memory use above which a member drops values, and a fanout warns. `None` for the default.
    pub soft_memory_bytes: Option<u64>,
    /// Bytes per second for sending the state to new nodes. Zero adapts the rate to the writes.
    pub transfer_rate_bytes: u64,
    window_bytes: usize,
    stream_chunk_bytes: usize,
    watch_memory_bytes: usize,
    connection_age_max: Duration,
    connection_age_grace: Duration,
    max_concurrent_streams: u32,
    keepalive: Keepalive,
    /// How long clients have to disconnect when the server stops.
    pub drain_grace: Duration,
    /// How long a node may go without progress before it counts as stuck.
    pub stuck_timeout: Duration,
    list_memory_bytes: usize,
    slow_request: Duration,
    slow_apply: Duration,
    /// The origins and host names from which HTTP requests are accepted.
    pub access: AccessControl,
    json_gateway: bool,
    extensive_metrics: bool,
    /// The settings for tokens and passwords.
    pub auth: AuthConfig,
}

/// Returns the path of the data directory.
pub fn data_dir_of(flags: &Flags) -> PathBuf {
    PathBuf::from(flags.data_dir.clone().unwrap_or_else(|| format!("{}.tailwater", flags.name)))
}

/// Returns the peer URLs that this node advertises.
///
/// # Errors
/// Fails if a URL flag is invalid. The message names the flag.
pub fn peer_urls_of(roles: Roles, flags: &Flags) -> Result<Vec<String>, String> {
    Ok(Urls::from_flags(roles, flags)?.peer_urls)
}

/// Checks the flags that have a deprecated alias, without opening any files.
///
/// # Errors
/// Fails if a value is invalid. The message names the flag.
pub fn check_renamed(flags: &Flags) -> Result<(), String> {
    time("corrupt-check-time", &flags.corrupt_check_time)?;
    time("warning-unary-request-duration", &flags.warning_unary_request_duration)?;
    time("warning-apply-duration", &flags.warning_apply_duration)?;
    time("compact-hash-check-time", &flags.compact_hash_check_time)?;
    progress_interval(flags)?;
    TraceConfig::from_flags(&flags.traces).map(drop)
}

impl Config {
    /// Validates the flags and builds the configuration.
    ///
    /// # Errors
    /// Fails if a flag is invalid or conflicts with another. The message names the flag and says what to change.
    pub fn from_flags(flags: &Flags) -> Result<Self, String> {
        let roles = Roles::parse(&flags.roles)?;
        let upstream = upstream(roles, flags)?;
        if roles == Roles::Gateway && !flags.prefixes.is_empty() {
            return Err("--prefixes is for fanouts only; a gateway stores no keys and only forwards requests".into());
        }
        if roles == Roles::Gateway && flags.listen_peer_urls.is_some() {
            return Err(
                "--listen-peer-urls can't be used with --roles=gateway, because a gateway doesn't accept peer \
                 connections"
                    .into(),
            );
        }
        let ranges = roles::ranges(&flags.prefixes)?;
        let Urls { listen_clients, client_urls, first_client_url, listen_peers, peer_urls } =
            Urls::from_flags(roles, flags)?;
        let access =
            AccessControl::new(list::non_empty(&flags.cors), list::non_empty(&flags.host_whitelist), &client_urls);
        let (heartbeat_interval, election_ticks) = ticks(flags)?;
        let data_dir = data_dir_of(flags);
        // The membership stored in an existing directory overrides flags that were meant for the first start.
        let founding = if roles.is_member() && !DataDir::is_founded(&data_dir) {
            Some(founding::from_flags(flags, &peer_urls)?)
        } else {
            None
        };
        // The other members identify this member by its URLs in --initial-cluster.
        let peer_urls = founding.as_ref().map_or(peer_urls, |founding| founding.own_urls().to_vec());
        let listens = |flag: &'static str, urls: &str| -> Result<Vec<Listen>, String> {
            let listens = urls::listens(flag, urls)?.into_iter();
            Ok(listens.map(|listen| Listen { reuses_port: flags.socket_reuse_port, ..listen }).collect())
        };
        let client_listens = listens("listen-client-urls", &listen_clients)?;
        let http_listens = listens("listen-client-http-urls", &flags.listen_client_http_urls)?;
        let metrics_listens = listens("listen-metrics-urls", &flags.listen_metrics_urls)?;
        let peer_listens = listens(PEER_FLAG, &listen_peers)?;
        let client_side = [client_listens.as_slice(), http_listens.as_slice()].concat();
        let listens = (client_side.as_slice(), peer_listens.as_slice(), metrics_listens.as_slice());
        let source = urls::first_routed_address(&peer_urls).filter(|_| flags.set_member_localaddr);
        let tls = TlsSides::from_flags(&flags.tls, &data_dir, &upstream, listens, source)?;
        let has_left_force_flag = flags.force_new_cluster && forced::has_acted(&data_dir);
        let config = Self {
            name: flags.name.clone(),
            roles,
            given: flags.given.clone(),
            allowed: flags.allow_unsafe.iter().copied().collect(),
            forwarding_secret: ForwardingSecret(rand::random::<[u8; 32]>().to_vec().into()),
            pass_key: PassKey::random(),
            upstream,
            upstream_policy: upstream_policy(roles, flags)?,
            ranges,
            data_dir,
            wal_dir: flags.wal_dir.as_ref().filter(|place| !place.is_empty()).map(PathBuf::from),
            client_listens,
            http_listens,
            metrics_listens,
            has_public_quota_metrics: flags.public_quota_metrics,
            advertises_tier: advertises_tier(roles, flags, &client_urls)?,
            client_urls,
            first_client_url,
            peer_listens,
            tls,
            follow: Follow::from_flags(roles, &flags.follow)?,
            healing: Healing::from_flags(roles, flags)?,
            archiving: None,
            rebalance_tier: rebalance_tier(roles, flags)?,
            progress_on_close: progress_on_close(roles, flags),
            peer_urls,
            founding,
            ignored_settings: Vec::new(),
            old_peers: OldPeers::default(),
            is_named_etcd: false,
            served: None,
            log: LogConfig::from_flags(flags)?,
            audit: AuditConfig::from_flags(roles, flags)?,
            traces: TraceConfig::from_flags(&flags.traces)?,
            reported_version: reported_version(&flags.reported_version)?,
            initial_corrupt_check: flags.initial_corrupt_check,
            corrupt_check_interval: time("corrupt-check-time", &flags.corrupt_check_time)?,
            compact_check_interval: if flags.compact_hash_check {
                time("compact-hash-check-time", &flags.compact_hash_check_time)?
            } else {
                Duration::ZERO
            },
            force_new_cluster: flags.force_new_cluster && !has_left_force_flag,
            has_left_force_flag,
            skip_unreadable_entries: skip_unreadable_entries(flags)?,
            learners_max: flags.max_learners,
            strict_reconfig_check: flags.strict_reconfig_check,
            heartbeat_interval,
            election_ticks,
            election_wait: heartbeat_interval * u32::try_from(election_ticks).unwrap_or(u32::MAX),
            // Earlier releases accepted any value, so a value above the maximum is capped instead of rejected. `warn`
            // logs this.
            request_bytes_max: (flags.max_request_bytes as usize).min(REQUEST_BYTES_MAX),
            requested_bytes_max: flags.max_request_bytes as usize,
            txn_ops_max: flags.max_txn_ops as usize,
            quota_bytes: match flags.quota_backend_bytes {
                0 => defaults::QUOTA_BYTES as u64,
                bytes => u64::try_from(bytes).unwrap_or(0),
            },
            disarms_nospace: flags.auto_disarm_nospace,
            elects_early: flags.early_election,
            auto_compaction: auto_compaction(flags)?,
            progress_interval: progress_interval(flags)?,
            progress_pace: progress_pace(flags)?,
            resumes_quiet_watches: flags.resume_quiet_watches != Some(false),
            expects_earlier_watchers: flags.resume_quiet_watches != Some(true),
            raft_log_bytes: flags.raft_log_bytes.max(RAFT_LOG_BYTES_MIN),
            cache_bytes: at_least("cache-bytes", flags.cache_bytes, CACHE_BYTES_MIN)?,
            soft_memory_bytes: flags.soft_memory_bytes,
            transfer_rate_bytes: if flags.transfer_rate_bytes == 0 {
                0
            } else {
                at_least("transfer-rate-bytes", flags.transfer_rate_bytes, 1 << 20)?
            },
            window_bytes: flags.window_bytes.unwrap_or(if roles.is_member() {
                defaults::MEMBER_WINDOW_BYTES
            } else {
                defaults::FANOUT_WINDOW_BYTES
            }),
            stream_chunk_bytes: at_least("stream-chunk-bytes", flags.stream_chunk_bytes, 4096)?,
            watch_memory_bytes: at_least("watch-memory-bytes", flags.watch_memory_bytes, flags.stream_chunk_bytes)?,
            list_memory_bytes: flags.list_memory_bytes,
            connection_age_max: time("max-connection-age", &flags.max_connection_age)?,
            connection_age_grace: time("max-connection-age-grace", &flags.max_connection_age_grace)?,
            max_concurrent_streams: flags.max_concurrent_streams,
            keepalive: Keepalive {
                pings_apart: time("grpc-keepalive-min-time", &flags.grpc_keepalive_min_time)?,
                limits_tls: flags.given.has("grpc-keepalive-min-time"),
                interval: time("grpc-keepalive-interval", &flags.grpc_keepalive_interval)?,
                timeout: time("grpc-keepalive-timeout", &flags.grpc_keepalive_timeout)?,
            },
            drain_grace: time("drain-grace", &flags.drain_grace)?,
            stuck_timeout: stuck_timeout(flags)?,
            slow_request: time("warning-unary-request-duration", &flags.warning_unary_request_duration)?,
            slow_apply: time("warning-apply-duration", &flags.warning_apply_duration)?,
            access,
            json_gateway: flags.enable_grpc_gateway,
            extensive_metrics: flags.metrics == "extensive",
            auth: auth_flags::parse(flags)?,
        };
        config.check_guards()?;
        // This may create the archive's directory, so it comes after every other refusal.
        Ok(Self { archiving: Archiving::from_flags(roles, flags)?, ..config })
    }

    /// Returns this node's own `--election-timeout`, in whole heartbeats.
    pub fn election_timeout(&self) -> Duration {
        self.heartbeat_interval * u32::try_from(self.election_ticks).unwrap_or(u32::MAX)
    }

    /// Returns the timeout for a proposal.
    pub fn request_timeout(&self) -> Duration {
        Duration::from_secs(5) + 2 * self.election_wait
    }

    /// Returns the write plane configuration.
    pub fn consensus(&self, data_dir: &DataDir) -> ConsensusConfig {
        let identity = data_dir.identity;
        // As in etcd: 1.5 times the election timeout, rounded up to whole seconds.
        let lease_ttl_min = (3 * self.election_timeout().as_millis() / 2).div_ceil(1000);
        let member_id = MemberId(identity.member_id);
        let members = data_dir.members.clone();
        ConsensusConfig {
            founding: data_dir.founds,
            source_urls: self.follow.urls.clone(),
            force_new_cluster: self.force_new_cluster,
            skip_unreadable_entries: self.skip_unreadable_entries,
            learners_max: self.learners_max,
            strict_reconfig_check: self.strict_reconfig_check,
            expects_rollbacks: self.expects_earlier_watchers,
            heartbeat_interval: self.heartbeat_interval,
            election_ticks: self.election_ticks,
            request_bytes_max: self.request_bytes_max,
            request_timeout: self.request_timeout(),
            lease_ttl_min: i64::try_from(lease_ttl_min).unwrap_or(i64::MAX),
            quota_bytes: self.quota_bytes,
            slow_apply: self.slow_apply,
            memtable_bytes: self.cache_bytes / 5,
            block_cache_bytes: self.cache_bytes / 5 * 2,
            raft_log_bytes: self.raft_log_bytes,
            raft_recent_bytes_max: self.cache_bytes / 5,
            tail_hot_bytes_max: self.cache_bytes / 5,
            ..ConsensusConfig::new(self.data_dir.clone(), member_id, identity.cluster_id, members)
        }
    }

    /// Returns the read plane configuration.
    pub fn fanout(&self, identity: Identity) -> FanoutConfig {
        // A fanout's archive writer follows the tail like a downstream fanout. A member's writer reads the event log.
        let writes_archive = self.archiving.is_some() && !self.roles.is_member();
        FanoutConfig {
            cluster_id: identity.cluster_id,
            member_id: identity.member_id,
            window_bytes_max: self.window_bytes,
            stream_chunk_bytes: self.stream_chunk_bytes,
            watch_memory_bytes_max: self.watch_memory_bytes,
            list_memory_bytes_max: self.list_memory_bytes,
            fragment_bytes_max: self.request_bytes_max + 512 * 1024,
            progress_interval: self.progress_interval,
            ranges: self.ranges.clone(),
            relay_bytes_max: if self.is_relay() || writes_archive { RELAY_BYTES_MAX } else { 0 },
            ..FanoutConfig::default()
        }
    }

    /// Applies the settings that a running fanout can change.
    pub fn set_up(&self, fanout: &Fanout) {
        fanout.set_fragment_bytes_max(self.message_bytes_max());
        fanout.set_progress_interval(self.progress_interval);
        fanout.set_progress_pace(self.progress_pace);
        fanout.set_resumes_quiet_watches(self.resumes_quiet_watches);
    }

    /// Returns the API server's configuration.
    pub fn api_server(&self, identity: Identity) -> ApiServerConfig {
        ApiServerConfig {
            cluster_id: identity.cluster_id,
            member_id: identity.member_id,
            request_bytes_max: self.request_bytes_max,
            txn_ops_max: self.txn_ops_max,
            request_timeout: self.request_timeout(),
            election_timeout: self.election_wait,
            slow_request: self.slow_request,
            reported_version: self.reported_version.clone(),
            quota_bytes: self.quota_bytes,
            access: self.access.clone(),
            json_gateway: self.json_gateway,
            extensive_metrics: self.extensive_metrics,
            auto_compaction: self.auto_compaction,
            auth: self.auth.clone(),
        }
    }

    /// Returns what the plan of a move compares between two cells.
    pub fn cell_settings(&self) -> cells::Settings {
        let audited = |level| self.audit.iter().flat_map(|audit| audit.keys_at(level)).map(|it| (&it).into()).collect();
        cells::Settings {
            request_bytes_max: self.request_bytes_max as u64,
            txn_ops_max: self.txn_ops_max as u64,
            has_audit_log: self.audit.is_some(),
            audited_writes: audited(AuditLevel::Writes),
            audited_reads: audited(AuditLevel::All),
        }
    }

    /// Returns the access rules of the JSON API, or `None` if the API is disabled.
    pub fn json_access(&self) -> Option<AccessControl> {
        self.json_gateway.then(|| self.access.clone())
    }

    /// Returns this member's client URLs for the member list, from which clients take their endpoints. A port that refuses
    /// all calls is left out. A member without such a port may name the fanouts' address.
    pub fn published_client_urls(&self) -> Vec<String> {
        let refuses_calls = !self.roles.serves_clients() && !self.client_listens.is_empty();
        if refuses_calls { Vec::new() } else { self.client_urls.clone() }
    }

    /// Whether this node is a fanout that other nodes can follow.
    pub fn is_relay(&self) -> bool {
        !self.roles.is_member() && !self.peer_listens.is_empty()
    }

    /// Whether this node needs the auth secrets. A relay needs them to check logins for downstream fanouts. A fanout
    /// that holds only some keys needs them to issue tokens when it forwards calls from clients that authenticate by
    /// certificate.
    pub fn needs_secrets(&self) -> bool {
        self.is_relay() || !self.ranges.is_empty() && self.tls.client.client_cert_auth
    }

    /// Returns the description that this node announces to other nodes.
    pub fn announced(&self, id: MemberId, cluster_id: u64) -> NodeReport {
        NodeReport {
            id,
            name: self.name.clone(),
            roles: self.roles.names(),
            forwarding_secret: self.forwarding_secret.clone(),
            client_urls: self.client_urls.clone(),
            peer_urls: self.peer_urls.clone(),
            ranges: self.ranges.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            cluster_id,
            allowed_unsafe: self.allowed.iter().map(Unsafe::to_string).collect(),
            ..Default::default()
        }
    }

    /// Returns the maximum size of a message from a client.
    pub fn message_bytes_max(&self) -> usize {
        self.request_bytes_max + 512 * 1024
    }

    /// Logs warnings about settings that are allowed but not recommended.
    pub fn warn(&self) {
        if self.has_left_force_flag {
            let advice = forced::advice(&self.data_dir);
            tracing::warn!(advice, "ignoring --force-new-cluster, which has acted already");
        }
        if self.requested_bytes_max > self.request_bytes_max {
            tracing::warn!(
                max_request_bytes = self.requested_bytes_max,
                used = self.request_bytes_max,
                "lowered --max-request-bytes to the size of the largest request that can be replicated"
            );
        }
        if self.request_bytes_max > REQUEST_BYTES_ADVISED {
            tracing::warn!(
                max_request_bytes = self.request_bytes_max,
                recommended_request_bytes = REQUEST_BYTES_ADVISED,
                "exceeded recommended request limit"
            );
        }
        let is_set = self.progress_pace != defaults::PROGRESS_PACE || !self.resumes_quiet_watches;
        if is_set && !matches!(self.roles, Roles::All | Roles::Fanout) {
            tracing::warn!(
                "--watch-progress-pace and --resume-quiet-watches have no effect on this node; set them on the \
                 members and fanouts that serve watches"
            );
        }
        let only_verifies = matches!(&self.auth.token, TokenConfig::Jwt(jwt) if jwt.private_key.is_none());
        if only_verifies && self.roles != Roles::Gateway {
            tracing::warn!(
                "--auth-token has no priv-key, so this node verifies tokens, but logins with a password fail here; add \
                 the priv-key, unless clients get their tokens elsewhere"
            );
        }
    }

    /// Returns the settings for connections to other nodes.
    pub fn link(&self) -> LinkConfig {
        let link = LinkConfig::default();
        // As in etcd, a long election timeout implies a slow network, where connecting also takes longer.
        let connect_timeout = link.connect_timeout.max(self.election_timeout());
        let pass_key = self.roles.is_member().then(|| self.pass_key.clone());
        LinkConfig {
            old_peers: self.old_peers.clone(),
            tls: Some(self.tls.peer_dialer.clone()),
            pass_key,
            connect_timeout,
            ..link
        }
    }

    /// Returns the settings for client connections.
    pub fn connections(&self) -> ConnectionLimits {
        ConnectionLimits {
            age_max: self.connection_age_max,
            age_grace: self.connection_age_grace,
            streams_max: self.max_concurrent_streams,
            keepalive: self.keepalive,
            // Replicas trust the user names that a gateway passes on, so a gateway never takes a name from a
            // certificate that was verified only against the system's CAs.
            has_named_users: self.tls.client.client_cert_auth
                && (self.roles != Roles::Gateway || self.tls.client.trusted_ca_file.is_some()),
        }
    }
}

/// Validates `--skip-unreadable-entries`. The flag requires a single-member cluster, because members would diverge if
/// only one of them skipped a log entry.
fn skip_unreadable_entries(flags: &Flags) -> Result<bool, String> {
    if flags.skip_unreadable_entries && !flags.force_new_cluster {
        Err("--skip-unreadable-entries needs --force-new-cluster, because other members would not skip the same \
             entries"
            .into())
    } else {
        Ok(flags.skip_unreadable_entries)
    }
}

fn upstream_policy(roles: Roles, flags: &Flags) -> Result<UpstreamPolicy, String> {
    match flags.upstream_policy.as_deref() {
        Some(_) if roles != Roles::Fanout => {
            Err("--upstream-policy is for fanouts and relays only; other nodes follow no upstream".into())
        }
        Some("strict") => Ok(UpstreamPolicy::Strict),
        Some("equal") => Ok(UpstreamPolicy::Equal),
        _ => Ok(UpstreamPolicy::Ordered),
    }
}

fn advertises_tier(roles: Roles, flags: &Flags, client_urls: &[String]) -> Result<bool, String> {
    let is_unspecified = |url: &&String| url.contains("://0.0.0.0:") || url.contains("://[::]:");
    match client_urls.iter().find(is_unspecified) {
        _ if !flags.advertise_tier => Ok(false),
        _ if roles.is_member() => {
            Err("--advertise-tier is for fanouts and gateways only; a member always lists the members".into())
        }
        Some(url) => Err(format!(
            "--advertise-tier would give {url} to clients; put an address that they can reach in --advertise-client-urls"
        )),
        None => Ok(true),
    }
}

fn rebalance_tier(roles: Roles, flags: &Flags) -> Result<String, String> {
    if !flags.rebalance_tier.is_empty() && (roles.is_member() || roles == Roles::Gateway) {
        Err("--rebalance-tier is for fanouts only; on other nodes, use --max-connection-age".into())
    } else {
        Ok(flags.rebalance_tier.clone())
    }
}

fn progress_on_close(roles: Roles, flags: &Flags) -> Option<ProgressOnClose> {
    let has_tier = !flags.rebalance_tier.is_empty();
    match flags.progress_on_close {
        Some(true) => Some(ProgressOnClose::All),
        // A gateway can't have a tier, and is balanced by the age of its connections.
        Some(false) => (has_tier || roles == Roles::Gateway).then_some(ProgressOnClose::Asked),
        None => has_tier.then_some(ProgressOnClose::Asked),
    }
}

/// Parses a duration flag. Only Tailwater's own flags accept days, so that any value accepted for an etcd flag also
/// works with etcd.
fn time(flag: &str, text: &str) -> Result<Duration, String> {
    let parse = if has_flag(flag) { duration::parse } else { duration::parse_with_days };
    parse(text).map_err(|reason| format!("--{flag}: {reason}"))
}

/// Returns the `--upstream` URLs of a fanout or gateway, in the order given.
fn upstream(roles: Roles, flags: &Flags) -> Result<Vec<String>, String> {
    match (roles.is_member(), flags.upstream.is_empty()) {
        (true, true) if !flags.prefixes.is_empty() => {
            Err("--prefixes is for fanouts only, because a member stores all keys; remove the flag or use \
                 --roles=fanout"
                .into())
        }
        (true, true) => Ok(Vec::new()),
        (true, false) => {
            Err("--upstream is for fanouts and gateways only; remove the flag or use --roles=fanout".into())
        }
        (false, true) => {
            Err(format!("--roles={} needs --upstream, the peer URLs of members or of fanouts to follow", flags.roles))
        }
        (false, false) => {
            urls::parse("upstream", &flags.upstream)?;
            Ok(list::non_empty(&flags.upstream))
        }
    }
}

fn ticks(flags: &Flags) -> Result<(Duration, usize), String> {
    let heartbeat = flags.heartbeat_interval;
    let election = flags.election_timeout;
    if heartbeat == 0 {
        return Err("--heartbeat-interval must be at least 1 ms".into());
    }
    if election / heartbeat < 5 {
        return Err(format!(
            "--election-timeout ({election} ms) must be at least five times --heartbeat-interval ({heartbeat} ms)"
        ));
    }
    if election > 50_000 {
        return Err(format!("--election-timeout ({election} ms) must be at most 50000 ms"));
    }
    Ok((Duration::from_millis(heartbeat.into()), (election / heartbeat) as usize))
}

fn auto_compaction(flags: &Flags) -> Result<AutoCompaction, String> {
    let text = flags.auto_compaction_retention.as_str();
    match flags.auto_compaction_mode.as_str() {
        "revision" => match text.parse::<i64>() {
            Ok(0) => Ok(AutoCompaction::Off),
            Ok(kept) if kept > 0 => Ok(AutoCompaction::Revisions(kept)),
            _ => Err(format!("--auto-compaction-retention: {text:?} must be a number of revisions in revision mode")),
        },
        "periodic" | "" => {
            let period = match text.parse::<u32>() {
                Ok(hours) => Duration::from_secs(u64::from(hours) * 3600),
                Err(_) => time("auto-compaction-retention", text)?,
            };
            Ok(if period.is_zero() { AutoCompaction::Off } else { AutoCompaction::Periodic(period) })
        }
        other => Err(format!("--auto-compaction-mode: {other:?} must be periodic or revision")),
    }
}

fn progress_interval(flags: &Flags) -> Result<Duration, String> {
    let interval = time("watch-progress-notify-interval", &flags.watch_progress_notify_interval)?;
    if interval.is_zero() {
        return Ok(defaults::PROGRESS_INTERVAL);
    }
    if interval < Duration::from_millis(100) {
        return Err("--watch-progress-notify-interval must be at least 100ms, or 0 for the default of 10m".into());
    }
    Ok(interval)
}

fn progress_pace(flags: &Flags) -> Result<Duration, String> {
    let pace = time("watch-progress-pace", &flags.watch_progress_pace)?;
    if pace > Duration::from_millis(100) {
        return Err(
            "--watch-progress-pace must be at most 100ms, the interval at which kube-apiserver requests progress"
                .into(),
        );
    }
    Ok(pace)
}

fn stuck_timeout(flags: &Flags) -> Result<Duration, String> {
    let Some(text) = &flags.stuck_timeout else {
        // The timeout must be long enough that no node counts as stuck during an election.
        return Ok(defaults::STUCK_TIMEOUT.max(5 * Duration::from_millis(flags.election_timeout.into())));
    };
    let timeout = time("stuck-timeout", text)?;
    if timeout < Duration::from_secs(4) {
        return Err("--stuck-timeout must be at least 4s, so that a node has time to try its other sources".into());
    }
    Ok(timeout)
}

fn at_least<T: PartialOrd + std::fmt::Display>(flag: &str, value: T, least: T) -> Result<T, String> {
    if value < least { Err(format!("--{flag} ({value}) must be at least {least}")) } else { Ok(value) }
}

fn reported_version(text: &str) -> Result<String, String> {
    let parts: Vec<&str> = text.split('.').collect();
    if parts.len() == 3 && parts[..2].iter().all(|part| part.parse::<u32>().is_ok()) {
        return Ok(text.to_owned());
    }
    Err(format!("--reported-version: {text:?} must have the form major.minor.patch, as in 3.7.3"))
}

#[cfg(test)]
mod tests;
