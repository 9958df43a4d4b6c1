//! Reads `format-1`, an encrypted archive that the first release with archives wrote. Never regenerate it.
//!
//! Incarnation 1 has revisions 2 to 4, a gap, and revisions 7 and 8. Incarnation 2 was restored from it, and has one
//! more write.
#![allow(clippy::unwrap_used)]

#[path = "stored/accidents.rs"]
mod accidents;
#[path = "stored/cold.rs"]
mod cold;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;

use tailwater_archive::{Archive, ArchiveError, Keys, Objects, StoreConfig, Target, open_store};
use tailwater_model::{KeyRange, Revision};
use tempfile::TempDir;

const LATEST: &str = "b=2 c=5 d=6 e=7; 1 leases, 1 users, 1 roles";
const STATES: [(i64, &str); 7] = [
    (2, "a=1; 1 leases, 0 users, 1 roles"),
    (3, "a=1 b=2; 1 leases, 1 users, 1 roles"),
    (4, "b=2; 1 leases, 1 users, 1 roles"),
    (7, "b=2 c=5; 1 leases, 1 users, 1 roles"),
    (8, "b=2 c=5 d=6; 1 leases, 1 users, 1 roles"),
    (1_000_000_008, "b=2 c=5 d=6; 1 leases, 1 users, 1 roles"),
    (1_000_000_009, LATEST),
];
/// No other object proves that this one has existed.
const LAST_SEGMENT: &str = "life-2/segments/00000000000000000002";

fn store(path: &Path) -> Arc<dyn Objects> {
    open_store(&StoreConfig { url: format!("file://{}", path.display()), ..StoreConfig::default() }).unwrap()
}

/// Returns a copy of the archive, its folder, and the names of its objects.
async fn copy() -> (Archive, TempDir, Vec<String>) {
    let stored = store(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/format-1"));
    let (folder, mut names) = (TempDir::new().unwrap(), Vec::new());
    let copy = store(folder.path());
    for top in ["lives", "life-1", "life-2"] {
        for name in stored.list(top, top).await.unwrap() {
            copy.put(&name, stored.get(&name).await.unwrap().unwrap()).await.unwrap();
            names.push(name);
        }
    }
    assert_eq!(names.len(), 18);
    (Archive::new(copy, Keys::parse(&"5a".repeat(32)).unwrap()), folder, names)
}

/// Returns the restored state as text, and the warnings.
async fn restore(archive: &Archive, target: Target) -> Result<(String, Vec<String>), ArchiveError> {
    let replayed = archive.replay((None, target), &KeyRange::all(), || Ok(BTreeMap::new())).await?;
    let keys = replayed.sink.values().map(|put| format!("{}={}", put.key().escape_ascii(), put.value().escape_ascii()));
    let (keys, state) = (keys.collect::<Vec<_>>().join(" "), replayed.state()?);
    let (leases, users, roles) = (state.leases.len(), state.auth.users.len(), state.auth.roles.len());
    Ok((format!("{keys}; {leases} leases, {users} users, {roles} roles"), replayed.warnings))
}

async fn assert_all_restored(archive: &Archive) {
    for (revision, state) in STATES {
        assert_eq!(restore(archive, Target::Revision(Revision(revision))).await.unwrap(), (state.into(), vec![]));
    }
    assert_eq!(restore(archive, Target::Latest).await.unwrap(), (LATEST.into(), vec![]));
}

#[tokio::test]
async fn format_1_restores_every_revision() {
    let (archive, _folder, _) = copy().await;
    assert_all_restored(&archive).await;
    assert!(matches!(restore(&archive, Target::Revision(Revision(5))).await, Err(ArchiveError::Gap { .. })));
    assert!(archive.check().await.unwrap().is_empty());
}

#[tokio::test]
async fn a_lost_object_is_named_or_costs_nothing() {
    let (archive, folder, names) = copy().await;
    for (name, is_cut) in names.iter().flat_map(|name| [(name, true), (name, false)]) {
        let path = folder.path().join(name);
        let whole = fs::read(&path).unwrap();
        match is_cut {
            true => fs::write(&path, &whole[..whole.len() - 1]).unwrap(),
            false if name == LAST_SEGMENT => continue,
            false => fs::remove_file(&path).unwrap(),
        }
        eprintln!("{name}, cut: {is_cut}");
        match &archive.check().await.unwrap()[..] {
            [] => assert_all_restored(&archive).await,
            [error] => assert!(error.to_string().starts_with(name), "{error}"),
            errors => panic!("{errors:?}"),
        }
        match restore(&archive, Target::Latest).await {
            Ok((state, warnings)) => assert!(state == LATEST || !warnings.is_empty(), "silently restored {state}"),
            Err(error) => assert!(error.to_string().starts_with(name), "{error}"),
        }
        let incarnations = archive.summary().await.unwrap();
        assert!(
            incarnations.len() == 2 && incarnations.iter().flat_map(|incarnation| &incarnation.stretches).count() >= 2,
            "{incarnations:?}"
        );
        fs::write(&path, whole).unwrap();
    }
}

/// These records are the oldest objects, so a lifecycle rule of the bucket deletes them first. The archive must not
/// look empty then, or empty members would found an empty cluster.
#[tokio::test(start_paused = true)]
async fn a_cluster_is_restored_without_the_records_of_its_incarnations() {
    let (archive, folder, _) = copy().await;
    fs::remove_dir_all(folder.path().join("lives")).unwrap();
    assert!(!archive.is_empty().await.unwrap());
    assert_all_restored(&archive).await;
    let founded = archive.found_again(&folder.path().join("state"), (1, b"founders"), false, || 0).await.unwrap();
    assert_eq!((founded.incarnation, founded.restored.revision), (3, Revision(1_000_000_009)));
}

#[tokio::test]
async fn files_with_other_names_are_ignored() {
    let (archive, folder, _) = copy().await;
    for name in ["lives/2026", "life-2/bases/7", "life-2/segments/old/00000000000000000009"] {
        store(folder.path()).put(name, "a stray file".into()).await.unwrap();
    }
    assert_all_restored(&archive).await;
    assert!(archive.check().await.unwrap().is_empty());
}
