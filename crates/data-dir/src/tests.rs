use super::*;

fn beginning() -> Beginning {
    let peer_urls = vec!["http://h:1".to_owned()];
    let member = Member { id: MemberId(0xd622_0a2b), name: "a".into(), peer_urls, ..Default::default() };
    let identity = Identity { member_id: 0xd622_0a2b, cluster_id: 0x6656 };
    Beginning { identity, founds: true, members: vec![member] }
}

/// Opens a data directory, and initializes it if it is empty.
fn open_at(path: &Path) -> Result<DataDir, DataDirError> {
    match DataDir::lock(path)? {
        Locked::Begun(begun) => Ok(begun),
        Locked::Empty(empty) => empty.begin(beginning()),
    }
}

#[test]
fn an_existing_directory_keeps_its_identity() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("made");
    assert!(!open_at(&path).expect("founded").is_existing);
    let again = open_at(&path).expect("reused");
    let Beginning { identity, founds, members } = beginning();
    assert_eq!((again.identity, again.founds, again.members), (identity, founds, members));
    assert!(again.is_existing);
}

#[test]
fn missing_identity_is_reported_with_a_fix() {
    let directory = tempfile::tempdir().expect("a directory");
    let refused = || DataDir::lock(directory.path()).expect_err("it has no identity").to_string();
    fs::create_dir(directory.path().join("state")).expect("made");
    fs::write(directory.path().join("state/FORMAT"), "1").expect("written");
    assert!(refused().contains("interrupted restore"), "{}", refused());
    fs::create_dir(directory.path().join("raft")).expect("made");
    fs::write(directory.path().join("raft/0000000000000001-0000000000000001.log"), "").expect("written");
    assert!(refused().contains("IDENTITY file is missing"), "{}", refused());
}

#[test]
fn two_processes_do_not_share_a_directory() {
    let directory = tempfile::tempdir().expect("a directory");
    let _first = open_at(directory.path()).expect("founded");
    let second = open_at(directory.path()).expect_err("locked");
    assert!(matches!(second, DataDirError::Locked { .. }), "{second}");
}

/// Older versions reject an uninitialized directory that contains unknown files.
#[test]
fn promises_survive_initialization_and_add_no_file() {
    let directory = tempfile::tempdir().expect("a directory");
    let Locked::Empty(mut empty) = DataDir::lock(directory.path()).expect("free") else { panic!("nobody began") };
    let told = Told { disk: 7, founders: Vec::new() };
    empty.tell(told.clone()).expect("written");
    let names = fs::read_dir(directory.path()).expect("readable").map(|entry| entry.expect("an entry").file_name());
    assert_eq!(names.collect::<Vec<_>>(), [LOCK_FILE]);
    drop(empty);
    assert_eq!(open_at(directory.path()).expect("begun").told, told);
    assert_eq!(open_at(directory.path()).expect("begun").told, told);
}

#[test]
fn unrelated_files_are_left_alone() {
    let directory = tempfile::tempdir().expect("a directory");
    let (files, folders) = ([".bashrc", "snapshot.db", "state.txt"], ["lost+found", ".snapshot", "raft/lost+found"]);
    for name in &files {
        fs::write(directory.path().join(name), "kept").expect("written");
    }
    for name in &folders {
        fs::create_dir_all(directory.path().join(name)).expect("made");
    }
    drop(open_at(directory.path()).expect("begun"));
    assert!(open_at(directory.path()).expect("reused").is_existing);
    for name in files {
        assert_eq!(fs::read(directory.path().join(name)).expect("still there"), b"kept");
    }
}

#[test]
fn conflicting_files_are_reported() {
    for name in ["raft", "state", "state.2", "state.generation"] {
        let directory = tempfile::tempdir().expect("a directory");
        fs::write(directory.path().join(name), "a file").expect("written");
        let founding = Founding { joins: false, identity: beginning().identity, members: beginning().members };
        let restored = DataDir::found(directory.path(), &founding, || Ok(())).expect_err("restored");
        for error in [open_at(directory.path()).expect_err("begun").to_string(), restored.to_string()] {
            assert!(error.contains(&format!("contains {name:?}, which a new member would overwrite")), "{error}");
        }
    }
}

#[test]
fn a_member_is_restored_beside_other_files_but_not_over_another_member() {
    let directory = tempfile::tempdir().expect("a directory");
    fs::create_dir(directory.path().join("lost+found")).expect("made");
    let founding = Founding { joins: false, identity: beginning().identity, members: beginning().members };
    DataDir::found(directory.path(), &founding, || Ok(())).expect("restored");
    let again = DataDir::found(directory.path(), &founding, || Ok(())).expect_err("it is there");
    assert!(again.to_string().contains("it contains \"IDENTITY\""), "{again}");
}

#[test]
fn a_running_restore_keeps_others_out_and_a_failed_one_leaves_nothing() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path();
    let restore = Restore::begin(path).expect("reserved");
    fs::write(restore.scratch().expect("made").join("rows"), "").expect("written");
    for error in [Restore::begin(path).expect_err("second").to_string(), open_at(path).expect_err("begun").to_string()]
    {
        assert!(error.contains("is used by another process"), "{error}");
    }
    drop(restore);
    assert_eq!(fs::read_dir(path).expect("listed").count(), 0);
}

#[test]
fn no_member_starts_empty_after_a_restore_was_killed_and_the_next_one_cleans_up() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path();
    fs::write(path.join(IDENTITY_STAGED), "").expect("written");
    fs::create_dir_all(path.join(".restoring/state")).expect("made");
    let error = open_at(path).expect_err("begun").to_string();
    assert!(error.contains("interrupted restore") && error.ends_with("/IDENTITY.tmp"), "{error}");
    let founding = Founding { joins: false, identity: beginning().identity, members: beginning().members };
    DataDir::found(path, &founding, || Ok(())).expect("restored");
    assert!(!path.join(".restoring").exists() && open_at(path).expect("opened").is_existing);
}

#[test]
fn a_first_start_that_was_killed_while_it_wrote_its_identity_starts_again() {
    let directory = tempfile::tempdir().expect("a directory");
    for name in [LOCK_FILE, IDENTITY_STAGED] {
        fs::write(directory.path().join(name), "").expect("written");
    }
    assert!(!open_at(directory.path()).expect("begun").is_existing);
}

/// Other programs also create files named `LOCK`.
#[test]
fn a_lock_file_of_another_program_is_not_changed() {
    let directory = tempfile::tempdir().expect("a directory");
    fs::write(directory.path().join(LOCK_FILE), "pid 7").expect("written");
    let error = open_at(directory.path()).expect_err("not ours");
    assert!(error.to_string().ends_with("move this file elsewhere and start again"), "{error}");
    assert_eq!(fs::read(directory.path().join(LOCK_FILE)).expect("still there"), b"pid 7");
}

#[test]
fn etcd_directory_is_rejected_with_the_migration_command() {
    let directory = tempfile::tempdir().expect("a directory");
    fs::create_dir_all(directory.path().join("member/snap")).expect("made");
    fs::write(directory.path().join(ETCD_DATABASE), "").expect("written");
    let error = open_at(directory.path()).expect_err("an etcd's");
    let command = format!("`tailwater snapshot restore {} --data-dir=NEW`", directory.path().display());
    assert!(error.to_string().contains(&command), "{error}");
}

#[test]
fn suggested_fix_depends_on_the_io_error() {
    let file = tempfile::NamedTempFile::new().expect("a file");
    let error = open_at(file.path()).expect_err("a file");
    assert!(error.to_string().ends_with("; name a directory with --data-dir, not a file"), "{error}");
    assert!(remedy(&ErrorKind::StorageFull.into()).starts_with("free some space"));
    assert!(remedy(&ErrorKind::PermissionDenied.into()).starts_with("make it writable"));
}

#[test]
fn any_flipped_byte_of_the_identity_is_noticed() {
    let directory = tempfile::tempdir().expect("a directory");
    drop(open_at(directory.path()).expect("founded"));
    let file = directory.path().join(IDENTITY_FILE);
    let good = fs::read(&file).expect("readable");
    for at in 0..good.len() - 1 {
        let mut bad = good.clone();
        bad[at] ^= 1;
        fs::write(&file, &bad).expect("written");
        let found = open_at(directory.path());
        assert!(found.is_err(), "byte {at}: {}", String::from_utf8_lossy(&bad));
    }
}
