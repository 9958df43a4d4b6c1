//! Zeros are written ahead only where they pay, and no fault around them loses a synced entry.

use super::*;

/// Zeros come in steps of 2 KiB, and a sync of up to 256 bytes is small.
fn open_with_zeros(disk: &SimDisk) -> Result<(RaftLog, Recovered), RaftLogError> {
    disk.reserve_in_full();
    RaftLog::open(Arc::new(disk.clone()), RaftLogConfig { reserved_bytes: 32 << 10, segment_bytes: 6000, ..small() })
}

/// Appends and syncs `count` entries as one batch.
fn sync_entries(log: &mut RaftLog, count: u64) -> Result<(), RaftLogError> {
    let batch = entries(log.last.index + 1..=log.last.index + count, 1);
    log.view().stage(&batch);
    log.append(&batch, None)?;
    log.sync().map(drop)
}

/// Returns a log that has synced enough single entries to want zeros.
fn log_that_wants_zeros(disk: &SimDisk) -> RaftLog {
    let (mut log, _) = open_with_zeros(disk).unwrap();
    for _ in 0..10 {
        sync_entries(&mut log, 1).unwrap();
    }
    assert!(log.wants_zeros());
    log
}

/// Syncs batches, with zeros between them, until the disk fails. Some batches reach past the zeros. Returns the last
/// synced index and the number of steps of zeros.
fn work(disk: &SimDisk) -> (u64, u32) {
    let (mut synced, mut steps) = (0, 0);
    let Ok((mut log, _)) = open_with_zeros(disk) else { return (0, 0) };
    for round in 1..=80 {
        if sync_entries(&mut log, if round % 35 == 0 { 60 } else { 1 }).is_err() {
            break;
        }
        synced = log.last.index;
        steps += u32::from(log.wants_zeros());
        if log.write_zeros().is_err() {
            break;
        }
    }
    (synced, steps)
}

#[test]
fn a_cut_at_every_operation_loses_nothing_synced() {
    let whole = SimDisk::new(SyncMode::Honest);
    let (_, steps) = work(&whole);
    assert!(steps >= 4 && segments(&whole).len() > 1, "{steps} steps of zeros");
    let mut torn_zeros = 0;
    for last in 0..=whole.writes() {
        let disk = SimDisk::new(SyncMode::Honest);
        disk.fail_after(Some(last));
        let (synced, _) = work(&disk);
        for after in (0..4).map(|seed| disk.cut(last * 4 + seed)).chain([disk.kill()]) {
            let (log, recovered) = open(&after).unwrap_or_else(|error| panic!("operation {last}: {error}"));
            assert!(recovered.last_index >= synced, "operation {last}");
            assert_eq!(all(&log), entries(1..=recovered.last_index, 1), "operation {last}");
            torn_zeros += u32::from(recovered.cut.is_some() && recovered.last_index == synced);
        }
    }
    assert!(torn_zeros > 0, "no cut left anything after the records");
}

#[test]
fn zeros_change_no_byte_of_the_file() {
    let disk = SimDisk::new(SyncMode::Honest);
    let (mut log, _) = open_with_zeros(&disk).unwrap();
    for _ in 0..200 {
        sync_entries(&mut log, 1).unwrap();
        // An append that isn't synced yet must be safe too.
        let batch = [entry(log.last.index + 1, 1)];
        put(&mut log, &batch, None);
        let before = disk.read(&log.current.name);
        log.write_zeros().unwrap();
        assert_eq!(disk.read(&log.current.name), before);
        log.sync().unwrap();
    }
}

#[test]
fn a_log_that_is_new_or_idle_or_takes_large_batches_writes_no_zeros() {
    let disk = SimDisk::new(SyncMode::Honest);
    let (mut log, _) = open_with_zeros(&disk).unwrap();
    assert!(!log.wants_zeros(), "new");
    for _ in 0..20 {
        sync_entries(&mut log, 5).unwrap();
        assert!(!log.wants_zeros(), "large batches");
    }

    let disk = SimDisk::new(SyncMode::Honest);
    let mut log = log_that_wants_zeros(&disk);
    log.write_zeros().unwrap();
    let writes = disk.writes();
    log.write_zeros().unwrap();
    assert_eq!((log.wants_zeros(), disk.writes()), (false, writes), "idle");
}

#[test]
fn a_failed_write_of_zeros_only_ends_the_zeros_of_that_segment() {
    let disk = SimDisk::new(SyncMode::Honest);
    let mut log = log_that_wants_zeros(&disk);
    disk.fail_write();
    log.write_zeros().unwrap();
    sync_entries(&mut log, 1).unwrap();
    assert!(!log.wants_zeros());
    log.start_segment().unwrap();
    for _ in 0..10 {
        sync_entries(&mut log, 1).unwrap();
    }
    assert!(log.wants_zeros());
    assert_eq!(all(&open(&disk.cut(1)).unwrap().0), entries(1..=21, 1));
}

#[test]
fn a_failed_writeback_of_zeros_fails_the_log() {
    for seed in 0..20 {
        let disk = SimDisk::new(SyncMode::Honest);
        let mut log = log_that_wants_zeros(&disk);
        // The failure takes this entry with it, and a later sync would report success.
        put(&mut log, &entries(11..=11, 1), None);
        disk.fail_sync();
        assert!(matches!(log.write_zeros(), Err(RaftLogError::Io { operation: "sync", .. })));
        assert!(matches!(log.sync(), Err(RaftLogError::Failed)));
        let disk = disk.kill();
        let (mut log, _) = open(&disk).unwrap();
        sync_entries(&mut log, 1).unwrap();
        assert_eq!(all(&open(&disk.cut(seed)).unwrap().0), entries(1..=12, 1), "seed {seed}");
    }
}

#[test]
fn real_files_with_zeros_open_after_a_kill() {
    let dir = tempfile::tempdir().unwrap();
    let reopen = || RaftLog::open(Arc::new(RealDisk::new(dir.path()).unwrap()), RaftLogConfig::default()).unwrap();
    let (mut log, _) = reopen();
    let mut steps = 0;
    for _ in 0..40 {
        sync_entries(&mut log, 200).unwrap();
        steps += u32::from(log.wants_zeros());
        log.write_zeros().unwrap();
    }
    assert_eq!(steps > 1, log.current.file.overwrite_block_bytes().is_some());
    drop(log);
    let (log, recovered) = reopen();
    assert_eq!((recovered.cut, recovered.is_recovering), (None, false));
    assert_eq!(all(&log), entries(1..=8000, 1));
}
