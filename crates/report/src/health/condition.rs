//! The table of conditions. A condition exists only through its row.
//!
//! If several conditions fail a probe, the first in the table gives the reason.

use self::Effect::{RefusesCalls, Unhealthy, Unready, Warns};
use self::Logged::{Error, Info, Warning, WarningIfItLasts};
use crate::runbook::see;

/// What a condition does to calls and probes. Each effect includes those before it, and has the reason that they give.
/// No condition fails `/livez`.
///
/// A node with a read plane answers with etcd's named checks, which read the same alarms, leader and table of cells.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    Warns,
    /// `/health` fails. This is the effect of NOSPACE alone, whose reason the probe knows.
    Unhealthy,
    /// `/readyz` fails.
    Unready(&'static str),
    /// Calls get UNAVAILABLE, and streams end.
    RefusesCalls(&'static str),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Logged {
    /// For what is routine, or has a warning of its own.
    Info,
    /// For what every start or election brings for a moment.
    WarningIfItLasts,
    Warning,
    Error,
}

/// What the table says about one condition.
pub struct Row {
    /// The name in JSON, the metric and the log.
    pub kind: &'static str,
    pub(crate) effect: Effect,
    pub(super) logged: Logged,
    /// What is wrong, in one line.
    pub summary: &'static str,
    remedy: &'static str,
    /// A heading of the runbook.
    pub(crate) section: &'static str,
}

impl Row {
    /// Returns what to do, and where to read more. `detail` replaces the row's remedy.
    pub(crate) fn advice(&self, detail: Option<&str>) -> String {
        format!("{}. {}", detail.unwrap_or(self.remedy).trim_end_matches('.'), see(self.section))
    }
}

impl Condition {
    /// Returns `None` for a kind from a later release.
    pub(crate) fn of_kind(kind: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|condition| condition.row().kind == kind)
    }

    /// Whether a fanout with this condition stays with keys that the members lack.
    pub(crate) fn keeps_copy(self) -> bool {
        matches!(self, Self::EmptyCluster | Self::LostWrites | Self::Stranger)
    }

    /// Whether the condition is about the cluster, so that it says nothing against the node that reports it.
    pub(crate) fn is_shared(self) -> bool {
        matches!(
            self,
            Self::Corrupt
                | Self::NoSpace
                | Self::NoLeader
                | Self::MemberAway
                | Self::HealingSlow
                | Self::LeaderChanges
                | Self::CellAway
                | Self::TenantQuota
                | Self::NoCompaction
        )
    }
}

macro_rules! conditions {
    ($($name:ident {
        kind: $kind:expr,
        effect: $effect:expr,
        logged: $logged:expr,
        summary: $summary:literal,
        remedy: $remedy:expr,
        section: $section:expr,
    })*) => {
        /// Something about a node that an operator should know.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Condition {
            $(#[doc = $summary] $name,)*
        }

        impl Condition {
            pub(crate) const ALL: &[Self] = &[$(Self::$name,)*];

            /// Returns this condition's row of the table.
            pub const fn row(self) -> Row {
                match self {
                    $(Self::$name => Row {
                        kind: $kind,
                        effect: $effect,
                        logged: $logged,
                        summary: $summary,
                        remedy: $remedy,
                        section: $section,
                    },)*
                }
            }
        }
    };
}

conditions! {
    Corrupt {
        kind: "corrupt",
        effect: Unready("ALARM CORRUPT"),
        logged: Error,
        summary: "CORRUPT is raised, so writes are refused",
        remedy: "the leader's log has the cause. If a member's data differs, replace that member. Then disarm the alarm",
        section: "CORRUPT",
    }
    NoSpace {
        kind: "nospace",
        effect: Unhealthy,
        logged: Warning,
        summary: "NOSPACE is raised, so writes are refused",
        remedy: "delete keys and compact, or raise --quota-backend-bytes. A member that is down can't end its own alarm",
        section: "NOSPACE",
    }
    Quarantined {
        kind: "quarantined",
        effect: RefusesCalls("the data of this member differs from that of its cluster, which continues without it"),
        logged: Error,
        summary: "the data of this member differs from that of its cluster, which continues without it",
        remedy: "it is quarantined, and keeps its data. If the other members have the correct data, replace this member; \
                 if this member does, stop them and start it with --force-new-cluster",
        section: "A disk came back or was lost",
    }
    FirstCopy {
        kind: "first-copy",
        effect: Unready("this mirror has no copy of its etcd yet; see `tailwater move --status`"),
        logged: Info,
        summary: "this mirror has no copy of its etcd yet",
        remedy: "`tailwater move --status` shows the progress",
        section: "A mirror has a problem",
    }
    EmptyCluster {
        kind: "empty-cluster",
        effect: RefusesCalls("tailwater: the cluster came back empty, and this fanout keeps its old keys"),
        logged: Error,
        summary: "the cluster came back empty or with other data, so this fanout keeps its old keys and refuses calls",
        remedy: "it may have the last copy, so first run `tailwater snapshot save FILE --from-memory` against it. If \
                 the members have lost their data, restore them. If they have the data that you want, as after \
                 undoing a restore, restart this fanout. Members without disks need --allow-unsafe=empty-cluster here",
        section: "The cluster came back empty",
    }
    LostWrites {
        kind: "lost-writes",
        effect: RefusesCalls("tailwater: this fanout keeps writes that its cluster has lost; save them, and restart it"),
        logged: Error,
        summary: "this fanout has writes that --force-new-cluster has lost, so it keeps them and refuses calls",
        remedy: "run `tailwater snapshot save FILE --from-memory` against it, restart it, and put the keys back with \
                 `tailwater restore --snapshot=FILE`. To give up those writes, only restart it",
        section: "A fanout keeps lost writes",
    }
    Stranger {
        kind: "stranger",
        effect: RefusesCalls("tailwater: this node's --upstream now leads to another cluster, and it keeps its old keys"),
        logged: Error,
        summary: "--upstream now leads to a cluster with other data, so this fanout keeps its old keys and refuses calls",
        remedy: "it may have the last copy, so first run `tailwater snapshot save FILE --from-memory` against it. Then \
                 bring its own cluster back, or restart this fanout to follow the other one",
        section: "An upstream belongs to another cluster",
    }
    OtherCluster {
        kind: "other-cluster",
        effect: RefusesCalls(
            "tailwater: this node's --upstream now leads to another cluster; stop one of the clusters, or restart this node",
        ),
        logged: Error,
        summary: "--upstream now leads to another cluster, although this node's own had a leader in the last minute, \
                  so it refuses calls",
        remedy: "to keep its cluster, stop the other one, or correct --upstream. To follow the other one, restart this node",
        section: "An upstream belongs to another cluster",
    }
    Refused {
        kind: "refused",
        effect: RefusesCalls("tailwater: the upstreams refuse this node, because it has no credential"),
        logged: Error,
        summary: "the upstreams refuse this node, because it has no credential",
        remedy: "give it a peer certificate that only nodes can have. Its log has their answer",
        section: "A node has no credential",
    }
    Stuck {
        kind: "stuck",
        effect: RefusesCalls("tailwater: this node is stuck behind the leader; use another one"),
        logged: Warning,
        summary: "this node is stuck behind the leader, and refuses calls",
        remedy: "heartbeats arrive, but no entries. Check its disk, and the link to the node above it",
        section: "A node is stuck",
    }
    Transfer {
        kind: "transfer",
        effect: RefusesCalls("tailwater: the state is being transferred"),
        logged: Info,
        summary: "the state is being transferred",
        remedy: "wait until it has all keys",
        section: "A fanout that is not ready",
    }
    NoTail {
        kind: "no-tail",
        effect: RefusesCalls("tailwater: no live tail from any upstream"),
        logged: Warning,
        summary: "this fanout has no live tail from any upstream, and refuses calls",
        remedy: "start the nodes in its --upstream, or check the network to them",
        section: "A fanout that is not ready",
    }
    Detached {
        kind: "detached",
        effect: Unready(tailwater_api::errors::DETACHED),
        logged: Warning,
        summary: "the cell is detached",
        remedy: "it serves no keys. `tailwater cells show` says why",
        section: "A cell is detached or away",
    }
    NoCell {
        kind: "no-cell",
        effect: Unready(
            "tailwater: no cell in this gateway's table is serving; if they were all abandoned, restart the gateway",
        ),
        logged: Warning,
        summary: "no cell in this gateway's table is serving",
        remedy: "if they were all abandoned, restart the gateway",
        section: "A cell is detached or away",
    }
    NoReplica {
        kind: "no-replica",
        effect: Unready("tailwater: no known replica answers reads"),
        logged: WarningIfItLasts,
        summary: "no known replica answers this gateway's reads",
        remedy: "it must reach the client URLs of the members or fanouts",
        section: "A gateway that is not ready",
    }
    NoUpstream {
        kind: "no-upstream",
        effect: RefusesCalls("tailwater: waiting for an upstream"),
        logged: WarningIfItLasts,
        summary: "waiting for an upstream",
        remedy: "start the members, or correct --upstream: it needs the peer URLs of members or relays. This node's \
                 log has the error for each URL",
        section: "A fanout that is not ready",
    }
    ClientsRefused {
        kind: "clients-refused",
        effect: Unready("tailwater: this node refuses its clients, because it can't check their certificates"),
        logged: Error,
        summary: "this node refuses its clients, because it can't check their certificates",
        remedy: "serve https with --cert-file, --key-file, --trusted-ca-file and --client-cert-auth",
        section: "A node refuses its clients",
    }
    AuditRefuses {
        kind: "audit-refuses",
        effect: Unready("tailwater: this node can't write its audit log"),
        logged: Warning,
        summary: "this node refuses the calls that it can't audit",
        remedy: "let it write the file of --audit-log again",
        section: "The audit log can't be written",
    }
    NoLeader {
        kind: "no-leader",
        effect: Unready("RAFT NO LEADER"),
        logged: WarningIfItLasts,
        summary: "there is no leader, so writes and linearizable reads fail",
        remedy: "a majority of the members must be running and able to reach each other",
        section: "No leader",
    }
    NoRoute {
        kind: "no-route",
        effect: Unready("tailwater: this fanout's calls don't reach the leader"),
        logged: Warning,
        summary: "this fanout's calls don't reach the leader, so its writes and renewals fail",
        remedy: "let it, or the relay that it follows, connect to the peer URL of every member. Its watches go on",
        section: "A fanout can't reach the leader",
    }
    Starting {
        kind: "starting",
        effect: Unready("this member is starting"),
        logged: Info,
        summary: "this member is starting",
        remedy: "if that lasts, its log says what it waits for",
        section: "A node that does not start",
    }
    Stopping {
        kind: "stopping",
        effect: Unready("server stopping"),
        logged: Info,
        summary: "this node is stopping",
        remedy: "its clients move to other nodes",
        section: "A node is stopping",
    }
    DiskStalled {
        kind: "disk-stalled",
        effect: Warns,
        logged: Warning,
        summary: "this member's disk has stalled",
        remedy: "move other work off that disk, or move the member",
        section: "A slow disk",
    }
    WritesThrottled {
        kind: "writes-throttled",
        effect: Warns,
        logged: Warning,
        summary: "garbage is filling this member's disk, so it slows down or refuses writes while it leads",
        remedy: "wait for a copy or hash to end, or give it a faster disk",
        section: "Writes are slowed down",
    }
    WriteStall {
        kind: "write-stall",
        effect: Warns,
        logged: Warning,
        summary: "this member's disk can't keep up, so RocksDB holds writes back",
        remedy: "give it a faster disk",
        section: "Writes are slowed down",
    }
    Copying {
        kind: "copying",
        effect: Warns,
        logged: Info,
        summary: "copying the state",
        remedy: "wait until it has caught up",
        section: "A member copies the state",
    }
    CopyFailed {
        kind: "copy-failed",
        effect: Warns,
        logged: Warning,
        summary: "failed to copy the state of another member",
        remedy: "it tries again. Its log says why; check its free space",
        section: "A member copies the state",
    }
    QuotaNearlyFull {
        kind: "quota-nearly-full",
        effect: Warns,
        logged: Warning,
        summary: "this member's store is near its quota",
        remedy: "writes stop at the quota. Delete keys and compact, or raise --quota-backend-bytes on all members",
        section: "A store is near its quota",
    }
    NoCompaction {
        kind: "no-compaction",
        effect: Warns,
        logged: Warning,
        summary: "nothing compacts this store",
        remedy: "its history grows until writes stop. Set --auto-compaction-retention on all members, such as 10m",
        section: "Nothing compacts the store",
    }
    QuotaAllowance {
        kind: "quota-allowance",
        effect: Warns,
        logged: Warning,
        summary: "this member's store may exceed its quota, because an earlier release counted less",
        remedy: "raise --quota-backend-bytes on all members",
        section: "A store may exceed its quota",
    }
    ReloadFailed {
        kind: "reload-failed",
        effect: Warns,
        logged: Warning,
        summary: "changed TLS files can't be loaded, so this node won't start again",
        remedy: "it uses the old ones for now, and its log says why. Correct the files before any restart",
        section: "TLS files can't be reloaded",
    }
    CertificateExpires {
        kind: "certificate-expires",
        effect: Warns,
        logged: Warning,
        summary: "a certificate expires soon, or has expired",
        remedy: "renew it. If it is a CA, sign all certificates again. No restart is needed",
        section: "A certificate expires",
    }
    Memory {
        kind: "memory",
        effect: Warns,
        logged: Error,
        summary: "this fanout needs more memory than it should use",
        remedy: "give it more memory, or split the keys across several fanouts with --prefixes",
        section: "A fanout is short of memory",
    }
    Alone {
        kind: "alone",
        effect: Warns,
        logged: Warning,
        summary: "this member is a cluster of one, although --initial-cluster names several members",
        remedy: "its data directory was created for one member, so it shares no writes with the others",
        section: "A member is alone",
    }
    KeptData {
        kind: "kept-data",
        effect: Warns,
        logged: Warning,
        summary: "this member keeps old data that the cluster may lack",
        remedy: "look for kept-* in its data directory, and delete what you don't need",
        section: "Kept data",
    }
    Archive {
        kind: "archive",
        effect: Warns,
        logged: Info,
        summary: "the archive has a problem",
        remedy: "see the log of this node",
        section: "The archive has a problem",
    }
    Mirror {
        kind: "mirror",
        effect: Warns,
        logged: Info,
        summary: "the mirror has a problem",
        remedy: "`tailwater move --status` names it",
        section: "A mirror has a problem",
    }
    AuditFails {
        kind: "audit-log",
        effect: Warns,
        logged: Error,
        summary: "the audit log can't be written",
        remedy: "check the directory of --audit-log, and its free space",
        section: "The audit log can't be written",
    }
    ClientsWillBeRefused {
        kind: "clients-will-be-refused",
        effect: Warns,
        logged: Warning,
        summary: "this node will refuse its clients once all members require certificates, as some do already",
        remedy: "serve https with --cert-file, --key-file, --trusted-ca-file and --client-cert-auth",
        section: "A node refuses its clients",
    }
    SettingsDiffer {
        kind: "settings-differ",
        effect: Warns,
        logged: Warning,
        summary: "some calls will fail, because settings differ from the members'",
        remedy: "give all members the same value, and start fanouts and gateways without the flag",
        section: "Settings differ",
    }
    OldPeer {
        kind: "old-peer",
        effect: Warns,
        logged: Error,
        summary: "this node refuses another one, whose release is too old",
        remedy: "its log names that node. Upgrade or stop it",
        section: "A node is too old",
    }
    IgnoredSetting {
        kind: "ignored-setting",
        effect: Warns,
        logged: Warning,
        summary: "this member ignores a setting of its unit",
        remedy: "its log names the variable, and says what to change",
        section: "A setting is ignored",
    }
    MissingKeys {
        kind: "missing-keys",
        effect: Warns,
        logged: WarningIfItLasts,
        summary: "this node can't reach any replica for some of the keys, so calls for them fail",
        remedy: "it must reach the client URLs of the members or fanouts",
        section: "A gateway that is not ready",
    }
    TableLost {
        kind: "table-lost",
        effect: Warns,
        logged: Warning,
        summary: "the upstream cell has lost the table of cells, so this gateway keeps the old one",
        remedy: "see `tailwater cells show`; if all cells were abandoned, restart this gateway",
        section: "A cell is detached or away",
    }
    WrongAddress {
        kind: "wrong-address",
        effect: Warns,
        logged: Warning,
        summary: "an advertised URL doesn't lead to its node",
        remedy: "advertise a URL that leads to that node from all machines",
        section: "An address leads elsewhere",
    }
    DiskNearlyFull {
        kind: "disk-nearly-full",
        effect: Warns,
        logged: Warning,
        summary: "this member's disk is nearly full",
        remedy: "free or add space. A full disk stops the member",
        section: "Disk full",
    }
    StorageErrors {
        kind: "storage-errors",
        effect: Warns,
        logged: Warning,
        summary: "RocksDB has failed to write or merge files",
        remedy: "check the disk's free space. The file state/LOG has the cause",
        section: "Disk full",
    }
    SlowDisk {
        kind: "slow-disk",
        effect: Warns,
        logged: Warning,
        summary: "this member's syncs have been slow for ten minutes",
        remedy: "move other work off that disk, or move the member",
        section: "A slow disk",
    }
    CleanupBehind {
        kind: "cleanup-behind",
        effect: Warns,
        logged: Warning,
        summary: "compacted history hasn't been cleaned up for two hours",
        remedy: "look for a long copy or hash, or give this member a faster disk",
        section: "Writes are slowed down",
    }
    TenantQuota {
        kind: "tenant-quota",
        effect: Warns,
        logged: Warning,
        summary: "a prefix or user has used nine tenths of its quota",
        remedy: "`tailwater quota list` shows which. Delete its keys, or raise its quota",
        section: "A prefix or user fills its quota",
    }
    CertificateRejected {
        kind: "certificate-rejected",
        effect: Warns,
        logged: Warning,
        summary: "new connections will reject a certificate of this node",
        remedy: "its log and `tailwater status` say why. Replace it before any node restarts",
        section: "A certificate will be rejected",
    }
    RefusesPeers {
        kind: "refuses-peers",
        effect: Warns,
        logged: Warning,
        summary: "this node's peer port refuses callers that have no credential",
        remedy: "if they are nodes of this cluster, their logs say what they need",
        section: "A node has no credential",
    }
    WillRefusePeers {
        kind: "will-refuse-peers",
        effect: Warns,
        logged: Warning,
        summary: "once auth is on and all members are upgraded, this node's peer port will refuse some fanouts",
        remedy: "give fanouts and gateways a peer certificate that only nodes can have. If everyone who can connect \
                 may read and change all keys, set --allow-unsafe=open-peers here",
        section: "A node has no credential",
    }
    Lagging {
        kind: "lagging",
        effect: Warns,
        logged: Warning,
        summary: "this node stays behind the leader",
        remedy: "its events are late, and its linearizable reads wait. Check its CPU, its bandwidth, and the node above it",
        section: "A lagging fanout",
    }
    SourceChanges {
        kind: "source-changes",
        effect: Warns,
        logged: Warning,
        summary: "this fanout keeps leaving its sources",
        remedy: "search its log for `leaving the source of the tail`",
        section: "A fanout that is not ready",
    }
    LastReplica {
        kind: "last-replica",
        effect: Warns,
        logged: Warning,
        summary: "only one of the replicas that this node forwards calls to is ready",
        remedy: "mend the others, or the network to their client URLs",
        section: "A gateway that is not ready",
    }
    MemberAway {
        kind: "member-away",
        effect: Warns,
        logged: Warning,
        summary: "this member has had no connection to another member for a minute",
        remedy: "start that member, or check the network to it. The log names it",
        section: "A member is away",
    }
    HealingSlow {
        kind: "healing-slow",
        effect: Warns,
        logged: Warning,
        summary: "a new member hasn't caught up for 15 minutes, so it doesn't vote",
        remedy: "check its disk and network",
        section: "Let a member replace itself",
    }
    MembersFile {
        kind: "members-file",
        effect: Warns,
        logged: Warning,
        summary: "--members-file can't be used, so it adds and removes no members",
        remedy: "correct the file. The log says what is wrong",
        section: "The members file can't be used",
    }
    LeaderChanges {
        kind: "leader-changes",
        effect: Warns,
        logged: Warning,
        summary: "the leader keeps changing",
        remedy: "check the members' CPU, disks and network, or raise --election-timeout",
        section: "No leader",
    }
    CellAway {
        kind: "cell-away",
        effect: Warns,
        logged: Warning,
        summary: "a cell has no leader, or this node can't reach it",
        remedy: "calls for its keys fail. `tailwater cells show` names it",
        section: "A cell is detached or away",
    }
    SlowApply {
        kind: "slow-apply",
        effect: Warns,
        logged: Warning,
        summary: "this member has applied writes slowly for ten minutes",
        remedy: "look for large txns or deletes, or a lack of CPU",
        section: "Slow or failing calls",
    }
    SlowPeers {
        kind: "slow-peers",
        effect: Warns,
        logged: Warning,
        summary: "round trips to other members have been slow for ten minutes",
        remedy: "check the network between the members, and their CPU",
        section: "Slow or failing calls",
    }
    CallsFail {
        kind: "calls-fail",
        effect: Warns,
        logged: Warning,
        summary: "more than one call in twenty has failed for ten minutes",
        remedy: "the metric grpc_server_handled_total has the methods and codes",
        section: "Slow or failing calls",
    }
    SlowWatchers {
        kind: "slow-watchers",
        effect: Warns,
        logged: Warning,
        summary: "watchers on this node have been behind for ten minutes",
        remedy: "add fanouts, or find the clients that don't read",
        section: "Slow watchers",
    }
    ListsRefused {
        kind: "lists-refused",
        effect: Warns,
        logged: Warning,
        summary: "this node keeps refusing lists for lack of memory",
        remedy: "add fanouts, or raise --list-memory-bytes",
        section: "Refused lists",
    }
    ShortWindow {
        kind: "short-window",
        effect: Warns,
        logged: Warning,
        summary: "this fanout keeps asking its source for history that has left its window",
        remedy: "raise --window-bytes and the memory limit, until the window outlasts the longest list",
        section: "A window is too short",
    }
    OpenFiles {
        kind: "open-files",
        effect: Warns,
        logged: Warning,
        summary: "this node refuses connections, because it has too few file descriptors",
        remedy: "raise its limit on open files, or add fanouts",
        section: "Too few open files",
    }
    SpansDropped {
        kind: "spans-dropped",
        effect: Warns,
        logged: Warning,
        summary: "this node can't send its traces, and drops them",
        remedy: "check --distributed-tracing-address. The log has the error",
        section: "Traces are dropped",
    }
}
