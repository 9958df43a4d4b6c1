//! Facts: changes that are ordered with the events but have no revision, such as a new leader or an alarm.

use std::collections::HashSet;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use tailwater_api::authpb;
use tailwater_api::tail::AuthState;

use crate::{CellTable, Jumps, MemberId, Revision, Term};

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
    /// All jumps that restores from other clusters have made.
    Jumps(Arc<Jumps>),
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
            Self::Jumps(jumps) => jumps.0.jumps.len() * 256,
        };
        size_of::<Self>() + held
    }

    /// Keeps those of a source's current facts that belong in every frame that it reads from history. Without the table
    /// of cells, a reader would send the deletes that clean up after a move to its watchers. Without the jumps, it would
    /// take a restored key's watchers past them.
    #[must_use]
    pub fn for_catch_up(mut facts: Vec<Self>) -> Vec<Self> {
        facts.retain(|fact| matches!(fact, Self::Cells(table) if table.has_moves()) || matches!(fact, Self::Jumps(_)));
        facts
    }
}

/// The newest fact of each kind.
#[derive(Clone, Debug, Default)]
pub(crate) struct LatestFacts {
    /// One slot per variant of [`Fact`], in declaration order.
    places: [Option<Fact>; 10],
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
                Fact::Jumps(_) => 9,
            };
            // A newer fact of these kinds may have arrived early; see `Fact::for_catch_up`.
            match (fact, &self.places[place]) {
                (Fact::Cells(table), Some(Fact::Cells(known))) if table.lacks_steps_of(known) => {}
                (Fact::Jumps(jumps), Some(Fact::Jumps(known))) if jumps.newest() < known.newest() => {}
                _ => self.places[place] = Some(fact.clone()),
            }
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

impl AuthFacts {
    /// Returns the names of the users who may have lost a right in the state `later`: those whose own record, or one of
    /// whose roles, has changed or is gone.
    #[must_use]
    pub fn users_changed_in(&self, later: &Self) -> Vec<Vec<u8>> {
        let [users, roles] = [&later.users, &later.roles].map(HashSet::<&Bytes>::from_iter);
        let changed_roles = self.roles.iter().filter(|role| !roles.contains(role));
        let changed_roles: HashSet<_> =
            changed_roles.filter_map(|role| Some(authpb::Role::decode(&role[..]).ok()?.name)).collect();
        let changed = |encoded: &Bytes| {
            let is_same = users.contains(encoded);
            if is_same && changed_roles.is_empty() {
                return None;
            }
            let user = authpb::User::decode(&encoded[..]).ok()?;
            (!is_same || user.roles.iter().any(|role| changed_roles.contains(role.as_bytes()))).then_some(user.name)
        };
        self.users.iter().filter_map(changed).collect()
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    fn facts(users: &[(&str, &str)], roles: &[(&str, &str)]) -> AuthFacts {
        let user = |&(name, role): &(&str, &str)| {
            authpb::User { name: name.into(), roles: vec![role.into()], ..Default::default() }.encode_to_vec().into()
        };
        let role = |&(name, key): &(&str, &str)| {
            let key_permission = vec![authpb::Permission { key: key.into(), ..Default::default() }];
            authpb::Role { name: name.into(), key_permission }.encode_to_vec().into()
        };
        AuthFacts {
            users: users.iter().map(user).collect(),
            roles: roles.iter().map(role).collect(),
            ..Default::default()
        }
    }

    #[test]
    fn a_change_affects_only_its_user_or_the_holders_of_its_role() {
        let before = facts(&[("a", "r"), ("b", "s")], &[("r", "1"), ("s", "2")]);
        let added = facts(&[("a", "r"), ("b", "s"), ("c", "t")], &[("r", "1"), ("s", "2"), ("t", "3")]);
        assert!(before.users_changed_in(&added).is_empty());
        assert_eq!(added.users_changed_in(&before), [b"c"]);
        assert_eq!(before.users_changed_in(&facts(&[("a", "r"), ("b", "s")], &[("r", "1"), ("s", "9")])), [b"b"]);
    }
}
