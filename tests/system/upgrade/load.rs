//! The load during an upgrade: writers that use all nodes, and one watcher on a fanout.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::ensure;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::etcdserverpb::kv_client::KvClient;
use tailwater_client::Client;
use tailwater_tests::cluster::{Cluster, connect};
use tokio::task::JoinSet;

const PREFIX: &str = "upgrade/";
const PREFIX_END: &str = "upgrade0";
const WRITERS: usize = 4;
const REQUEST_MAX: Duration = Duration::from_secs(5);
/// Pause between two writes of a writer.
const PAUSE: Duration = Duration::from_millis(5);

/// A shared map from keys to revisions or counts.
type Keys = Arc<Mutex<BTreeMap<String, i64>>>;

pub(crate) struct Load {
    /// The revision of each acknowledged write. No key is written twice.
    answered: Keys,
    /// Number of events that the watch delivered for each key.
    seen: Keys,
    writers: JoinSet<()>,
    _watcher: JoinSet<()>,
}

impl Load {
    /// Writes through all of `urls`, and watches through one of them.
    pub(crate) fn start(urls: Vec<String>, watched: &str) -> Self {
        let (answered, seen) = (Keys::default(), Keys::default());
        let mut writers = JoinSet::new();
        for writer in 0..WRITERS {
            writers.spawn(write(writer, urls.clone(), Arc::clone(&answered)));
        }
        let mut watcher = JoinSet::new();
        watcher.spawn(watch(watched.to_owned(), Arc::clone(&seen)));
        // A gateway shares the watch of two equal watchers.
        watcher.spawn(watch(watched.to_owned(), Keys::default()));
        Self { answered, seen, writers, _watcher: watcher }
    }

    /// Number of acknowledged writes.
    pub(crate) fn answered(&self) -> usize {
        self.answered.lock().expect("nobody panics with the lock").len()
    }

    /// Waits until `answered` writes have been acknowledged.
    pub(crate) async fn wait_for(&self, answered: usize, patience: Duration) -> anyhow::Result<()> {
        let begin = Instant::now();
        while self.answered() < answered {
            ensure!(begin.elapsed() < patience, "writes are no longer answered: {} of {answered}", self.answered());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }

    /// Checks that a node has every write that has been acknowledged so far.
    pub(crate) async fn check_writes(&self, cluster: &Cluster, slot: usize) -> anyhow::Result<()> {
        let answered = self.answered.lock().expect("nobody panics with the lock").clone();
        let range = pb::RangeRequest { key: PREFIX.into(), range_end: PREFIX_END.into(), ..Default::default() };
        let kvs = KvClient::new(cluster.channel(slot)?).range(range).await?.into_inner().kvs;
        let held: BTreeMap<String, i64> =
            kvs.into_iter().map(|kv| (String::from_utf8_lossy(&kv.key).into_owned(), kv.mod_revision)).collect();
        let lost: Vec<_> = answered.iter().filter(|(key, revision)| held.get(*key) != Some(revision)).collect();
        ensure!(lost.is_empty(), "{} answered writes are missing on process {slot}: {lost:?}", lost.len());
        Ok(())
    }

    /// Stops the load. Every acknowledged write must exist on all nodes, and the watch must have delivered it exactly
    /// once.
    pub(crate) async fn finish(mut self, cluster: &Cluster, patience: Duration) -> anyhow::Result<()> {
        self.writers.shutdown().await;
        for slot in 0..cluster.slots() {
            self.check_writes(cluster, slot).await?;
        }
        let answered = self.answered.lock().expect("nobody panics with the lock").clone();
        let begin = Instant::now();
        loop {
            let seen = self.seen.lock().expect("nobody panics with the lock").clone();
            let twice: Vec<_> = seen.iter().filter(|(_, times)| **times > 1).collect();
            ensure!(twice.is_empty(), "the watch has shown {twice:?} more than once");
            let missed = answered.keys().filter(|key| !seen.contains_key(*key)).count();
            if missed == 0 {
                return Ok(());
            }
            ensure!(begin.elapsed() < patience, "the watch has missed {missed} writes");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

async fn write(writer: usize, urls: Vec<String>, answered: Keys) {
    let mut clients: Vec<_> =
        urls.iter().map(|url| KvClient::new(connect(url).expect("a URL of the cluster's own"))).collect();
    for number in 0..usize::MAX {
        let key = format!("{PREFIX}{writer}/{number}");
        let put = pb::PutRequest { key: key.clone().into(), value: "v".into(), ..Default::default() };
        let client = &mut clients[(writer + number) % urls.len()];
        if let Ok(Ok(answer)) = tokio::time::timeout(REQUEST_MAX, client.put(put)).await {
            let revision = answer.into_inner().header.map_or(0, |header| header.revision);
            answered.lock().expect("nobody panics with the lock").insert(key, revision);
        }
        tokio::time::sleep(PAUSE).await;
    }
}

async fn watch(url: String, seen: Keys) {
    let client = Client::builder([url]).build().expect("a URL of the cluster's own");
    let request = pb::WatchCreateRequest {
        key: PREFIX.into(),
        range_end: PREFIX_END.into(),
        start_revision: 1,
        ..Default::default()
    };
    let mut watch = client.watch(request);
    while let Ok(Some(answer)) = watch.next().await {
        let mut seen = seen.lock().expect("nobody panics with the lock");
        for kv in answer.events.into_iter().filter_map(|event| event.kv) {
            *seen.entry(String::from_utf8_lossy(&kv.key).into_owned()).or_default() += 1;
        }
    }
}
