//! Replica configuration.

use std::path::PathBuf;
use std::time::Duration;

use tailwater_model::{HistoryId, Member, MemberId, defaults};

/// Replica settings. Validated by [`crate::Consensus::start`].
#[derive(Clone, Debug)]
pub struct ConsensusConfig {
    /// The directory that contains `raft/` and `state/`. Created if missing.
    pub data_dir: PathBuf,
    /// This member's ID.
    pub member_id: MemberId,
    /// The cluster ID.
    pub cluster_id: u64,
    /// The founding members if `founding` is set, otherwise the members known so far. Used until the stored state has a
    /// member list.
    pub initial_members: Vec<Member>,
    /// Whether a member with an empty directory creates a new cell together with the initial members. If not, the
    /// member waits for the existing cell that added it, and neither votes nor campaigns until it appears in that
    /// cell's log or state. Default true.
    pub founding: bool,
    /// Client URLs of an etcd cluster. If this member founds the cell, the cell becomes a mirror of that cluster.
    /// Default none.
    pub source_urls: Vec<String>,
    /// Whether to restart from this directory's data as a single-member cell with a new history. Intended for a cell
    /// that has permanently lost its quorum, or a sole member whose raft log has lost acknowledged entries. Default
    /// false.
    pub force_new_cluster: bool,
    /// With `force_new_cluster`, skip commands in the raft log that this version can't apply. They would otherwise stop
    /// the member. Default false.
    pub skip_unreadable_entries: bool,
    /// Maximum number of learners while this member is the leader. Default 1.
    pub learners_max: u32,
    /// Reject membership changes that could cost the cell its quorum. Default true.
    pub strict_reconfig_check: bool,
    /// As a new leader, suspend quiet watches unless members that kept running rule out a rollback. Default false.
    pub expects_rollbacks: bool,
    /// Duration of one raft tick; the leader's heartbeat interval. Default 100 ms.
    pub heartbeat_interval: Duration,
    /// Ticks without a leader before an election. Default 10.
    pub election_ticks: usize,
    /// Maximum size of an encoded request, give or take a few bytes for the command's envelope. The API server enforces
    /// the exact limit, and counts bytes as etcd does. Default 1.5 MiB.
    pub request_bytes_max: usize,
    /// Maximum total size, in bytes, of the commands batched into one raft entry. Default 4 MiB.
    pub batch_bytes_max: usize,
    /// Maximum total size of pending proposals, in bytes. Further proposals are rejected. Default 256 MiB.
    pub proposal_queue_bytes_max: usize,
    /// Proposals are rejected while more than this many committed entries are waiting to be applied. Default 5000.
    pub apply_lag_max: u64,
    /// How long a proposal waits for its response. Default 5 s + 2 × election timeout.
    pub request_timeout: Duration,
    /// Minimum lease TTL, in seconds: ceil(3 × election ticks ÷ 2 × heartbeat). This is 2 with the default settings.
    pub lease_ttl_min: i64,
    /// The NOSPACE alarm is raised when the keys and their history exceed this many bytes. Default 0, which means no
    /// quota.
    pub quota_bytes: u64,
    /// The state is flushed when its memtables reach this many bytes, or earlier in a small or idle store. Default 64
    /// MiB.
    pub memtable_bytes: usize,
    /// Size of the RocksDB block cache, in bytes. Default 128 MiB.
    pub block_cache_bytes: usize,
    /// When the raft log exceeds this many bytes, it is trimmed to half that size. The remainder serves peers that were
    /// briefly offline. For a slow peer, the log may grow to four times this size. Default 64 MiB.
    pub raft_log_bytes: u64,
    /// Memory limit, in bytes, for raft entries that are cached until they are applied and all live peers have them.
    /// Default 64 MiB.
    pub raft_recent_bytes_max: usize,
    /// Memory limit, in bytes, for the frames kept for tail readers. Default 64 MiB.
    pub tail_hot_bytes_max: usize,
    /// A batch of writes that takes longer than this to apply is counted and logged. Default 100 ms, as in etcd.
    pub slow_apply: Duration,
    /// Extra delay added to each raft log sync. Only used in tests and experiments.
    pub sync_delay: Duration,
}

impl ConsensusConfig {
    /// Returns how long a follower waits for its leader, at least, before it asks for an election.
    #[must_use]
    pub fn election_timeout(&self) -> Duration {
        self.heartbeat_interval * u32::try_from(self.election_ticks).unwrap_or(u32::MAX)
    }

    /// Returns the default settings for a founding member.
    #[must_use]
    pub fn new(data_dir: PathBuf, member_id: MemberId, cluster_id: u64, initial_members: Vec<Member>) -> Self {
        Self {
            data_dir,
            member_id,
            cluster_id,
            initial_members,
            founding: true,
            source_urls: Vec::new(),
            force_new_cluster: false,
            skip_unreadable_entries: false,
            learners_max: defaults::LEARNERS_MAX,
            strict_reconfig_check: true,
            expects_rollbacks: false,
            heartbeat_interval: defaults::HEARTBEAT_INTERVAL,
            election_ticks: defaults::ELECTION_TICKS as usize,
            request_bytes_max: defaults::REQUEST_BYTES_MAX,
            batch_bytes_max: 4 << 20,
            proposal_queue_bytes_max: 256 << 20,
            apply_lag_max: 5000,
            request_timeout: Duration::from_secs(7),
            lease_ttl_min: 2,
            quota_bytes: 0,
            memtable_bytes: defaults::CACHE_BYTES / 5,
            block_cache_bytes: defaults::CACHE_BYTES / 5 * 2,
            raft_log_bytes: defaults::RAFT_LOG_BYTES as u64,
            raft_recent_bytes_max: defaults::CACHE_BYTES / 5,
            tail_hot_bytes_max: defaults::CACHE_BYTES / 5,
            slow_apply: Duration::from_millis(100),
            sync_delay: Duration::ZERO,
        }
    }
}

/// The random values that make each run of a member unique.
#[derive(Clone, Copy, Debug)]
pub struct Chosen {
    /// Salt for the raft log's checksums.
    pub salt: u64,
    /// Identifies this run's proposals. Never 0.
    pub proposer_id: u64,
    /// The history ID to use if this member bootstraps the cell. Never 0.
    pub history_id: u64,
    /// Random seed for election timeouts and terms.
    pub seed: u64,
}

impl Chosen {
    pub(crate) fn random() -> Self {
        let any = || rand::random_range(1..=u64::MAX);
        let history_id = rand::random_range(1..HistoryId::RESERVED_MIN.0);
        Self { salt: any(), proposer_id: any(), history_id, seed: any() }
    }
}
