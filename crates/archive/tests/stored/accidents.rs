//! Partial copies of the stored archive, and stores that are full or busy.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tailwater_archive::{Retention, StoreError, bump_above};
use tokio::time::Instant;

use super::*;

const ONLY_LATEST: Retention = Retention { age: Some(Duration::ZERO), bytes: None };

const NO_DELETES: &str = "(code: AccessDenied)";

/// Refuses puts until something is deleted, and refuses gets until some time.
struct Faulty {
    inner: Arc<dyn Objects>,
    is_full: AtomicBool,
    refusal: (Instant, &'static str),
}

fn faulty(folder: &Path, seconds: u64, status: &'static str) -> Archive {
    let refusal = (Instant::now() + Duration::from_secs(seconds), status);
    let store = Faulty { inner: store(folder), is_full: (status != NO_DELETES).into(), refusal };
    Archive::new(Arc::new(store), Keys::parse(&"5a".repeat(32)).unwrap()).patient()
}

#[async_trait::async_trait]
impl Objects for Faulty {
    async fn create(&self, name: &str, _: Bytes) -> Result<bool, StoreError> {
        panic!("{name} is created")
    }

    async fn put(&self, name: &str, object: Bytes) -> Result<(), StoreError> {
        if self.is_full.load(Ordering::Relaxed) {
            Err(StoreError("full".into()))
        } else {
            self.inner.put(name, object).await
        }
    }

    async fn get(&self, name: &str) -> Result<Option<Bytes>, StoreError> {
        if Instant::now() < self.refusal.0 {
            Err(StoreError(self.refusal.1.into()))
        } else {
            self.inner.get(name).await
        }
    }

    async fn exists(&self, name: &str) -> Result<bool, StoreError> {
        self.inner.exists(name).await
    }

    async fn list(&self, folder: &str, after: &str) -> Result<Vec<String>, StoreError> {
        self.inner.list(folder, after).await
    }

    async fn delete(&self, names: &[String]) -> Result<(), StoreError> {
        if self.refusal.1 == NO_DELETES {
            return Err(StoreError(NO_DELETES.into()));
        }
        self.is_full.fetch_and(!self.inner.exists(&names[0]).await?, Ordering::Relaxed);
        self.inner.delete(names).await
    }
}

async fn copy_without(folders: &[&str]) -> (Archive, TempDir) {
    let (archive, folder, _) = copy().await;
    for name in folders {
        fs::remove_dir_all(folder.path().join(name)).unwrap();
    }
    (archive, folder)
}

#[tokio::test]
async fn a_copy_without_a_incarnation_is_not_whole() {
    for folders in [&["life-1"][..], &["life-2"], &["life-1", "life-2"], &["life-2/bases", "life-2/segments"]] {
        let (archive, _folder) = copy_without(folders).await;
        assert!(!archive.check().await.unwrap().is_empty(), "{folders:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn founders_drop_later_writes_only_if_they_accept_the_loss() {
    for (lost, reached) in [
        (&["life-2"][..], 8),
        (&["life-2/bases"], 8),
        // This base follows the gap.
        (&["lives/00000000000000000002", "life-2", "life-1/bases/00000000000000000002"], 4),
    ] {
        let (archive, folder, names) = copy().await;
        let lost: Vec<_> = names.into_iter().filter(|name| lost.iter().any(|it| name.starts_with(it))).collect();
        store(folder.path()).delete(&lost).await.unwrap();
        let state = folder.path().join("state");
        let found = async |accepts_loss| archive.found_again(&state, (1, b"founders"), accepts_loss, || 0).await;
        for _ in 0..2 {
            assert!(matches!(found(false).await, Err(ArchiveError::Incomplete { .. })), "{lost:?}");
        }
        assert_eq!(found(true).await.unwrap().restored.revision, Revision(reached));
        // The other founders follow the first one.
        assert_eq!(found(false).await.unwrap().restored.revision, Revision(reached));
    }
}

#[tokio::test]
async fn a_restored_cluster_counts_only_until_the_archive_grows() {
    let (archive, folder, _) = copy().await;
    for (next_segment, is_whole) in [(2, true), (3, false)] {
        store(folder.path()).put(&format!("life-2/restored/{next_segment:020}"), "mark".into()).await.unwrap();
        assert_eq!(archive.check().await.unwrap().is_empty(), is_whole);
    }
}

#[tokio::test]
async fn a_incarnation_is_found_without_the_objects_before_it() {
    let (archive, _folder) = copy_without(&["lives", "life-1"]).await;
    assert_eq!(restore(&archive, Target::Latest).await.unwrap(), (LATEST.into(), vec![]));
    let (only_segments, _folder) = copy_without(&["lives", "life-1", "life-2/bases", "life-2/parts"]).await;
    assert!(!only_segments.is_empty().await.unwrap());
}

#[tokio::test]
async fn a_base_without_its_parts_is_not_listed() {
    let (archive, _folder) = copy_without(&["life-2/parts"]).await;
    assert_eq!(archive.summary().await.unwrap()[1].stretches, []);
}

#[tokio::test]
async fn revisions_of_an_earlier_incarnation_can_be_compared() {
    let (archive, _folder, _) = copy().await;
    let keys = archive.difference(None, &KeyRange::all(), (Revision(7), Revision(8))).await.unwrap();
    assert_eq!(Vec::from_iter(keys.into_keys()), ["d"]);
}

#[tokio::test]
async fn a_bump_leads_above_all_incarnations_and_is_the_same_while_the_archive_grows() {
    let (archive, _folder, _) = copy().await;
    assert_eq!(archive.highest_revision().await.unwrap(), Revision(1_000_000_009));
    for (highest, asked, given) in [
        (100, 1, 1),
        (5000, 1_000_000_000, 1_000_000_000),
        (5000, 1000, 1_000_001_000),
        (1_000_000_009, 1_000_000_000, 2_000_000_000),
        (1_000_900_000, 1_000_000_000, 2_000_000_000),
    ] {
        assert_eq!(bump_above(Revision(100), Revision(highest), asked), given, "{highest}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_store_is_pruned() {
    let (_, folder, _) = copy().await;
    let archive = faulty(folder.path(), 0, "");
    archive.expire(&archive.plan_expiry(ONLY_LATEST, None).await.unwrap().unwrap()).await.unwrap();
    assert_eq!(fs::read_dir(folder.path().join("life-1/segments")).unwrap().count(), 0);
    assert!(archive.check().await.unwrap().is_empty());
    assert_eq!(restore(&archive, Target::Latest).await.unwrap().0, LATEST);
}

#[tokio::test]
async fn nothing_is_pruned_before_a_damaged_base() {
    let (archive, folder, names) = copy().await;
    let part = names.iter().find(|name| name.starts_with("life-2/parts")).unwrap();
    fs::write(folder.path().join(part), "other bytes").unwrap();
    assert!(archive.plan_expiry(ONLY_LATEST, None).await.unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn a_restore_waits_for_a_busy_store_but_not_for_rights() {
    let (_, folder, _) = copy().await;
    let busy = faulty(folder.path(), 70, "503 Service Unavailable");
    assert_eq!(restore(&busy, Target::Latest).await.unwrap().0, LATEST);
    let denied = faulty(folder.path(), 10, "403 Forbidden");
    assert!(matches!(restore(&denied, Target::Latest).await, Err(ArchiveError::Store(_))));
}

#[tokio::test(start_paused = true)]
async fn history_stays_restorable_without_the_right_to_delete() {
    let (_, folder, _) = copy().await;
    let archive = faulty(folder.path(), 0, NO_DELETES);
    let before = archive.summary().await.unwrap();
    archive.expire(&archive.plan_expiry(ONLY_LATEST, None).await.unwrap().unwrap()).await.unwrap_err();
    assert_eq!(archive.summary().await.unwrap(), before);
}
