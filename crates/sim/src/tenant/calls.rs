//! Generates a tenant's calls. Random calls rarely keep hitting the cases that are exempt from a quota, so some bursts
//! deliberately repeat an exempt call.

use bytes::Bytes;
use tailwater_api::etcdserverpb::{self as pb, request_op::Request};
use tailwater_api::write::command::Command;

use super::PREFIX;
use crate::random::Random;

pub(super) const KINDS_OF_BURSTS: usize = 10;
const KEYS: usize = 48;
const LEASES: usize = 3;

pub(super) fn first_keys(random: &mut Random) -> Vec<Command> {
    (0..random.index(KEYS)).map(|number| Command::Put(put(key(number), random.index(3000)))).collect()
}

/// Returns a burst of calls to send concurrently. A tenant sends its `favourite` kind of burst more often than the
/// others.
pub(super) fn burst(random: &mut Random, favourite: usize) -> Vec<Command> {
    let numbers = 0..1 + random.index(12);
    match if random.chance(300) { favourite } else { random.index(KINDS_OF_BURSTS) } {
        // Values that grow in small steps.
        0 | 1 => {
            let sizes = (0..random.index(4200)).step_by(56 + random.index(11));
            sizes.flat_map(|bytes| numbers.clone().map(move |it| Command::Put(put(key(it), bytes)))).collect()
        }
        // One value that is rewritten in a loop. At first it grows in steps small enough for the quota to exempt the
        // puts as leader lease renewals.
        2 | 3 => {
            let number = random.index(3);
            let bytes = [0, 1990, 1990, 1990, 4096][random.index(5)];
            let puts = (0..random.index(800)).map(|step| Command::Put(put(key(number), bytes.min(64 * step))));
            let others = pb::DeleteRangeRequest { key: key(3), range_end: key(KEYS), prev_kv: false };
            random.chance(300).then_some(Command::DeleteRange(others)).into_iter().chain(puts).collect()
        }
        // Txns that rewrite many values.
        4 => {
            let bytes = random.index(1000);
            let puts = numbers.map(|number| Request::RequestPut(put(key(number), bytes)));
            vec![Command::Txn(pb::TxnRequest { success: puts.map(op).collect(), ..Default::default() }); 20]
        }
        _ => (0..random.index(30)).map(|_| any_call(random)).collect(),
    }
}

fn any_call(random: &mut Random) -> Command {
    let id = 1 + random.index(LEASES) as i64;
    let number = random.index(KEYS);
    match random.index(20) {
        0 => Command::LeaseGrant(pb::LeaseGrantRequest { id, ttl: 1 + random.index(5) as i64 }),
        1 => Command::LeaseRevoke(pb::LeaseRevokeRequest { id }),
        2 => Command::DeleteRange(any_delete(random)),
        3..10 => Command::Put(any_put(random, number)),
        _ => Command::Txn(any_txn(random, &mut (number..), 2)),
    }
}

/// Returns a random txn. No key is put twice, because gateways reject that. Gateways do accept some txns that put and
/// delete the same key, so all such txns are allowed here.
fn any_txn(random: &mut Random, unused: &mut std::ops::RangeFrom<usize>, levels: usize) -> pb::TxnRequest {
    let exists = pb::Compare {
        result: pb::compare::CompareResult::Greater as i32,
        key: key(random.index(KEYS)),
        target_union: Some(pb::compare::TargetUnion::Version(0)),
        ..Default::default()
    };
    let [success, failure] = [(); 2].map(|()| {
        let operations = (0..random.index(4)).map(|_| match random.index(10) {
            0 => Request::RequestRange(pb::RangeRequest { key: key(random.index(KEYS)), ..Default::default() }),
            1 | 2 => Request::RequestDeleteRange(any_delete(random)),
            3 | 4 if levels > 0 => Request::RequestTxn(any_txn(random, unused, levels - 1)),
            _ => Request::RequestPut(any_put(random, unused.next().expect("the range has no end"))),
        });
        operations.map(op).collect()
    });
    pb::TxnRequest { compare: vec![exists], success, failure }
}

fn any_put(random: &mut Random, number: usize) -> pb::PutRequest {
    let most = [1, 100, 100, 2100, 4200, 20_000][random.index(6)];
    let put = put(key(number), random.index(most));
    match random.index(10) {
        0 => pb::PutRequest { ignore_value: true, value: Bytes::new(), ..put },
        1 => pb::PutRequest { ignore_lease: true, ..put },
        2 => pb::PutRequest { lease: 1 + random.index(LEASES) as i64, ..put },
        _ => pb::PutRequest { prev_kv: random.chance(100), ..put },
    }
}

fn any_delete(random: &mut Random) -> pb::DeleteRangeRequest {
    let number = random.index(KEYS);
    let range_end = match random.index(10) {
        0 => Bytes::from_static(&[0]),
        1..4 => key(number + random.index(8)),
        _ => Bytes::new(),
    };
    pb::DeleteRangeRequest { key: key(number), range_end, prev_kv: random.chance(100) }
}

/// Returns the key with this number. Every eighth key is long.
fn key(number: usize) -> Bytes {
    format!("{PREFIX}{number:02}{}", "k".repeat(if number % 8 == 7 { 100 * number } else { 0 })).into()
}

fn put(key: Bytes, value_bytes: usize) -> pb::PutRequest {
    pb::PutRequest { key, value: vec![b'v'; value_bytes].into(), ..Default::default() }
}

fn op(request: Request) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}
