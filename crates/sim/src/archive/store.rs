//! An object store in memory that does everything wrong that S3 may do.

use std::collections::BTreeMap;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tailwater_archive::{Objects, StoreError};
use tokio::time::{Instant, sleep};

use crate::random::Random;

pub(super) struct Store {
    objects: Mutex<BTreeMap<String, Bytes>>,
    random: Mutex<Random>,
    /// The end of the last outage; `None` once the faults have ended.
    down_until: Mutex<Option<Instant>>,
}

impl Store {
    pub(super) fn new(seed: u64) -> Self {
        let (random, down_until) = (Mutex::new(Random::new(seed)), Mutex::new(Some(Instant::now())));
        Self { objects: Mutex::default(), random, down_until }
    }

    pub(super) fn fail_for(&self, time: Duration) {
        *self.down_until.lock() = Some(Instant::now() + time);
    }

    /// Ends all faults but the wrong lists.
    pub(super) fn calm(&self) {
        *self.down_until.lock() = None;
    }

    pub(super) fn objects(&self) -> MutexGuard<'_, BTreeMap<String, Bytes>> {
        self.objects.lock()
    }

    fn misbehaves(&self, per_mille: u32) -> bool {
        self.down_until.lock().is_some() && self.random.lock().chance(per_mille)
    }

    async fn travel(&self, lost: &str) -> Result<(), StoreError> {
        let millis_max = if self.misbehaves(10) { 3000 } else { 20 };
        let millis = self.random.lock().between(1, millis_max);
        sleep(Duration::from_millis(millis)).await;
        let is_down = self.down_until.lock().is_some_and(|until| Instant::now() < until);
        if is_down || self.misbehaves(50) { Err(StoreError(format!("the {lost} was lost"))) } else { Ok(()) }
    }

    async fn serve<T>(&self, act: impl FnOnce(&mut BTreeMap<String, Bytes>) -> T) -> Result<T, StoreError> {
        self.travel("request").await?;
        let answer = act(&mut self.objects());
        self.travel("answer").await.map(|()| answer)
    }
}

#[async_trait]
impl Objects for Store {
    async fn create(&self, name: &str, object: Bytes) -> Result<bool, StoreError> {
        self.serve(|objects| !objects.contains_key(name) && objects.insert(name.into(), object).is_none()).await
    }

    async fn put(&self, name: &str, object: Bytes) -> Result<(), StoreError> {
        self.serve(|objects| drop(objects.insert(name.into(), object))).await
    }

    async fn get(&self, name: &str) -> Result<Option<Bytes>, StoreError> {
        self.serve(|objects| objects.get(name).cloned()).await
    }

    async fn exists(&self, name: &str) -> Result<bool, StoreError> {
        self.serve(|objects| objects.contains_key(name)).await
    }

    async fn list(&self, folder: &str, after: &str) -> Result<Vec<String>, StoreError> {
        let (folder, is_empty) = (format!("{folder}/"), self.random.lock().chance(300));
        let is_all = self.random.lock().chance(300);
        let is_listed = |name: &&String| is_all || !is_empty && name.starts_with(&folder) && name.as_str() > after;
        self.serve(|objects| objects.keys().filter(is_listed).cloned().collect()).await
    }

    async fn delete(&self, names: &[String]) -> Result<(), StoreError> {
        self.serve(|objects| objects.retain(|name, _| !names.contains(name))).await
    }
}
