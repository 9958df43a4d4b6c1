//! Records writes that are never repeated, and finds out how often each was applied.
//!
//! Each put or txn has a key of its own, so its version counts the runs. Each grant has a TTL of its own and no ID, so
//! each run leaves a lease with that TTL. Each lease is revoked at most once, so only a second run can miss it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use tailwater_api::etcdserverpb as pb;
use tonic::{Code, Status};

use crate::gateway::support::client::{Client, commit};
use crate::gateway::support::node::Node;

/// No lease expires during a test.
const TTL_MIN: i64 = 100_000;
/// This doesn't fit into a gateway's batch of small calls.
const LARGE_BYTES: usize = 70 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum WriteKind {
    Put,
    LargePut,
    /// Its branch without writes reads two keys. Its comparison always holds, so a second run writes again.
    Txn,
    Grant,
    Revocation,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Write {
    kind: WriteKind,
    /// The key of a put or txn, a grant's TTL, or the lease to revoke.
    number: i64,
}

/// The revision of a put or txn, or the ID of a lease.
type Answer = Result<i64, Status>;

#[derive(Default)]
pub(super) struct Ledger {
    answers: Vec<(Write, Answer)>,
    planned: i64,
    /// The acknowledged leases whose revocation hasn't been planned.
    leases: Vec<i64>,
}

/// What the cluster holds.
struct Stored {
    /// The version and the revision of each key.
    keys: BTreeMap<i64, (i64, i64)>,
    /// The granted TTL of each lease.
    leases: BTreeMap<i64, i64>,
}

impl WriteKind {
    pub(super) const ALL: [Self; 5] = [Self::Put, Self::LargePut, Self::Txn, Self::Grant, Self::Revocation];
}

impl Write {
    pub(super) async fn send(self, client: &Client) -> Answer {
        match self.kind {
            WriteKind::Put => client.put(&self.number.to_string(), 1).await,
            WriteKind::LargePut => client.put(&self.number.to_string(), LARGE_BYTES).await,
            WriteKind::Txn => {
                let request = commit(&self.number.to_string(), &["absent", "also absent"]);
                Ok(client.call::<pb::TxnResponse>("KV/Txn", &request).await?.header.unwrap().revision)
            }
            WriteKind::Grant => {
                let request = pb::LeaseGrantRequest { id: 0, ttl: self.number };
                Ok(client.call::<pb::LeaseGrantResponse>("Lease/LeaseGrant", &request).await?.id)
            }
            WriteKind::Revocation => {
                let request = pb::LeaseRevokeRequest { id: self.number };
                client.call::<pb::LeaseRevokeResponse>("Lease/LeaseRevoke", &request).await.map(|_| self.number)
            }
        }
    }
}

impl Ledger {
    /// Returns a new write, unless there is no lease to revoke.
    pub(super) fn plan(&mut self, kind: WriteKind) -> Option<Write> {
        self.planned += 1;
        let number = if kind == WriteKind::Revocation { self.leases.pop()? } else { TTL_MIN + self.planned };
        Some(Write { kind, number })
    }

    pub(super) fn record(&mut self, write: Write, answer: Answer) {
        self.leases.extend(answer.as_ref().ok().filter(|_| write.kind == WriteKind::Grant));
        self.answers.push((write, answer));
    }

    /// Returns how many writes of a kind were acknowledged, and how many failed.
    pub(super) fn count(&self, kind: WriteKind) -> (usize, usize) {
        let answers = || self.answers.iter().filter(|(write, _)| write.kind == kind);
        let acknowledged = answers().filter(|(_, answer)| answer.is_ok()).count();
        (acknowledged, answers().count() - acknowledged)
    }

    /// Describes each write that was applied twice, or was acknowledged and is missing.
    pub(super) async fn problems(&self, reader: &Client) -> Result<Vec<String>, Status> {
        let stored = Stored::read(reader).await?;
        let describe = |(write, answer): &(Write, Answer)| {
            self.problem(*write, answer, &stored).map(|problem| format!("{problem}: {write:?}, {answer:?}"))
        };
        Ok(self.answers.iter().filter_map(describe).collect())
    }

    fn problem(&self, write: Write, answer: &Answer, stored: &Stored) -> Option<&'static str> {
        let acknowledged = answer.as_ref().ok();
        let (is_repeated, is_lost) = match write.kind {
            WriteKind::Put | WriteKind::LargePut | WriteKind::Txn => {
                let (version, revision) = stored.keys.get(&write.number).copied().unwrap_or_default();
                (version > 1, acknowledged.is_some_and(|acknowledged| *acknowledged != revision))
            }
            WriteKind::Grant => {
                let is_untold = |(id, ttl): &(&i64, &i64)| **ttl == write.number && Some(*id) != acknowledged;
                let untold = stored.leases.iter().filter(is_untold).count();
                // Only a lease that no revocation was sent for must still exist.
                let is_lost = |id: &i64| self.leases.contains(id) && stored.leases.get(id) != Some(&write.number);
                (untold > usize::from(answer.is_err()), acknowledged.is_some_and(is_lost))
            }
            WriteKind::Revocation => (
                answer.as_ref().is_err_and(|status| status.code() == Code::NotFound),
                acknowledged.is_some_and(|id| stored.leases.contains_key(id)),
            ),
        };
        is_repeated.then_some("applied twice").or(is_lost.then_some("lost"))
    }
}

impl fmt::Display for Ledger {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for kind in WriteKind::ALL {
            let (acknowledged, failed) = self.count(kind);
            writeln!(f, "  {kind:?}: {acknowledged} acknowledged, {failed} failed")?;
        }
        let errors = self.answers.iter().filter_map(|(_, answer)| answer.as_ref().err());
        writeln!(f, "  errors: {:?}", errors.map(Status::message).collect::<BTreeSet<_>>())
    }
}

impl Stored {
    async fn read(reader: &Client) -> Result<Self, Status> {
        let all = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), keys_only: true, ..Default::default() };
        let listed: pb::RangeResponse = reader.call("KV/Range", &all).await?;
        let number = |key: &[u8]| String::from_utf8_lossy(key).parse().unwrap();
        let keys = listed.kvs.iter().map(|kv| (number(&kv.key), (kv.version, kv.mod_revision))).collect();
        let listed: pb::LeaseLeasesResponse = reader.call("Lease/LeaseLeases", &pb::LeaseLeasesRequest {}).await?;
        let mut leases = BTreeMap::new();
        for pb::LeaseStatus { id } in listed.leases {
            let request = pb::LeaseTimeToLiveRequest { id, keys: false };
            let lease: pb::LeaseTimeToLiveResponse = reader.call("Lease/LeaseTimeToLive", &request).await?;
            leases.insert(id, lease.granted_ttl);
        }
        Ok(Self { keys, leases })
    }
}

#[tokio::test]
async fn the_ledger_finds_each_write_that_is_repeated_or_lost() {
    let member = Node::member().started().await;
    let client = member.client();
    // How often a write is sent, whether its client is told of a failure, and the problem with that.
    let cases = [
        (0, true, None),
        (1, true, None),
        (1, false, None),
        (0, false, Some("lost")),
        (2, false, Some("applied twice")),
        (2, true, Some("applied twice")),
    ];
    let mut ledger = Ledger::default();
    for kind in WriteKind::ALL {
        for (runs, has_failed, expected) in cases {
            let grant = ledger.plan(WriteKind::Grant).unwrap();
            ledger.record(grant, grant.send(&client).await);
            let known = ledger.problems(&client).await.unwrap().len();
            let write = ledger.plan(kind).unwrap();
            let mut answer = Ok(write.number);
            for _ in 0..runs {
                answer = write.send(&client).await;
            }
            ledger.record(write, if has_failed { answer.and(Err(Status::unavailable(""))) } else { answer });
            let problems = ledger.problems(&client).await.unwrap();
            let found: Vec<_> = problems[known..].iter().map(|problem| problem.split(':').next().unwrap()).collect();
            assert_eq!(found, expected.as_slice(), "{kind:?}, sent {runs} times");
        }
    }
}
