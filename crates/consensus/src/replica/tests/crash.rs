//! Tests crashes under load. The data directory is copied while writers run, to mimic a power loss, and the copy is
//! opened.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::sync::Arc;

use parking_lot::Mutex;
use rand::{RngExt, SeedableRng};
use tailwater_model::{History, HistoryPoint};
use tailwater_plane::Proposal;
use tailwater_testkit::{PATIENCE, seed};

use super::*;

const ROUNDS: u64 = 20;
const WRITERS: usize = 8;

/// The acknowledged writes: the key and value of each revision.
type Acknowledged = Arc<Mutex<BTreeMap<Revision, (Bytes, Bytes)>>>;

/// Lists a directory's files, then copies them in that order.
fn copy_files(from: &Path, to: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(to)?;
    for (name, _) in listing(from)? {
        std::fs::copy(from.join(&name), to.join(&name))?;
    }
    Ok(())
}

/// Returns file names and sizes, sorted by name, excluding RocksDB's info log. The raft log's `synced` file comes
/// first, because after a real crash it is never newer than the segments it describes.
fn listing(dir: &Path) -> std::io::Result<Vec<(OsString, u64)>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        if !entry.file_name().to_string_lossy().starts_with("LOG") {
            files.push((entry.file_name(), entry.metadata()?.len()));
        }
    }
    files.sort_by_key(|(name, _)| (name != "synced", name.clone()));
    Ok(files)
}

/// Copies the state first, then the raft log. Only the test flushes or trims, so the copied log reaches at least as far
/// as the copied state and has all later entries. RocksDB may still be cleaning up after a flush, so the state is
/// copied again if any file changed meanwhile. The raft log is append-only, so its copy is a prefix, possibly with a
/// torn end, as after a crash during the copy.
fn crash_copy(from: &Path, to: &Path) {
    let (state, copied) = (from.join("state"), to.join("state"));
    let began = Instant::now();
    loop {
        let before = listing(&state).ok();
        if before.is_some() && copy_files(&state, &copied).is_ok() && listing(&state).ok() == before {
            break;
        }
        assert!(began.elapsed() < PATIENCE, "the state never rests");
        // The directory doesn't exist yet if the listing failed.
        drop(std::fs::remove_dir_all(&copied));
    }
    copy_files(&from.join("raft"), &to.join("raft")).unwrap();
}

async fn write(consensus: Consensus, writer: usize, round: u64, acknowledged: Acknowledged) {
    for n in 0.. {
        let key = Bytes::from(format!("key-{writer}-{}", n % 5));
        let value = Bytes::from(format!("{round}-{writer}-{n}"));
        let request = pb::PutRequest { key: key.clone(), value: value.clone(), ..Default::default() };
        let Ok(applied) = consensus.execute(Proposal::internal(Command::Put(request))).await else { return };
        let before = acknowledged.lock().insert(Revision(revision(&applied)), (key, value));
        assert_eq!(before, None, "a revision was given twice");
    }
}

/// All events, by revision.
fn stored(source: &LocalSource) -> BTreeMap<Revision, (Bytes, Bytes)> {
    let mut events = BTreeMap::new();
    let mut next = Some(HistoryPoint { revision: Revision(0), sub: 0 });
    while let Some(from) = next {
        let chunk = source.read(&[], from, source.log.state().revision, false, 1 << 20).unwrap();
        for found in chunk.events {
            let event = found.event;
            let pair = (Bytes::copy_from_slice(event.key()), Bytes::copy_from_slice(event.value()));
            assert_eq!(events.insert(event.revision(), pair), None);
        }
        next = chunk.next;
    }
    events
}

#[test]
fn nothing_acknowledged_is_lost_by_crashes_at_random_moments() {
    let seed = seed();
    eprintln!("seed {seed}");
    let mut random = rand::rngs::StdRng::seed_from_u64(seed);
    let runtime = runtime();
    let root = tempfile::tempdir().unwrap();
    let config = |round: u64| ConsensusConfig {
        memtable_bytes: 1 << 30,
        raft_log_bytes: 1 << 30,
        ..config(&root.path().join(round.to_string()))
    };
    // All writes acknowledged in the surviving history.
    let mut survived: BTreeMap<Revision, (Bytes, Bytes)> = BTreeMap::new();
    let mut history = None;
    for round in 0..ROUNDS {
        let (consensus, source) = start(config(round));
        // Everything recovered is committed in the new term, and applied.
        let position = runtime.block_on(consensus.barrier()).unwrap();
        let state = source.log.state();
        assert!(state.applied >= position, "{state:?} and a barrier at {position}");
        assert_eq!(source.tail.end().revision, state.revision);
        let history = *history.get_or_insert(state.history);
        assert_eq!(state.history, history);
        let recovered = stored(&source);
        for (revision, pair) in &survived {
            assert_eq!(recovered.get(revision), Some(pair), "round {round}, revision {revision}");
        }
        let newest = recovered.keys().next_back().copied().unwrap_or(Revision(1));
        assert_eq!(state.revision, newest, "the state tells of exactly the events there are");

        let acknowledged = Acknowledged::default();
        let writers: Vec<_> = (0..WRITERS)
            .map(|writer| runtime.spawn(write(consensus.clone(), writer, round, Arc::clone(&acknowledged))))
            .collect();
        std::thread::sleep(Duration::from_millis(random.random_range(5..150)));
        // Sometimes flush, so that the stored state ends partway through the raft log.
        if random.random_bool(0.5) {
            source.log.flush().unwrap();
            std::thread::sleep(Duration::from_millis(random.random_range(0..50)));
        }
        let promised = acknowledged.lock().clone();
        crash_copy(&root.path().join(round.to_string()), &root.path().join((round + 1).to_string()));
        survived = recovered;
        survived.extend(promised);
        stop(consensus, source);
        for writer in writers {
            runtime.block_on(writer).unwrap();
        }
        std::fs::remove_dir_all(root.path().join(round.to_string())).unwrap();
    }
    assert!(survived.len() > 100, "only {} writes", survived.len());
}
