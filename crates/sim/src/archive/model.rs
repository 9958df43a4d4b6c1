//! The simulated client, and a model of the state that its commands produce.
//!
//! The client sends several commands at once, so that a single raft entry mixes changes that have a revision with ones
//! that don't. After a failure, some prefix of the commands has taken effect. The client determines which prefix, so
//! the model always knows the order.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use prost::Message as _;
use tailwater_api::write::{AuthEnable, LeaseExpire, command::Command};
use tailwater_api::{authpb, etcdserverpb as pb};
use tailwater_consensus::Consensus;
use tailwater_eventlog::EventLog;
use tailwater_model::{Event, KeyRange, StorageError};
use tailwater_plane::Proposal;
use tailwater_state::StoredState;
use tokio::time::sleep;

use super::World;
use crate::violation::{Checked, Guarantee, Violation};

/// Long enough that leases only end when the client revokes them, so the model doesn't need to track time.
const TTL_MIN: i64 = 10_000;
const ROOT: &str = "root";
/// Password hashes, each as sent in requests and as stored.
const PASSWORDS: [(&str, &[u8]); 2] = [("b25l", b"one"), ("dHdv", b"two")];

/// Everything that a restore must bring back.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct State {
    pub(super) revision: i64,
    keys: BTreeMap<Bytes, Stored>,
    /// The TTL of each lease.
    leases: BTreeMap<i64, i64>,
    /// Each user's password and roles.
    users: BTreeMap<String, (Vec<u8>, BTreeSet<String>)>,
    /// The keys that each role may read.
    roles: BTreeMap<String, BTreeSet<Vec<u8>>>,
    has_auth: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Stored {
    value: Bytes,
    created: i64,
    modified: i64,
    version: i64,
    lease: i64,
}

/// Sends commands until the storm ends.
pub(super) async fn run_client(world: &World) -> Checked {
    while world.is_stormy.get() {
        sleep(world.millis(0, 150)).await;
        let mut states = vec![world.history.borrow().last().cloned().unwrap_or_default()];
        let mut commands = Vec::new();
        for _ in 0..=world.index(5) {
            let mut state = states[commands.len()].clone();
            commands.push(std::iter::repeat_with(|| state.change(world)).flatten().next().expect("there is no end"));
            states.push(state);
        }
        world.trace(|| format!("{commands:?}"));
        let propose = async |leader: Consensus| {
            join_all(commands.into_iter().map(|it| leader.execute(Proposal::internal(it)))).await
        };
        let answers = world.ask_leader(propose).await;
        if !answers.is_some_and(|answers| answers.iter().all(Result::is_ok)) {
            let found = read_cell(world).await?;
            let what = || format!("no prefix of the commands leads from {:?} to {found:?}", states[0]);
            let taken = states.iter().position(|state| *state == found);
            let taken = taken.ok_or_else(|| Violation { guarantee: Guarantee::Linearizable, what: what() })?;
            states.truncate(taken + 1);
        }
        let revision = states.last().map_or(0, |state| state.revision);
        world.history.borrow_mut().extend(states.into_iter().skip(1));
        if world.compacts && world.chance(15) {
            let compact = Command::Compact(pb::CompactionRequest { revision, physical: false });
            world.ask_leader(async move |leader| leader.execute(Proposal::internal(compact)).await.is_ok()).await;
        }
    }
    Ok(())
}

/// Waits until no earlier command can still take effect, then returns the leader's state.
async fn read_cell(world: &World) -> Checked<State> {
    loop {
        let read = async |leader: Consensus| {
            let nothing = pb::DeleteRangeRequest { key: "none".into(), ..Default::default() };
            leader
                .execute(Proposal::internal(Command::DeleteRange(nothing)))
                .await
                .ok()
                .map(|_| State::read(&leader.event_log()))
        };
        match world.ask_leader(read).await.flatten() {
            Some(read) => return read.map_err(unreadable),
            None => sleep(Duration::from_millis(100)).await,
        }
    }
}

pub(super) fn unreadable(error: StorageError) -> Violation {
    Violation { guarantee: Guarantee::Sound, what: format!("a store can't be read: {error}") }
}

impl State {
    pub(super) fn new() -> Self {
        Self { revision: 1, ..Self::default() }
    }

    pub(super) fn has_leases_and_users(&self) -> bool {
        !self.leases.is_empty() && !self.users.is_empty()
    }

    /// Reads the state of a store.
    pub(super) fn read(log: &EventLog) -> Result<Self, StorageError> {
        let StoredState { leases, auth, .. } = StoredState::from_rows(log.state(), &log.state_scan(&[])?)?;
        let text = |name: &[u8]| String::from_utf8_lossy(name).into_owned();
        let key = |event: &Event| {
            let it = event.envelope();
            let value = Bytes::copy_from_slice(event.value());
            let created = it.create_revision.0;
            let modified = it.revision.0;
            (
                Bytes::copy_from_slice(event.key()),
                Stored { value, created, modified, version: it.version, lease: it.lease.0 },
            )
        };
        let users = auth.users.into_iter().map(|user| authpb::User::decode(user).unwrap_or_default());
        let roles = auth.roles.into_iter().map(|role| authpb::Role::decode(role).unwrap_or_default());
        Ok(Self {
            revision: log.state().revision.0,
            keys: log.live(&KeyRange::all(), None, usize::MAX, None)?.events.iter().map(|event| key(event)).collect(),
            leases: leases.iter().map(|lease| (lease.id.0, lease.ttl)).collect(),
            users: users.map(|user| (text(&user.name), (user.password, BTreeSet::from_iter(user.roles)))).collect(),
            roles: roles
                .map(|it| (text(&it.name), it.key_permission.into_iter().map(|one| one.key).collect()))
                .collect(),
            has_auth: auth.enabled,
        })
    }

    /// Makes a random change, and returns its command. Returns `None` if the change wasn't possible.
    fn change(&mut self, world: &World) -> Option<Command> {
        let key = Bytes::from(format!("k{:02}", world.index(40)));
        let id = 1 + world.index(6) as i64;
        Some(match world.index(20) {
            0..9 => {
                let lease = if self.leases.contains_key(&id) && world.chance(400) { id } else { 0 };
                self.revision += 1;
                let number = world.random.lock().any();
                let value = Bytes::from(number.to_string().repeat(world.index(4)));
                let (created, version) = self.keys.get(&key).map_or((self.revision, 0), |it| (it.created, it.version));
                let stored =
                    Stored { value: value.clone(), created, modified: self.revision, version: version + 1, lease };
                self.keys.insert(key.clone(), stored);
                Command::Put(pb::PutRequest { key, value, lease, ..Default::default() })
            }
            9 => {
                let range_end = Bytes::from(format!("k{:02}", world.index(40))).max([&key[..], b"0"].concat().into());
                self.delete(|other, _| (&key..&range_end).contains(&other));
                Command::DeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv: false })
            }
            10..14 if self.leases.remove(&id).is_some() => {
                self.delete(|_, stored| stored.lease == id);
                if world.chance(500) {
                    Command::LeaseRevoke(pb::LeaseRevokeRequest { id })
                } else {
                    Command::LeaseExpire(LeaseExpire { ids: vec![id], ..Default::default() })
                }
            }
            10..14 => {
                let ttl = TTL_MIN + world.index(1000) as i64;
                self.leases.insert(id, ttl);
                Command::LeaseGrant(pb::LeaseGrantRequest { id, ttl })
            }
            14..17 => self.change_user(world)?,
            _ => self.change_role(world, &key)?,
        })
    }

    fn delete(&mut self, is_meant: impl Fn(&Bytes, &Stored) -> bool) {
        let before = self.keys.len();
        self.keys.retain(|key, stored| !is_meant(key, stored));
        self.revision += i64::from(self.keys.len() < before);
    }

    fn change_user(&mut self, world: &World) -> Option<Command> {
        let name = any_name(world);
        let role = any_name(world);
        let (hashed, password) = PASSWORDS[world.index(2)];
        let hashed_password = hashed.to_owned();
        let Some((stored, roles)) = self.users.get_mut(&name) else {
            self.users.insert(name.clone(), (password.into(), BTreeSet::new()));
            return Some(Command::AuthUserAdd(pb::AuthUserAddRequest { name, hashed_password, ..Default::default() }));
        };
        Some(match world.index(4) {
            0 => {
                *stored = password.into();
                Command::AuthUserChangePassword(pb::AuthUserChangePasswordRequest {
                    name,
                    hashed_password,
                    ..Default::default()
                })
            }
            1 if name != ROOT => {
                self.users.remove(&name);
                Command::AuthUserDelete(pb::AuthUserDeleteRequest { name })
            }
            1 if roles.contains(ROOT) => {
                self.has_auth = !self.has_auth;
                if self.has_auth {
                    Command::AuthEnable(AuthEnable { token_secret: vec![7; 32].into() })
                } else {
                    Command::AuthDisable(pb::AuthDisableRequest {})
                }
            }
            _ if self.roles.contains_key(&role) && roles.insert(role.clone()) => {
                Command::AuthUserGrantRole(pb::AuthUserGrantRoleRequest { user: name, role })
            }
            _ => return None,
        })
    }

    fn change_role(&mut self, world: &World, key: &[u8]) -> Option<Command> {
        let name = any_name(world);
        let Some(keys) = self.roles.get_mut(&name) else {
            self.roles.insert(name.clone(), BTreeSet::new());
            return Some(Command::AuthRoleAdd(pb::AuthRoleAddRequest { name }));
        };
        if name != ROOT && world.chance(300) {
            self.roles.remove(&name);
            for (_, roles) in self.users.values_mut() {
                roles.retain(|role| *role != name);
            }
            return Some(Command::AuthRoleDelete(pb::AuthRoleDeleteRequest { role: name }));
        }
        let perm = Some(authpb::Permission { key: key.into(), ..Default::default() });
        keys.insert(key.into())
            .then_some(Command::AuthRoleGrantPermission(pb::AuthRoleGrantPermissionRequest { name, perm }))
    }
}

fn any_name(world: &World) -> String {
    [ROOT, "a", "b"][world.index(3)].to_owned()
}
