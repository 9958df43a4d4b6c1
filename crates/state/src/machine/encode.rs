//! The machine's rows in the `state` column family. The event log adds a checksum to each value.
//!
//! Every value begins with the format byte 1. Numbers are big endian.
//!
//! | key | value after the format byte |
//! |---|---|
//! | `lease/` + id (8 bytes) | granted TTL (8 bytes), remaining TTL (8 bytes), seconds; in the home of several cells, then the position of the grant (8 bytes); with an owner, that position or 0 and then the name (UTF-8), from format level 7 on |
//! | `member/` + id (8 bytes) | encoded `tailwater.tail.v1.Member` |
//! | `removed/` + id (8 bytes) | nothing; the member was removed |
//! | `successor/` + id (8 bytes) | nothing; the leader promotes this learner by itself; from format level 5 on |
//! | `alarm/` + member id (8 bytes) + kind (1 byte: 1 NOSPACE, 2 CORRUPT) | nothing |
//! | `auth` | whether auth is on (1 byte, 0 or 1), auth revision (8 bytes), token secret (the rest) |
//! | `auth/user/` + name | encoded `authpb.User` |
//! | `auth/role/` + name | encoded `authpb.Role` |
//! | `cluster_id` | 8 bytes |
//! | `cluster_version` | UTF-8 text |
//! | `downgrade` | UTF-8 text: the target version of a pending downgrade; no row if there is none |
//! | `compacted_at_zero` | nothing; the row exists once a compaction at revision 0 was accepted |
//! | `restored` | digest of the backup that the store was restored from |
//! | `restored/a newer release wrote this: start that one` | what the first leader needs to raise the revision: the backup's revision, the archive's highest, the lowest result, the time of the backup's file in milliseconds or 0 (8 bytes each), and whether it has cells (1 byte); differs between members, and is deleted by the bootstrap |
//! | `cluster_version/a newer release wrote this: start that one` | the format level (4 bytes), from 2 on |
//! | `term/` + position (8 bytes) | the term of the entries from there on (8 bytes); from format level 2 on |
//! | `mirror` | encoded `tailwater.mirror.v1.State`; from format level 3 on |
//! | `piece/` + number (8 bytes) | encoded `tailwater.mirror.v1.Piece`, while a mirror copies its source; never loaded |
//! | `cells` | encoded `tailwater.cells.v1.State`; from format level 4 on |
//! | `layout` | encoded `tailwater.cells.v1.Table` without its secret, for the archive; from format level 8 on; never loaded |
//! | `entry/` + number (8 bytes) | encoded `tailwater.archive.v1.JournalEntry`; from format level 5 on |
//! | `quota/p` + prefix, `quota/u` + user | encoded `tailwater.tenants.v1.Quota`; from format level 7 on |
//! | `counting/` + prefix | encoded `tailwater.tenants.v1.Counting`; a restored quota has none |
//! | `conf_state` | auto leave (1 byte), then voters, learners, outgoing voters, next learners: each a count (4 bytes) and that many ids (8 bytes) |
//!
//! Releases that predate format levels must not open a state that has a level. They read every row whose key starts
//! with `cluster_version`, and exit with the key of the first row that they can't decode. So the level is stored under
//! a key that tells the operator what to do.

use bytes::{Buf, Bytes};
use prost::Message;
use raft::eraftpb::ConfState;
use tailwater_api::{archive, authpb, cells, mirror, tail, tenants};
use tailwater_model::{Alarm, AlarmKind, Jumps, LeaseId, Member, MemberId, Position, Revision, Term};

use super::cells::Membership;
use super::members::{member as decode_member, member_message};
use super::{LeaseRecord, Machine};
use crate::Auth;
use crate::revision_clock::{Backup, PendingRaise};

/// First byte of every value.
pub(super) const FORMAT: u8 = 1;
pub(super) const CLUSTER_ID: &[u8] = b"cluster_id";
pub(super) const CLUSTER_VERSION: &[u8] = b"cluster_version";
pub(super) const DOWNGRADE: &[u8] = b"downgrade";
pub(super) const CONF_STATE: &[u8] = b"conf_state";
pub(super) const COMPACTED_AT_ZERO: &[u8] = b"compacted_at_zero";
pub(super) const RESTORED: &[u8] = b"restored";
pub(super) const PENDING_RAISE: &[u8] = b"restored/a newer release wrote this: start that one";
pub(super) const LEVEL: &[u8] = b"cluster_version/a newer release wrote this: start that one";
pub(super) const MIRROR: &[u8] = b"mirror";
pub(super) const CELLS: &[u8] = b"cells";
pub(super) const LAYOUT: &[u8] = b"layout";
/// The prefix of the metadata journal's rows.
pub const NOTE: &[u8] = b"note/";
pub(crate) const QUOTA: &[u8] = b"quota/";
pub(super) const COUNTING: &[u8] = b"counting/";
pub(super) const JUMPS: &[u8] = b"jumps";
const PIECE: &[u8] = b"piece/";
const TERM: &[u8] = b"term/";
const LEASE: &[u8] = b"lease/";
const MEMBER: &[u8] = b"member/";
const REMOVED: &[u8] = b"removed/";
const SUCCESSOR: &[u8] = b"successor/";
const ALARM: &[u8] = b"alarm/";
/// The key of the auth row, and the key prefix of the user and role rows.
pub(super) const AUTH: &[u8] = b"auth";
const AUTH_USER: &[u8] = b"auth/user/";
const AUTH_ROLE: &[u8] = b"auth/role/";

/// The key prefixes of all the rows that the machine loads.
pub(crate) const PREFIXES: [&[u8]; 19] = [
    LEASE,
    MEMBER,
    REMOVED,
    SUCCESSOR,
    ALARM,
    AUTH,
    CLUSTER_ID,
    CLUSTER_VERSION,
    DOWNGRADE,
    CONF_STATE,
    COMPACTED_AT_ZERO,
    RESTORED,
    TERM,
    MIRROR,
    CELLS,
    NOTE,
    QUOTA,
    COUNTING,
    JUMPS,
];

/// The prefixes of the rows that an archive keeps, in key order.
pub const ARCHIVED: [&[u8]; 4] = [AUTH, LAYOUT, LEASE, QUOTA];
/// The length of the auth row without the token secret.
pub(super) const AUTH_BYTES_BEFORE_SECRET: usize = 10;

/// The prefixes of the rows that are replaced when a mirror copies its source.
pub(super) const DATA_PREFIXES: [&[u8]; 4] = [LEASE, AUTH, COMPACTED_AT_ZERO, COUNTING];

/// Returns the row key for the given journal entry number.
pub fn note_key(number: u64) -> Vec<u8> {
    [NOTE, &number.to_be_bytes()].concat()
}

pub(super) fn piece_key(number: u64) -> Vec<u8> {
    [PIECE, &number.to_be_bytes()].concat()
}

pub(super) fn lease_key(id: LeaseId) -> Vec<u8> {
    [LEASE, &id.0.to_be_bytes()].concat()
}

pub(super) fn member_key(id: MemberId) -> Vec<u8> {
    [MEMBER, &id.0.to_be_bytes()].concat()
}

pub(super) fn removed_key(id: MemberId) -> Vec<u8> {
    [REMOVED, &id.0.to_be_bytes()].concat()
}

pub(super) fn successor_key(id: MemberId) -> Vec<u8> {
    [SUCCESSOR, &id.0.to_be_bytes()].concat()
}

/// The key of the row for the term that begins at this position.
pub(super) fn term_key(first: Position) -> Vec<u8> {
    [TERM, &first.0.to_be_bytes()].concat()
}

pub(super) fn level(level: u32) -> Vec<u8> {
    [&[FORMAT][..], &level.to_be_bytes()].concat()
}

pub(super) fn alarm_key(alarm: Alarm) -> Vec<u8> {
    let kind = match alarm.kind {
        AlarmKind::NoSpace => 1,
        AlarmKind::Corrupt => 2,
    };
    [ALARM, &alarm.member.0.to_be_bytes(), &[kind]].concat()
}

pub(super) fn lease(lease: &LeaseRecord) -> Vec<u8> {
    let granted =
        if lease.granted == Position(0) && lease.owner.is_empty() { &[][..] } else { &lease.granted.0.to_be_bytes() };
    [&[FORMAT][..], &lease.ttl.to_be_bytes(), &lease.remaining.to_be_bytes(), granted, lease.owner.as_bytes()].concat()
}

/// Encodes a quota as a row's key and value.
pub(super) fn quota(quota: &tenants::Quota) -> (Vec<u8>, Vec<u8>) {
    let kind = if quota.prefix.is_empty() { b"u" } else { b"p" };
    ([QUOTA, kind, &quota.prefix, quota.user.as_bytes()].concat(), sealed(quota.encode_to_vec()))
}

pub(super) fn member(member: &Member) -> Vec<u8> {
    let mut out = vec![FORMAT];
    member_message(member).encode(&mut out).expect("a vector takes any length");
    out
}

pub(super) fn user_key(name: &[u8]) -> Vec<u8> {
    [AUTH_USER, name].concat()
}

pub(super) fn role_key(name: &[u8]) -> Vec<u8> {
    [AUTH_ROLE, name].concat()
}

pub(super) fn auth(auth: &Auth) -> Vec<u8> {
    let enabled = u8::from(auth.is_enabled());
    [&[FORMAT, enabled][..], &auth.revision().to_be_bytes(), auth.token_secret()].concat()
}

/// Prepends the format byte to an encoded message.
pub(super) fn sealed(message: Vec<u8>) -> Vec<u8> {
    [vec![FORMAT], message].concat()
}

pub(super) fn number(number: u64) -> Vec<u8> {
    [&[FORMAT][..], &number.to_be_bytes()].concat()
}

pub(super) fn text(text: &str) -> Vec<u8> {
    [&[FORMAT][..], text.as_bytes()].concat()
}

pub(super) fn conf_state(conf: &ConfState) -> Vec<u8> {
    let mut out = vec![FORMAT, u8::from(conf.auto_leave)];
    for ids in [&conf.voters, &conf.learners, &conf.voters_outgoing, &conf.learners_next] {
        out.extend(u32::try_from(ids.len()).expect("a cell has few members").to_be_bytes());
        for id in ids {
            out.extend(id.to_be_bytes());
        }
    }
    out
}

pub(super) fn pending_raise(PendingRaise { backup, revision_min }: &PendingRaise) -> Vec<u8> {
    let revisions = [backup.revision, backup.archived, *revision_min].map(|revision| revision.0.to_be_bytes());
    let written_ms = backup.written_ms.unwrap_or(0).to_be_bytes();
    [&[FORMAT][..], revisions.as_flattened(), &written_ms, &[u8::from(backup.has_cells)]].concat()
}

/// Loads one stored row into the machine. Returns `None` if the row can't be decoded.
pub(super) fn load_row(machine: &mut Machine, key: &[u8], value: &[u8]) -> Option<()> {
    let (&FORMAT, mut value) = value.split_first()? else { return None };
    if let Some(id) = key.strip_prefix(LEASE) {
        let id = LeaseId(i64::from_be_bytes(id.try_into().ok()?));
        let ttl = value.try_get_i64().ok()?;
        let remaining = value.try_get_i64().ok()?;
        let granted = Position(value.try_get_u64().unwrap_or(0));
        let owner = std::str::from_utf8(value).ok()?.into();
        machine.leases.insert(id, LeaseRecord { ttl, remaining, granted, owner });
    } else if key == JUMPS {
        machine.jumps = Jumps(tenants::Jumps::decode(value).ok()?).into();
    } else if key.starts_with(QUOTA) {
        machine.tenants.load(tenants::Quota::decode(value).ok()?);
    } else if let Some(prefix) = key.strip_prefix(COUNTING) {
        machine.tenants.load_counting(prefix, tenants::Counting::decode(value).ok()?);
    } else if key.starts_with(MEMBER) {
        let member = decode_member(tail::Member::decode(value).ok()?);
        machine.members.insert(member.id, member);
    } else if let Some(id) = key.strip_prefix(REMOVED) {
        machine.removed.insert(MemberId(u64::from_be_bytes(id.try_into().ok()?)));
    } else if let Some(id) = key.strip_prefix(SUCCESSOR) {
        machine.successors.insert(MemberId(u64::from_be_bytes(id.try_into().ok()?)));
    } else if let Some(mut alarm) = key.strip_prefix(ALARM) {
        let member = MemberId(alarm.try_get_u64().ok()?);
        let kind = match alarm {
            [1] => AlarmKind::NoSpace,
            [2] => AlarmKind::Corrupt,
            _ => return None,
        };
        machine.alarms.insert(Alarm { member, kind });
    } else if key == AUTH {
        machine.auth.set_enabled(value.try_get_u8().ok()? == 1);
        machine.auth.set_revision(value.try_get_u64().ok()?);
        machine.auth.set_token_secret(Bytes::copy_from_slice(value));
    } else if key.starts_with(AUTH_USER) {
        machine.auth.insert_user(authpb::User::decode(value).ok()?);
    } else if key.starts_with(AUTH_ROLE) {
        machine.auth.insert_role(authpb::Role::decode(value).ok()?);
    } else if key == CLUSTER_ID {
        machine.cluster_id = value.try_get_u64().ok()?;
    } else if key == LEVEL {
        machine.level = value.try_get_u32().ok()?;
    } else if let Some(first) = key.strip_prefix(TERM) {
        let first = Position(u64::from_be_bytes(first.try_into().ok()?));
        machine.terms.begin(first, Term(value.try_get_u64().ok()?));
    } else if key == CLUSTER_VERSION {
        machine.cluster_version = String::from_utf8(value.to_vec()).ok()?;
    } else if key == DOWNGRADE {
        machine.downgrade = String::from_utf8(value.to_vec()).ok()?;
    } else if key == COMPACTED_AT_ZERO {
        machine.compacted_at_zero = true;
    } else if key == RESTORED {
        machine.restored = value.to_vec();
    } else if key == PENDING_RAISE {
        machine.pending_raise = Some(load_pending_raise(value)?);
    } else if key == CONF_STATE {
        machine.conf_state = load_conf_state(value)?;
    } else if key == MIRROR {
        machine.mirror.state = mirror::State::decode(value).ok()?;
    } else if key == CELLS {
        machine.cells.membership = Some(Membership::load(cells::State::decode(value).ok()?)?);
    } else if let Some(number) = key.strip_prefix(NOTE) {
        machine.journal.count(
            u64::from_be_bytes(number.try_into().ok()?),
            &archive::JournalEntry::decode(value).ok()?,
            value.len(),
        );
    } else if !key.starts_with(PIECE) && key != LAYOUT {
        return None;
    }
    Some(())
}

fn load_conf_state(mut value: &[u8]) -> Option<ConfState> {
    let auto_leave = value.try_get_u8().ok()? == 1;
    let mut ids = || -> Option<Vec<u64>> {
        let count = value.try_get_u32().ok()?;
        (0..count).map(|_| value.try_get_u64().ok()).collect()
    };
    Some(ConfState { voters: ids()?, learners: ids()?, voters_outgoing: ids()?, learners_next: ids()?, auto_leave })
}

fn load_pending_raise(mut value: &[u8]) -> Option<PendingRaise> {
    let mut next = || value.try_get_i64().ok().map(Revision);
    let (revision, archived, revision_min) = (next()?, next()?, next()?);
    let written_ms = Some(value.try_get_u64().ok()?).filter(|time| *time > 0);
    let has_cells = value.try_get_u8().ok()? == 1;
    Some(PendingRaise { backup: Backup { revision, archived, written_ms, has_cells }, revision_min })
}
