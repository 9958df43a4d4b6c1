//! The calls that one tenant's idle API server makes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use anyhow::{Context, ensure};
use bytes::Bytes;
use hdrhistogram::Histogram;
use parking_lot::Mutex;
use tailwater_api::etcdserverpb::{self as pb, lease_client::LeaseClient, request_op::Request::RequestPut};

use crate::connection::Connection;
use crate::drive::Client;
use crate::load::{answered, histogram, kv, micros, operation, prefix_end, value, watch};
use crate::messages::Messages;
use crate::report::{Percentiles, Report};
use crate::validate::{Mark, Validator, WatcherId};
use crate::workload::replay::writer::transaction;

/// Number of watched resources. The first holds the leader leases, and the next ten hold the objects.
const RESOURCES: usize = 60;
/// This many objects fit in one transaction, within etcd's default limit of 128 operations.
const OBJECTS: u64 = 100;
const OBJECT_BYTES: usize = 2000;
const LEASE_BYTES: usize = 500;
const MASTER_TTL_SECONDS: i64 = 15;
const PAGE: i64 = 10_000;
/// In each round, a tenant renews its master lease, counts a resource, renews a leader lease, and counts another.
const ROUND_SECONDS: u64 = 10;
const TURNS_PER_ROUND: usize = 4;

/// One tenant's API server.
pub(super) struct ApiServer {
    prefix: String,
    channels: Vec<Connection>,
    observer: Arc<Observer>,
}

/// The watch of one resource.
pub(super) struct Watch {
    stream: Messages,
    checked: Option<WatcherId>,
}

/// Gives the tenants their turns, round-robin.
#[derive(Clone)]
pub(super) struct Turns(pub(super) Arc<[ApiServer]>);

/// The measurements and checks that all tenants share.
pub(super) struct Observer {
    pub(super) validator: Option<Validator>,
    begin: Instant,
    /// The times of each kind of call, and the watch lag.
    times: Mutex<BTreeMap<&'static str, Histogram<u64>>>,
    events: AtomicU64,
    notifications: AtomicU64,
}

impl ApiServer {
    /// Writes the tenant's objects. Then lists each resource, and watches it from the list's revision.
    pub(super) async fn start(
        prefix: String,
        channels: Vec<Connection>,
        observer: Arc<Observer>,
    ) -> anyhow::Result<(Self, Vec<Watch>)> {
        let server = Self { prefix, channels, observer };
        let puts = (0..OBJECTS).map(|object| {
            let key = format!("{}{:02}/{object}", server.prefix, 1 + object % 10).into();
            let value = value(OBJECT_BYTES, rand::random());
            operation(RequestPut(pb::PutRequest { key, value, ..Default::default() }))
        });
        let fill = pb::TxnRequest { success: puts.collect(), ..Default::default() };
        answered(kv(&server.channels[0]).txn(fill)).await.context("writing a tenant's objects")?;
        let mut watches = Vec::new();
        for resource in 0..RESOURCES {
            watches.push(server.list_and_watch(resource).await?);
        }
        Ok((server, watches))
    }

    /// Returns a resource's connection, and a request for all of its objects.
    fn resource(&self, resource: usize) -> (&Connection, pb::RangeRequest) {
        let key = Bytes::from(format!("{}{resource:02}/", self.prefix));
        let all = pb::RangeRequest { range_end: prefix_end(&key), key, ..Default::default() };
        (&self.channels[resource % self.channels.len()], all)
    }

    async fn list_and_watch(&self, resource: usize) -> anyhow::Result<Watch> {
        let (channel, all) = self.resource(resource);
        let (key, range_end) = (all.key.clone(), all.range_end.clone());
        let listed = self.observer.timed("list", kv(channel).range(pb::RangeRequest { limit: PAGE, ..all })).await?;
        let validator = self.observer.validator.as_ref();
        let checked = validator.map(|it| it.watcher(it.group((key.clone(), range_end.clone()), true)));
        let create = pb::WatchCreateRequest {
            key,
            range_end,
            start_revision: listed.header.context("a response has no header")?.revision + 1,
            prev_kv: true,
            progress_notify: true,
            ..Default::default()
        };
        let stream = answered(watch(&channel.requiring_leader(), vec![create])).await.context("opening a watch")?;
        Ok(Watch { stream, checked })
    }

    async fn count(&self, resource: usize) -> anyhow::Result<u64> {
        let (channel, all) = self.resource(resource);
        self.observer.timed("count", kv(channel).range(pb::RangeRequest { count_only: true, ..all })).await?;
        Ok(0)
    }

    async fn renew_master_lease(&self, number: u64) -> anyhow::Result<u64> {
        let mut leases = LeaseClient::new(self.channels[0].clone());
        let grant = leases.lease_grant(pb::LeaseGrantRequest { ttl: MASTER_TTL_SECONDS, id: 0 });
        let lease = self.observer.timed("grant", grant).await?.id;
        self.update("masterleases/a", lease, number).await
    }

    /// Gets a key, and puts it if it is unchanged. Tries again if a delayed update or an expiry came in between.
    async fn update(&self, name: &str, lease: i64, number: u64) -> anyhow::Result<u64> {
        let (mut kv, observer) = (kv(&self.channels[0]), &self.observer);
        let key = Bytes::from(format!("{}{name}", self.prefix));
        let mut refused = None;
        loop {
            let begun = observer.validator.as_ref().map(|validator| (validator, validator.begin_read(&key)));
            let get = pb::RangeRequest { key: key.clone(), ..Default::default() };
            let found = observer.timed("get", kv.range(get)).await?;
            if let Some((validator, begin)) = begun {
                validator.end_read(begin, &key, &found);
            }
            let known = found.kvs.first().map_or(0, |pair| pair.mod_revision);
            ensure!(refused != Some(known), "a transaction failed although the object had the expected revision");
            let value = Mark { number, sent: micros(observer.begin) }.value(LEASE_BYTES);
            let answer = observer.timed("txn", kv.txn(transaction(key.clone(), known, Some(value), lease))).await;
            match (&observer.validator, &answer) {
                (Some(validator), Ok(answer)) if answer.succeeded => {
                    validator.acknowledged(&key, answer.header.as_ref().map_or(0, |header| header.revision), number);
                }
                (Some(validator), Err(_)) => validator.unknown(number),
                _ => {}
            }
            if answer?.succeeded {
                return Ok((key.len() + LEASE_BYTES) as u64);
            }
            refused = Some(known);
        }
    }
}

impl Watch {
    /// Receives responses until the watch ends, which is always an error.
    pub(super) async fn follow(mut self, observer: Arc<Observer>) -> anyhow::Result<()> {
        loop {
            let response: pb::WatchResponse = self.stream.message().await.context("a watch ended")?;
            ensure!(response.compact_revision == 0, "a watch fell behind, and its next revision was compacted");
            ensure!(!response.canceled, "a watch was cancelled: {}", response.cancel_reason);
            observer.events.fetch_add(response.events.len() as u64, Ordering::Relaxed);
            observer.notifications.fetch_add(response.events.is_empty().into(), Ordering::Relaxed);
            for mark in response.events.iter().filter_map(|event| Mark::of(&event.kv.as_ref()?.value)) {
                observer.record("watch lag", micros(observer.begin).saturating_sub(mark.sent).max(1));
            }
            // This comes last, because the figures are read as soon as the validator has seen every event.
            if let Some((validator, watcher)) = observer.validator.as_ref().zip(self.checked) {
                validator.received(watcher, &response);
            }
        }
    }
}

impl Turns {
    pub(super) fn per_second(tenants: usize) -> u64 {
        ((tenants * TURNS_PER_ROUND) as u64).div_ceil(ROUND_SECONDS)
    }
}

impl Client for Turns {
    async fn request(&mut self, number: u64) -> anyhow::Result<u64> {
        let at = usize::try_from(number)?;
        let tenant = at % self.0.len();
        // Each tenant is one turn ahead of the previous one, so that the kinds of calls mix evenly.
        let (server, turn) = (&self.0[tenant], at / self.0.len() + tenant);
        // The validator reserves number 0 for deletes.
        let number = number + 1;
        match turn % TURNS_PER_ROUND {
            0 => server.renew_master_lease(number).await,
            2 => server.update(["00/scheduler", "00/controllers"][turn / TURNS_PER_ROUND % 2], 0, number).await,
            _ => server.count(turn / 2 % RESOURCES).await,
        }
    }
}

impl Observer {
    pub(super) fn new(validate: bool) -> Self {
        Self {
            validator: validate.then(Validator::default),
            begin: Instant::now(),
            times: Mutex::default(),
            events: AtomicU64::new(0),
            notifications: AtomicU64::new(0),
        }
    }

    /// Makes a call, and records its time if it succeeds.
    async fn timed<T>(
        &self,
        name: &'static str,
        call: impl Future<Output = tonic::Result<tonic::Response<T>>>,
    ) -> anyhow::Result<T> {
        let sent = Instant::now();
        let answer = answered(call).await.with_context(|| format!("a {name} failed"))?;
        self.record(name, micros(sent));
        Ok(answer.into_inner())
    }

    fn record(&self, name: &'static str, micros: u64) {
        self.times.lock().entry(name).or_insert_with(histogram).saturating_record(micros);
    }

    pub(super) fn add_figures(&self, report: &mut Report) {
        for (name, times) in self.times.lock().iter() {
            if let Some(at) = Percentiles::of(times) {
                report.figures.extend([(format!("{name} p50 ms"), at.p50), (format!("{name} p99 ms"), at.p99)]);
            }
        }
        for (name, count) in [("events received", &self.events), ("progress notifications", &self.notifications)] {
            report.figures.insert(name.to_owned(), count.load(Ordering::Relaxed) as f64);
        }
    }
}
