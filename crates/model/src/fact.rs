//! Facts: changes that are ordered with the events but have no revision, such as a new leader or an alarm.

use std::sync::Arc;

use bytes::Bytes;
use tailwater_api::tail::AuthState;

use crate::{CellTable, MemberId, Revision, Term};

/// A change that isn't a key event, but that tail readers must still see in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fact {
    /// History below this revision can no longer be read.
    Compacted(Revision),
    /// Users, roles and permissions changed.
    Auth(AuthFacts),
    /// All active alarms.
    Alarms(Vec<Alarm>),
    /// All current members of the cell, sorted by id.
    Members(Vec<Member>),
    /// The current leader according to this source, or `None` if it is unknown.
    Leader(Option<MemberId>, Term),
    /// The cluster version, "major.minor.0".
    ClusterVersion(String),
    /// The target version of a downgrade in progress, as "major.minor.0". Empty if there is no downgrade.
    Downgrade(String),
    /// The table of cells in a multi-cell cluster.
    Cells(Arc<CellTable>),
    /// Revisions may have been used twice. The source repeats this with each compaction.
    Reused {
        /// As in [`Fact::Compacted`], which is all that earlier releases read of this fact.
        compacted: Revision,
        /// The [floor](crate::DeleteSummary::floor) of the source's delete summary.
        floor: Revision,
        /// Each compaction raises the floor until this Unix time, in seconds.
        until: u64,
    },
}

impl Fact {
    /// Approximate memory use of the fact, in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        let held = match self {
            Self::Compacted(_) | Self::Leader(..) | Self::Reused { .. } => 0,
            Self::Auth(auth) => auth.users.iter().chain(&auth.roles).map(|message| message.len() + 64).sum(),
            Self::Alarms(alarms) => alarms.len() * size_of::<Alarm>(),
            Self::Members(members) => members.iter().map(Member::memory_bytes).sum(),
            Self::ClusterVersion(version) | Self::Downgrade(version) => version.len(),
            Self::Cells(table) => table.cells().len() * 1024,
        };
        size_of::<Self>() + held
    }

    /// Keeps those of a source's current facts that belong in every frame that it reads from history. Without the table
    /// of cells, a reader would send the deletes that clean up after a move to its watchers.
    #[must_use]
    pub fn for_catch_up(mut facts: Vec<Self>) -> Vec<Self> {
        facts.retain(|fact| matches!(fact, Self::Cells(table) if table.has_moves()));
        facts
    }
}

/// The newest fact of each kind.
#[derive(Clone, Debug, Default)]
pub(crate) struct LatestFacts {
    /// One slot per variant of [`Fact`], in declaration order.
    places: [Option<Fact>; 9],
}

impl LatestFacts {
    /// Applies newer facts, in order.
    pub(crate) fn apply(&mut self, facts: &[Fact]) {
        for fact in facts {
            let place = match fact {
                Fact::Compacted(_) => 0,
                Fact::Auth(_) => 1,
                Fact::Alarms(_) => 2,
                Fact::Members(_) => 3,
                Fact::Leader(..) => 4,
                Fact::ClusterVersion(_) => 5,
                Fact::Downgrade(_) => 6,
                Fact::Cells(_) => 7,
                Fact::Reused { .. } => 8,
            };
            // Ignore an older table of cells. A newer one may have arrived early; see `Fact::for_catch_up`.
            if let (Fact::Cells(table), Some(Fact::Cells(known))) = (fact, &self.places[place])
                && table.lacks_steps_of(known)
            {
                continue;
            }
            self.places[place] = Some(fact.clone());
        }
    }

    pub(crate) fn alarms(&self) -> Vec<Alarm> {
        let alarms = |fact: &Fact| if let Fact::Alarms(alarms) = fact { Some(alarms.clone()) } else { None };
        self.places.iter().flatten().find_map(alarms).unwrap_or_default()
    }

    pub(crate) fn has_auth(&self) -> bool {
        self.places.iter().flatten().any(|fact| matches!(fact, Fact::Auth(auth) if auth.enabled))
    }

    pub(crate) fn leader(&self) -> Option<Fact> {
        self.places.iter().flatten().find(|fact| matches!(fact, Fact::Leader(..))).cloned()
    }

    /// Returns all known facts.
    pub(crate) fn to_vec(&self) -> Vec<Fact> {
        self.places.iter().flatten().cloned().collect()
    }
}

/// The auth state that the API server needs for its checks. Users and roles are encoded authpb messages.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuthFacts {
    /// Whether auth is on.
    pub enabled: bool,
    /// The auth revision. It increases with each change, and is 1 in a new store.
    pub revision: u64,
    /// Encoded `authpb.User`s, sorted by name.
    pub users: Vec<Bytes>,
    /// Encoded `authpb.Role`s, sorted by name.
    pub roles: Vec<Bytes>,
    /// The cluster-wide secret for signing and verifying tokens. Empty if none has been chosen.
    pub token_secret: Bytes,
    /// Whether the password hashes and the token secret are redacted. A redacted secret is a digest that changes with
    /// the secret but doesn't reveal it.
    pub is_redacted: bool,
}

impl From<AuthState> for AuthFacts {
    fn from(AuthState { enabled, revision, users, roles, token_secret, is_redacted }: AuthState) -> Self {
        Self { enabled, revision, users, roles, token_secret, is_redacted }
    }
}

impl From<AuthFacts> for AuthState {
    fn from(AuthFacts { enabled, revision, users, roles, token_secret, is_redacted }: AuthFacts) -> Self {
        Self { enabled, revision, users, roles, token_secret, is_redacted }
    }
}

/// A raised alarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Alarm {
    /// The member that the alarm applies to.
    pub member: MemberId,
    /// The kind of alarm.
    pub kind: AlarmKind,
}

/// The alarm types that etcd defines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AlarmKind {
    /// The space quota is exhausted.
    NoSpace,
    /// Members disagree about the data.
    Corrupt,
}

/// A member of the cell.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// The member's ID, computed as in etcd.
    pub id: MemberId,
    /// The member's name. Empty until the member has published its attributes.
    pub name: String,
    /// URLs that other members connect to.
    pub peer_urls: Vec<String>,
    /// URLs that clients connect to. Empty until the member has published its attributes.
    pub client_urls: Vec<String>,
    /// Whether the member is a learner, which can't vote.
    pub is_learner: bool,
}

impl Member {
    fn memory_bytes(&self) -> usize {
        let urls: usize = self.peer_urls.iter().chain(&self.client_urls).map(|url| url.len() + 24).sum();
        size_of::<Self>() + self.name.len() + urls
    }
}
