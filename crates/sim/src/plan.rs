//! Derives a world's parameters from a seed: sizes, speeds and fault rates.

use std::time::Duration;

use bytes::Bytes;
use tailwater_fanout::FanoutConfig;
use tailwater_model::KeyRange;

use crate::random::Random;

/// The settings for one simulation run.
#[derive(Clone, Debug)]
pub struct WorldConfig {
    /// Determines every random choice.
    pub seed: u64,
    /// Number of client operations before fault injection ends.
    pub operations: u64,
    /// A bug to plant.
    pub bug: Option<Bug>,
}

/// Bugs that can be planted in a world, to prove that the oracle finds them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// Syncs report success before the data is durable, so acknowledged writes may not be on a quorum of disks.
    AnswerBeforeQuorum,
    /// A power failure also destroys the last synced batch. The member doesn't notice, and votes while its leader is
    /// down.
    VoteAfterCutLog,
    /// A leader serves reads without confirming its leadership.
    StaleRead,
    /// A progress notification overtakes events on its stream.
    ProgressTooEarly,
    /// A progress notification has a lower revision than an event already sent on its stream.
    ProgressTooLow,
    /// A command reaches the leader twice.
    ProposedTwice,
    /// A resumed watcher starts one revision too late.
    ResumesBehind,
    /// In a copied state, the state machine's own rows are older than the position and revision that the copy claims.
    StateBeforeNumbers,
    /// A tail connection silently drops frames.
    FrameLost,
    /// Election terms depend on neither time nor randomness, so they are reused after a disk rollback.
    TermUsedTwice,
    /// A tail reader omits the term from its cursor.
    CursorWithoutTerm,
    /// The leader doesn't remind a member which entries it had acknowledged, so the member votes after a disk rollback.
    LossUntold,
    /// A member whose disk was wiped restarts immediately under its old ID.
    EmptiedVotes,
    /// Members exchange messages without comparing their log histories.
    NotCompared,
    /// Rolled-back members are not told which entries are committed, so they elect a leader that lacks those entries.
    Outvoted,
    /// The log doesn't record the commit index, so a restarted member lets a leader overwrite committed entries.
    CommitForgotten,
    /// A leader never steps down, no matter how slow its disk is.
    SlowLeader,
    /// The successor of a lost member is added as a voter.
    AddVoterFirst,
    /// A successor is promoted before it has caught up.
    PromoteEarly,
    /// Members with empty disks bootstrap a new cluster as soon as a majority of the members are empty.
    FoundWhenSilent,
    /// Members keep `--initial-cluster-state=new` after their first start, and all lose their disks.
    StateStaysNew,
    /// The leader accepts a claim without checking the member's address.
    NoProof,
    /// A member counts as up to date whenever it has a known leader.
    LeaderMeansFresh,
    /// A fanout counts as up to date whenever its source sends anything.
    HeartbeatMeansFresh,
    /// A follow-up reports a revision one higher than its stream has reached.
    FollowUpAhead,
    /// A transfer reports that no key was ever deleted.
    DeletesForgotten,
    /// A transfer that sends rows in disk order resumes after its last key, as if they were in key order.
    ResumesByKey,
    /// A lease's time is counted as if no tick were ever late.
    LeaseEndsEarly,
    /// A source greets its readers with the leader that its own fanout knows, and neither end checks that again.
    LeaderToldOnce,
    /// An update that a watcher reads from history comes with its own value as the previous one.
    WrongPrevious,
    /// A follower adds a read to the question that is already under way.
    ReadJoinsQuestion,
    /// A leader takes any follower's word for a quorum, even among five members.
    TwoOfFiveConfirm,
    /// A leader answers a follower's question before it has committed an entry of its own term.
    NewLeaderConfirms,
    /// A leader answers a follower's question from a copy of its role that only ticks refresh.
    RoleCopyConfirms,
}

impl Bug {
    /// All bugs that can be planted.
    pub const ALL: [Self; 34] = [
        Self::AnswerBeforeQuorum,
        Self::VoteAfterCutLog,
        Self::StaleRead,
        Self::ProgressTooEarly,
        Self::ProgressTooLow,
        Self::ProposedTwice,
        Self::ResumesBehind,
        Self::StateBeforeNumbers,
        Self::FrameLost,
        Self::TermUsedTwice,
        Self::CursorWithoutTerm,
        Self::LossUntold,
        Self::EmptiedVotes,
        Self::NotCompared,
        Self::Outvoted,
        Self::CommitForgotten,
        Self::SlowLeader,
        Self::AddVoterFirst,
        Self::PromoteEarly,
        Self::FoundWhenSilent,
        Self::StateStaysNew,
        Self::NoProof,
        Self::LeaderMeansFresh,
        Self::HeartbeatMeansFresh,
        Self::FollowUpAhead,
        Self::DeletesForgotten,
        Self::ResumesByKey,
        Self::LeaseEndsEarly,
        Self::LeaderToldOnce,
        Self::WrongPrevious,
        Self::ReadJoinsQuestion,
        Self::TwoOfFiveConfirm,
        Self::NewLeaderConfirms,
        Self::RoleCopyConfirms,
    ];

    pub(crate) fn is_of_reads(self) -> bool {
        matches!(
            self,
            Self::ReadJoinsQuestion | Self::TwoOfFiveConfirm | Self::NewLeaderConfirms | Self::RoleCopyConfirms
        )
    }

    fn is_of_healing(self) -> bool {
        matches!(
            self,
            Self::AddVoterFirst | Self::PromoteEarly | Self::FoundWhenSilent | Self::StateStaysNew | Self::NoProof
        )
    }

    /// Returns the disk scenario that must run at the end to expose the bug.
    fn undone(self) -> Option<Undone> {
        match self {
            Self::TermUsedTwice | Self::CursorWithoutTerm => Some(Undone::All),
            Self::NotCompared => Some(Undone::Restored),
            Self::Outvoted | Self::CommitForgotten => Some(Undone::Remembered),
            _ => None,
        }
    }
}

/// A scenario that changes the disks of a cell after it has settled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Undone {
    /// All disks are rolled back.
    All,
    /// A majority is rolled back while the up-to-date members are running, so nothing is lost.
    Remembered,
    /// A majority is rolled back, and the up-to-date members only return later.
    Forgotten,
    /// A majority is restored from one backup, and the other members return with their old data.
    Restored,
    /// All members are wiped and form a new cluster. Then one member gets its old disk back.
    Anew,
}

impl Undone {
    const ALL: [Self; 5] = [Self::All, Self::Remembered, Self::Forgotten, Self::Restored, Self::Anew];
}

/// How the members' wall clocks behave.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WallClock {
    Right,
    Still,
    /// The clock shows an arbitrary time, which changes on every start.
    Wrong,
}

/// The parameters of a world.
#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) members: usize,
    pub(crate) clients: usize,
    pub(crate) watchers: usize,
    /// Number of additional watch clients, each with one watch on a few keys. They poll for progress, and often
    /// disconnect.
    pub(crate) pollers: usize,
    /// Number of keys. Kept small so that clients contend for them.
    pub(crate) keys: u64,
    /// Minimum and maximum time between faults, in microseconds; `None` disables faults.
    pub(crate) fault_gap: Option<(u64, u64)>,
    /// A client's minimum and maximum think time, in microseconds.
    pub(crate) think: (u64, u64),
    pub(crate) tail_hot_bytes_max: usize,
    pub(crate) window_bytes_max: usize,
    pub(crate) chunk_bytes: usize,
    pub(crate) progress_interval: Duration,
    /// Compactions per thousand operations.
    pub(crate) compactions: u32,
    /// The size above which the raft log is trimmed.
    pub(crate) raft_log_bytes: u64,
    /// The members' storage quota, or 0 for none.
    pub(crate) quota_bytes: u64,
    /// The format level that the members announce.
    pub(crate) format_level: u32,
    /// Chunk size for state copies, in bytes.
    pub(crate) copy_bytes: usize,
    /// Minimum and maximum time between membership changes, in microseconds; `None` disables them.
    pub(crate) admin_gap: Option<(u64, u64)>,
    /// Whether a member's other threads run while its replica thread is reading raft log files.
    pub(crate) busy: bool,
    /// How many appends per thousand lack the previous entry's term. Followers must drop them.
    pub(crate) termless: u32,
    /// Number of standalone fanouts.
    pub(crate) nodes: usize,
    /// Whether the last standalone fanout restarts repeatedly, so that many transfers overlap with other faults.
    pub(crate) restarts_node: bool,
    /// The sets of ranges that a standalone fanout may hold. An empty set means all keys.
    pub(crate) scopes: Vec<Vec<KeyRange>>,
    pub(crate) wall_clock: WallClock,
    /// Whether a single member's disk is occasionally rolled back.
    pub(crate) setbacks: bool,
    /// Whether empty members replace lost ones automatically. Otherwise an operator replaces them.
    pub(crate) heals: bool,
    /// Whether disks are lost while other faults are active.
    pub(crate) loses_disks: bool,
    /// Whether some links lose large messages, work in only one direction, or are very slow.
    pub(crate) bad_links: bool,
    /// Whether sources greet their readers with the leader, and every standalone fanout must know it in the end.
    pub(crate) tells_leader: bool,
    /// Whether some ticks run late, as on a busy machine.
    pub(crate) late_ticks: bool,
    /// Whether every third member announces a longer election timeout.
    pub(crate) has_distant_members: bool,
    /// The maximum time between two probes of reads, in microseconds. With `None`, no read goes through a follower.
    pub(crate) probe_gap: Option<u64>,
    /// The disk scenario to run at the end.
    pub(crate) undone: Option<Undone>,
}

impl Plan {
    pub(crate) fn new(random: &mut Random, bug: Option<Bug>) -> Self {
        let members = [1, 3, 3, 3, 3, 3, 5, 5][random.index(8)];
        let quick = random.between(2_000, 20_000);
        let fault_gap = match random.index(8) {
            0 => None,
            1 => Some((2_000_000, 8_000_000)),
            2..5 => Some((200_000, 2_000_000)),
            _ => Some((60_000, 900_000)),
        };
        let keys = random.between(4, 40);
        let span = |start: &str, end: &str| KeyRange::Span(Bytes::from(start.to_owned()), Bytes::from(end.to_owned()));
        let middle = format!("k/{:02}", random.between(1, keys));
        let scopes = vec![
            Vec::new(),
            Vec::new(),
            vec![span("k/", "k0")],
            vec![span("l/", "l0"), span("k/", &middle)],
            vec![span(&middle, "k0")],
        ];
        let wall_clock = [WallClock::Right, WallClock::Right, WallClock::Still, WallClock::Wrong][random.index(4)];
        // Run a disk scenario only if the clocks are correct. Election terms are derived from the wall clock, and a
        // fanout relies on them to detect a rollback. With a wrong clock, a fanout that is far ahead of the rolled-back
        // members doesn't always detect it.
        let chosen = Undone::ALL[random.index(Undone::ALL.len())];
        let undone = (wall_clock == WallClock::Right && random.chance(500)).then_some(chosen);
        let undone = bug.map_or(undone, Bug::undone);
        let admin_gap = random.chance(400).then_some((50_000, 700_000));
        // The first group of bugs shows up only when a member loses log entries. The simulator injects such losses only
        // while membership is fixed, so disable membership changes. A loss rarely has a visible effect, so inject many
        // faults.
        let (members, fault_gap, admin_gap) = match bug {
            Some(Bug::VoteAfterCutLog | Bug::LossUntold | Bug::EmptiedVotes | Bug::NotCompared) => {
                (3, Some((60_000, 900_000)), None)
            }
            Some(Bug::Outvoted | Bug::CommitForgotten | Bug::SlowLeader) => (3, None, None),
            Some(Bug::TwoOfFiveConfirm) => (5, Some((200_000, 900_000)), None),
            Some(bug) if bug.is_of_reads() => (3, Some((200_000, 900_000)), None),
            // Only a five-member cell accepts a new voter while one voter is down.
            Some(bug) if bug.is_of_healing() => (5, Some((200_000, 900_000)), None),
            _ => (members, fault_gap, admin_gap),
        };
        // All scenarios except `Undone::All` need several members and fixed membership.
        let undone = undone.map(|undone| if members == 1 || admin_gap.is_some() { Undone::All } else { undone });
        let setbacks = random.chance(500) && bug.is_none() && members > 1 && admin_gap.is_none();
        let heals = bug.map_or_else(|| members > 1 && admin_gap.is_none() && random.chance(700), Bug::is_of_healing);
        let restarts_node = matches!(bug, None | Some(Bug::ResumesByKey));
        Self {
            heals,
            loses_disks: heals && !setbacks,
            setbacks: setbacks || matches!(bug, Some(Bug::LossUntold | Bug::EmptiedVotes | Bug::VoteAfterCutLog)),
            wall_clock: if undone.is_some() { WallClock::Right } else { wall_clock },
            undone,
            members,
            clients: random.index(6) + 3,
            watchers: random.index(4) + 2,
            pollers: if matches!(bug, None | Some(Bug::FollowUpAhead | Bug::DeletesForgotten)) { 3 } else { 0 },
            keys,
            fault_gap,
            think: (0, quick),
            tail_hot_bytes_max: [1 << 10, 16 << 10, 1 << 20][random.index(3)],
            window_bytes_max: [4 << 10, 64 << 10, 1 << 20][random.index(3)],
            chunk_bytes: [1 << 10, 4 << 10, 64 << 10][random.index(3)],
            progress_interval: Duration::from_millis(random.between(100, 3000)),
            compactions: [0, 3, 15][random.index(3)],
            raft_log_bytes: [1 << 10, 4 << 10, 1 << 30][random.index(3)],
            quota_bytes: 0,
            format_level: tailwater_state::machine::FORMAT_LEVEL,
            copy_bytes: [1 << 9, 4 << 10, 1 << 20][random.index(3)],
            admin_gap,
            nodes: usize::from(restarts_node) + if undone.is_some() { 1 + random.index(4) } else { random.index(5) },
            restarts_node,
            scopes,
            busy: random.chance(500),
            termless: if random.chance(300) { 20 } else { 0 },
            probe_gap: bug.map_or(Some(40_000), |bug| bug.is_of_reads().then_some(4_000)),
            has_distant_members: bug.is_none(),
            tells_leader: matches!(bug, None | Some(Bug::LeaderToldOnce)),
            late_ticks: matches!(bug, None | Some(Bug::LeaseEndsEarly)),
            bad_links: matches!(bug, None | Some(Bug::LeaderMeansFresh | Bug::HeartbeatMeansFresh)),
        }
    }

    /// Whether fanouts load values only on demand. True in a third of all worlds.
    pub(crate) fn lacks_values(&self) -> bool {
        self.copy_bytes == 1 << 9
    }

    pub(crate) fn fanout(&self, member_id: u64) -> FanoutConfig {
        FanoutConfig {
            cluster_id: 1,
            member_id,
            window_bytes_max: self.window_bytes_max,
            stream_chunk_bytes: self.chunk_bytes,
            watch_memory_bytes_max: 4 << 20,
            list_memory_bytes_max: 4 << 20,
            response_bytes_max: 1 << 20,
            fragment_bytes_max: 2 << 10,
            progress_interval: self.progress_interval,
            unread_value_bytes_min: self.lacks_values().then_some(1),
            ..FanoutConfig::default()
        }
    }
}
