//! Replicates the cell's revisions to the standby, which is an etcd that was restored from a snapshot of this history
//! and has no clients. Each revision becomes one txn, so the standby has the same revisions, and the cell can follow it
//! after an undo.
//!
//! Concurrent txns could be applied out of order, so only one is in flight at a time. This limits throughput.

mod leases;
mod txn;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tailwater_api::mirror::{EndUndo, Phase, State, step::Change};
use tailwater_api::{errors, etcdserverpb as pb};
use tailwater_model::{Event, HistoryError, LeaseId};
use tokio::time::{Instant, sleep, timeout};

use self::leases::Leases;
use crate::etcd::revision_of;
use crate::mirror::{Published, Shared};
use crate::report::Side;
use crate::{CallError, Etcd, Trouble};

/// Delay between attempts. It is short, because a new standby's leases expire unless we renew them.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// How often compactions and keyless leases are copied to the standby.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(1);
/// How long we may write to the standby after confirming leadership. A paused leader must not resume writing to an etcd
/// that clients have since begun to use.
const CONFIRMED_FOR: Duration = Duration::from_millis(500);
const OTHER_USERS: &str =
    "The standby has different users or roles, which prevents an undo. Restore it from a new snapshot.";

/// A standby that follows the cell.
#[derive(Clone)]
pub(crate) struct Fed {
    pub(crate) etcd: Etcd,
    /// The standby's revision.
    pub(crate) revision: i64,
}

struct Feeder<'a> {
    shared: &'a Shared,
    etcd: &'a Etcd,
    leases: &'a Leases,
    /// The standby's revision.
    revision: i64,
    /// The standby's last known compacted revision.
    compacted: i64,
    /// The standby's last known auth status.
    auth: pb::AuthStatusResponse,
    confirmed_until: Instant,
}

pub(crate) async fn run(shared: &Shared) -> Infallible {
    loop {
        let state = shared.state();
        let feeding = async {
            if duty(&state).1.is_empty() {
                return std::future::pending().await;
            }
            let Err(trouble) = feed(shared, &state).await;
            shared.set_problem(
                Side::Standby,
                Some(describe(&trouble) + " To continue without it, run `tailwater move --drop-standby`."),
            );
            sleep(RETRY_PAUSE).await;
        };
        tokio::select! {
            biased;
            _ = shared.until(|view| duty(&view.state) != duty(&state)) => shared.set_problem(Side::Standby, None),
            () = feeding => {}
        }
    }
}

/// Returns the epoch and the standby's URLs.
fn duty(state: &State) -> (u64, &[String]) {
    (state.epoch, if state.phase() == Phase::Copying { &[] } else { &state.standby_urls })
}

pub(crate) fn describe(trouble: &Trouble) -> String {
    let reason = match trouble {
        Trouble::OtherHistory(reason) => reason.clone(),
        Trouble::History(HistoryError::Compacted(at)) => {
            format!("it lacks changes from before this cluster's compaction at revision {at}")
        }
        _ => return format!("The standby can't be updated: {trouble}."),
    };
    format!("The standby can't follow this cluster: {reason}. Restore it from a new snapshot.")
}

/// Checks an etcd that an operator has specified as the standby, before anything is written to it.
pub(crate) async fn check_new(shared: &Shared, state: &State, urls: &[String]) -> Result<(), Trouble> {
    let Fed { etcd, revision } = check(shared, state, urls).await?;
    // An empty history is consistent with any cluster's history, so only the etcd's leases can reveal that it is
    // already in use.
    let (_, own) = shared.consensus.lease_table().await?;
    if revision == 1 && etcd.lease_ids().await?.iter().any(|id| own.iter().all(|lease| lease.id != *id)) {
        return Err(Trouble::OtherHistory("it already has leases of its own, which this cluster doesn't have".into()));
    }
    let leases = Leases::of(&etcd).await?;
    tokio::select! {
        biased;
        Err(error) = leases.keep_alive() => Err(error.into()),
        compared = shared.compare_all(&etcd, revision) => compared.map(drop),
    }
}

/// Returns the standby's revision. Fails if the standby has an alarm.
async fn healthy_revision(etcd: &Etcd) -> Result<i64, Trouble> {
    let (alarms, header) = etcd.poll_alarms().await?;
    let Some(kind) = alarms.first().map(|alarm| alarm.alarm().as_str_name()) else { return Ok(header.revision) };
    Err(Trouble::Unsuitable(format!("{} has a {kind} alarm; remove its cause, or restore a new standby", etcd.url)))
}

/// Connects to the standby, and compares its newest revision with ours.
async fn check(shared: &Shared, state: &State, urls: &[String]) -> Result<Fed, Trouble> {
    let etcd = Etcd::connect(&*shared.config.dialer, urls).await?;
    if [state.source_cluster_id, shared.config.cluster_id].contains(&etcd.cluster_id) {
        return Err(Trouble::Unsuitable(format!(
            "{} has the ID of the source or of this cluster; restore a new etcd with its own --initial-cluster-token",
            etcd.url
        )));
    }
    let revision = healthy_revision(&etcd).await?;
    if revision > shared.revision() {
        return Err(Trouble::OtherHistory(format!("it is ahead of this cluster, at revision {revision}")));
    }
    // Equal revision numbers prove nothing, because a lease expiry on the standby may have used up that revision
    // number.
    if shared.compare_record(&etcd, revision).await?.is_none() {
        shared.compare_all(&etcd, revision).await?;
    }
    Ok(Fed { etcd, revision })
}

async fn feed(shared: &Shared, state: &State) -> Result<Infallible, Trouble> {
    let Fed { etcd, revision } = check(shared, state, &state.standby_urls).await?;
    let auth = etcd.auth().await?;
    let leases = Leases::of(&etcd).await?;
    tracing::info!(url = etcd.url, revision, "feeding the standby");
    let _published = Published::new(&shared.fed, Fed { etcd: etcd.clone(), revision });
    let feeder =
        Feeder { shared, etcd: &etcd, leases: &leases, revision, compacted: 0, auth, confirmed_until: Instant::now() };
    tokio::select! {
        biased;
        Err(error) = leases.keep_alive() => Err(error.into()),
        ended = feeder.run() => ended,
    }
}

impl Feeder<'_> {
    async fn run(mut self) -> Result<Infallible, Trouble> {
        let mut upkeep = Instant::now();
        loop {
            let view = self.shared.view();
            let is_undoing = view.state.phase() == Phase::Undoing;
            if is_undoing || Instant::now() >= upkeep {
                self.catch_up_wholly().await?;
                upkeep = Instant::now() + UPKEEP_INTERVAL;
            } else {
                self.catch_up(view.log.revision.0).await?;
            }
            if is_undoing {
                self.shared.check_users_unchanged(self.etcd).await?;
                // Renew all leases, because clients expect a full TTL from their last renewal in the cell.
                self.leases.renew_all().await?;
                let end = EndUndo { revision: self.revision, standby_cluster_id: self.etcd.cluster_id };
                // This fails if the attempt was abandoned, and the job reports that.
                self.shared.step(&view.state, Change::EndUndo(end)).await.ok();
            }
            let news = self.shared.until(|now| now.log.revision.0 > self.revision || now.state != view.state);
            timeout(UPKEEP_INTERVAL, news).await.ok();
        }
    }

    /// Copies our revisions, leases and compaction to the standby.
    async fn catch_up_wholly(&mut self) -> Result<(), Trouble> {
        let compacted = self.shared.view().log.compacted.0;
        let (revision, leases) = self.shared.consensus.lease_table().await?;
        self.catch_up(revision.0).await?;
        self.confirm().await?;
        // Both sides now have the same keys, so no keys are deleted when the standby's extra leases are revoked.
        self.leases.replace(&leases).await?;
        if compacted > self.compacted {
            let compaction = pb::CompactionRequest { revision: compacted, physical: false };
            match self.etcd.call::<pb::CompactionResponse>("/etcdserverpb.KV/Compact", &compaction).await {
                Err(error) if !error.says(errors::COMPACTED) => return Err(error.into()),
                _ => self.compacted = compacted,
            }
        }
        self.expect(healthy_revision(self.etcd).await?, self.revision)?;
        if !self.shared.is_at_auth(&self.auth) {
            self.auth = self.etcd.auth().await?;
        }
        self.shared.set_problem(Side::Standby, (!self.shared.is_at_auth(&self.auth)).then(|| OTHER_USERS.to_owned()));
        Ok(())
    }

    async fn catch_up(&mut self, to: i64) -> Result<(), Trouble> {
        while self.revision < to {
            let events = self.shared.records(self.revision + 1, to)?;
            assert!(!events.is_empty(), "revision {} has no record", self.revision + 1);
            for record in events.chunk_by(|one, other| one.revision() == other.revision()) {
                self.repeat(record).await?;
            }
        }
        Ok(())
    }

    async fn repeat(&mut self, record: &[Arc<Event>]) -> Result<(), Trouble> {
        for lease in record.iter().map(|event| event.lease()).filter(|lease| *lease != LeaseId(0)) {
            if !self.leases.has(lease.0) {
                let ttl = self.granted_ttl(lease).await?;
                self.leases.grant(lease.0, ttl).await?;
            }
        }
        self.confirm().await?;
        let answer = self.etcd.call::<pb::TxnResponse>("/etcdserverpb.KV/Txn", &txn::of(record)).await;
        let answer = answer.map_err(|error| match error {
            CallError::Status { code, text }
                if [tonic::Code::InvalidArgument, tonic::Code::ResourceExhausted].contains(&code.into()) =>
            {
                Trouble::Unsuitable(format!(
                    "it refuses revision {} ({text}); restart it with a higher --max-txn-ops, --max-request-bytes or \
                     --quota-backend-bytes",
                    self.revision + 1
                ))
            }
            error => error.into(),
        })?;
        if !answer.succeeded {
            // A delayed txn from an earlier attempt may have changed the keys. The next attempt compares the records.
            return Err(
                CallError::Unanswered(format!("its keys have changed at revision {}", self.revision + 1)).into()
            );
        }
        self.expect(revision_of(answer.header), self.revision + 1)?;
        self.revision += 1;
        self.shared.fed.send_modify(|fed| fed.iter_mut().for_each(|fed| fed.revision = self.revision));
        Ok(())
    }

    fn expect(&self, found: i64, expected: i64) -> Result<(), Trouble> {
        if found == expected {
            Ok(())
        } else {
            Err(Trouble::OtherHistory(format!(
                "it was changed by something other than this cluster, after revision {}",
                self.revision
            )))
        }
    }

    /// Returns `None` if the lease no longer exists.
    async fn granted_ttl(&self, lease: LeaseId) -> Result<Option<i64>, Trouble> {
        let known = self.shared.consensus.lease_time_to_live(lease, false).await?.map(|lease| lease.granted_ttl);
        if known != Some(0) {
            return Ok(known);
        }
        // The source may have granted this lease directly to a client, and polling may not have found it yet.
        let session = self.shared.session.borrow().clone();
        let session = session
            .ok_or_else(|| CallError::Unsent("can't look up a lease, because the source isn't connected".into()))?;
        Ok(session.etcd.time_to_live(lease.0, false).await?.map(|lease| lease.granted_ttl))
    }

    async fn confirm(&mut self) -> Result<(), Trouble> {
        while Instant::now() >= self.confirmed_until {
            let asked = Instant::now();
            self.shared.consensus.barrier().await?;
            self.confirmed_until = asked + CONFIRMED_FOR;
        }
        Ok(())
    }
}
