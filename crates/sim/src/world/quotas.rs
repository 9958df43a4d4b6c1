//! Sets and removes quotas, and compares each member's counters with a full recount of its stored data.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message as _;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::tenants::quotas_request::Change;
use tailwater_api::tenants::{Amounts, Counting, LeaderRequest, Quota, QuotasRequest, leader_request};
use tailwater_api::write::{AuthEnable, Caller, command::Command};
use tailwater_consensus::Consensus;
use tailwater_eventlog::LocalSource;
use tailwater_model::fair::Flow;
use tailwater_model::{Event, EventKind, History as _, HistoryError, HistoryPoint, KeyRange, Revision};
use tailwater_plane::{Plane, Proposal, ProposeError, Request, flow_of};
use tailwater_state::ROOT;
use tailwater_state::machine::ANY_USER;

use super::World;
use super::admin::ADMIN;
use crate::member::{At, Running};
use crate::operation::Ask;
use crate::violation::{Checked, Guarantee, check};

/// The empty prefix represents the quota for all users. Some prefixes overlap, so their quotas may be refused.
const PREFIXES: [&str; 5] = ["k/0", "k/1", "k/", "l/", ""];
/// The offset of the owner field in a lease's row, in bytes.
const LEASE_BYTES: usize = 25;
/// Starting at this format level, each put is charged for more than just its key and value.
pub(crate) const CEILINGS_LEVEL: u32 = 9;
const PUT_EXTRA_BYTES: u64 = 48;

/// Makes a proposal, spreading the proposals over several flows (client connections). Lease grants alternate between
/// two owners.
pub(super) fn proposal(operation: u64, command: Command) -> Proposal<'static> {
    let user = format!("u{}", operation % 2);
    let flow = flow_of(&command, Flow::new(user.as_bytes(), (operation % 3) as u32));
    let caller = matches!(command, Command::LeaseGrant(_)).then_some(Caller {
        user,
        auth_revision: u64::MAX,
        is_restoring: false,
    });
    Proposal { flow, caller, ..Proposal::internal(command) }
}

pub(crate) async fn change(leader: &Consensus, change: Change) -> Result<(), ProposeError> {
    if matches!(&change, Change::Set(quota) if quota.prefix.is_empty()) {
        for command in [
            Command::AuthUserAdd(pb::AuthUserAddRequest { name: ROOT.into(), ..Default::default() }),
            Command::AuthUserGrantRole(pb::AuthUserGrantRoleRequest { user: ROOT.into(), role: ROOT.into() }),
            Command::AuthEnable(AuthEnable { token_secret: "secret".into() }),
        ] {
            // Ignore errors, because an earlier change may already have done this.
            leader.execute(Proposal::internal(command)).await.ok();
        }
    }
    let request = Some(leader_request::Request::Quotas(QuotasRequest { change: Some(change) }));
    leader.ask_leader(Request::Tenants(LeaderRequest { request }.into())).await.map(drop)
}

impl World {
    /// Whether quotas are in use yet. The first part of a run has none, so that the cell stays at the usual format
    /// level. Worlds with planted bugs never get quotas, so that their seeds still expose those bugs.
    pub(super) fn has_quotas(&self) -> bool {
        self.config.bug.is_none() && self.operations > self.config.seed % 4 * self.config.operations / 5
    }

    pub(super) fn some_quota(&mut self) -> Quota {
        let prefix = PREFIXES[self.random.index(PREFIXES.len())];
        let mut limit = |most| Some(if self.random.chance(200) { 0 } else { self.random.between(most / 4, most) });
        let (user, limits) = match prefix {
            "" => (ANY_USER, Amounts { leases: limit(6).max(Some(1)), ..Amounts::default() }),
            _ => (
                "",
                Amounts {
                    bytes: limit(8000).max(Some(2000)),
                    keys: limit(30).max(Some(6)),
                    history_bytes: limit(1 << 20),
                    ..Amounts::default()
                },
            ),
        };
        Quota { prefix: prefix.into(), user: user.into(), limits: Some(limits), format_level: 0 }
    }

    pub(super) fn change_quotas(&mut self, gateway: At) -> Checked {
        if !self.has_quotas() || !self.random.chance(50) {
            return Ok(());
        }
        let change = if self.random.chance(200) { Change::Remove } else { Change::Set }(self.some_quota());
        self.send_request(gateway, ADMIN, Ask::Quota(change.into()))
    }

    /// Checks only every fourth position. That is enough, because a wrong counter stays wrong until a restart.
    pub(super) fn check_quotas(&self, at: At) -> Checked {
        let running = self.members[at.member].running.as_ref();
        let is_due = |running: &&Running| running.consensus.event_log().state().applied.0.is_multiple_of(4);
        running.filter(is_due).map_or(Ok(()), |running| check_counters(running, at.member))
    }
}

/// Compares a member's counters with a full recount.
pub(crate) fn check_counters(running: &Running, member: usize) -> Checked {
    let Some(source) = &running.source else { return Ok(()) };
    running.parts.quotas().into_iter().filter(|status| !status.is_counting).try_for_each(|status| {
        let fresh = count(running, source, status.quota.clone().unwrap_or_default());
        check(fresh.as_ref().ok() == status.used.as_ref(), Guarantee::Counted, || {
            format!("member {member} has {status:?}, but a fresh count gives {fresh:?}")
        })
    })
}

/// Recounts usage from the actual rows and values. The member itself relies on the sizes in its index.
fn count(running: &Running, source: &LocalSource, quota: Quota) -> Result<Amounts, HistoryError> {
    let log = running.consensus.event_log();
    if quota.prefix.is_empty() {
        let mut owners = BTreeMap::<Bytes, u64>::new();
        for (_, row) in log.state_scan(b"lease/")?.into_iter().filter(|(_, row)| row.len() > LEASE_BYTES) {
            *owners.entry(row.slice(LEASE_BYTES..)).or_default() += 1;
        }
        return Ok(Amounts { leases: owners.into_values().max().or(Some(0)), ..Amounts::default() });
    }
    let row = log.state_get(&[b"counting/", &quota.prefix[..]].concat())?;
    let since = row.and_then(|row| Counting::decode(&row[1..]).ok()).unwrap_or_default().history_since;
    let range = KeyRange::prefixed(quota.prefix);
    let live = log.live(&range, None, usize::MAX, None)?.events;
    let history_limit = quota.limits.and_then(|limits| limits.history_bytes);
    let history_bytes = history_limit.map(|_| history(running, source, &range, Revision(since))).transpose()?;
    let bytes = Some(live.iter().map(|event| size(event)).sum());
    let keys = Some(live.len() as u64);
    Ok(Amounts { bytes, keys, history_bytes, ..Amounts::default() })
}

/// Adds up the uncompacted puts after `since`.
pub(crate) fn history(
    running: &Running,
    source: &LocalSource,
    range: &KeyRange,
    since: Revision,
) -> Result<u64, HistoryError> {
    let state = running.consensus.event_log().state();
    let level = running.consensus.status().format_level;
    let mut sum = 0;
    let extra_bytes = if level >= CEILINGS_LEVEL { PUT_EXTRA_BYTES } else { 0 };
    let mut next = Some(HistoryPoint { revision: since.max(Revision(1)).max(state.compacted).next(), sub: 0 });
    while let Some(from) = next.filter(|from| from.revision <= state.revision) {
        let chunk = source.read(std::slice::from_ref(range), from, state.revision, false, 1 << 20)?;
        let puts = chunk.events.iter().filter(|found| found.event.kind() == EventKind::Put);
        sum += puts.map(|found| size(&found.event) + extra_bytes).sum::<u64>();
        next = chunk.next;
    }
    Ok(sum)
}

fn size(put: &Event) -> u64 {
    (put.key().len() + put.value().len()) as u64
}
