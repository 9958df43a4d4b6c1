//! The stored archive after a lifecycle rule has moved some of its objects to cold storage.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tailwater_archive::{Retention, StoreError};

use super::*;

const ONLY_LATEST: Retention = Retention { age: Some(Duration::ZERO), bytes: None };

/// Refuses to read the cold objects until they are written again.
struct Cold {
    inner: Arc<dyn Objects>,
    names: Mutex<BTreeSet<String>>,
}

/// Opens the archive in `folder`, in which all objects are cold whose names begin with one of `prefixes`.
async fn with_cold(folder: &TempDir, prefixes: &[&str]) -> Archive {
    let inner = store(folder.path());
    let mut names = BTreeSet::from_iter(inner.list("", "").await.unwrap());
    names.retain(|name| prefixes.iter().any(|prefix| name.starts_with(prefix)));
    assert!(!names.is_empty());
    Archive::new(Arc::new(Cold { inner, names: names.into() }), Keys::parse(&"5a".repeat(32)).unwrap()).patient()
}

#[async_trait::async_trait]
impl Objects for Cold {
    async fn create(&self, name: &str, object: Bytes) -> Result<bool, StoreError> {
        self.inner.create(name, object).await
    }

    async fn put(&self, name: &str, object: Bytes) -> Result<(), StoreError> {
        self.names.lock().remove(name);
        self.inner.put(name, object).await
    }

    async fn get(&self, name: &str) -> Result<Option<Bytes>, StoreError> {
        if self.names.lock().contains(name) {
            return Err(StoreError("403 Forbidden: InvalidObjectState".into()));
        }
        self.inner.get(name).await
    }

    async fn exists(&self, name: &str) -> Result<bool, StoreError> {
        self.inner.exists(name).await
    }

    async fn list(&self, folder: &str, after: &str) -> Result<Vec<String>, StoreError> {
        self.inner.list(folder, after).await
    }

    async fn delete(&self, names: &[String]) -> Result<(), StoreError> {
        self.inner.delete(names).await
    }
}

#[tokio::test(start_paused = true)]
async fn cold_records_and_a_cold_earlier_incarnation_stop_nothing() {
    let (_, folder, _) = copy().await;
    let archive = with_cold(&folder, &["lives", "life-1"]).await;
    assert_eq!(restore(&archive, Target::Latest).await.unwrap(), (LATEST.into(), vec![]));
    assert_eq!(archive.highest_revision().await.unwrap(), Revision(1_000_000_009));
    assert!(archive.unknown_end().await.unwrap().is_none());
    assert_eq!(archive.summary().await.unwrap()[1].stretches.len(), 1);
    let mut versions = 0;
    archive.history(None, "e".into(), (Revision(0), Revision(i64::MAX)), |_| versions += 1).await.unwrap();
    assert_eq!(versions, 1);
    let verdict = archive.verify().await.unwrap();
    assert!(verdict.latest.is_ok() && !verdict.findings.is_empty(), "{verdict:?}");
    assert!(verdict.findings.iter().all(ArchiveError::is_cold), "{verdict:?}");

    archive.expire(&archive.plan_expiry(ONLY_LATEST, None).await.unwrap().unwrap()).await.unwrap();
    // Later, the record that says that incarnation 1 has expired is cold too.
    let archive = with_cold(&folder, &["lives", "life-1"]).await;
    assert!(archive.check().await.unwrap().is_empty());
    assert!(archive.check_founders(1, &[]).await.unwrap());
    let founded = archive.found_again(&folder.path().join("state"), (1, b"founders"), false, || 0).await.unwrap();
    assert_eq!((founded.incarnation, founded.restored.revision), (3, Revision(1_000_000_009)));
}

#[tokio::test(start_paused = true)]
async fn a_cold_object_that_is_needed_is_named_and_nothing_is_pruned_before_it() {
    let (_, folder, _) = copy().await;
    for prefix in ["life-2/bases", "life-2/parts", "life-2/segments"] {
        let archive = with_cold(&folder, &[prefix]).await;
        let error = restore(&archive, Target::Latest).await.unwrap_err().to_string();
        assert!(error.contains(prefix) && error.contains("is in cold storage"), "{error}");
        assert!(archive.verify().await.unwrap().latest.is_err());
        assert_eq!(archive.unknown_end().await.unwrap().is_none(), prefix == "life-2/parts");
        archive.summary().await.unwrap();
    }
    let archive = with_cold(&folder, &["life-2/parts"]).await;
    assert!(archive.plan_expiry(ONLY_LATEST, None).await.unwrap().is_none());
}
