//! Notices a restore that was done in etcd's way, by replacing the folder `member` in the data directory.
//!
//! A member keeps its data beside that folder, so it would go on with its old data. But the folder may also be a
//! harmless leftover of a move from etcd. So each start records a fingerprint of the folder in the file `ETCD_FOLDER`,
//! and the next start compares it. The file has one line: `none`, `unreadable`, or a SHA-1 in hex. A hash is followed
//! by the modification times of `IDENTITY` and of the database, in nanoseconds.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::ensure;
use sha1::{Digest as _, Sha1};

use super::etcd_marker::{self, FOLDER};
use super::log_place::LOG;
use super::{ETCD_DATABASE, IDENTITY_FILE, create_file};

pub(super) const RECORD_FILE: &str = "ETCD_FOLDER";
const NONE: &str = "none";
const UNREADABLE: &str = "unreadable";
/// This much of a database is hashed. Its first pages change with every commit.
const HASHED_BYTES_MAX: u64 = 1 << 20;

/// Checks a directory that has a member's data.
///
/// # Errors
/// Fails if etcd's folder has appeared or changed since the last start. The message names both ways out.
pub fn check(data_dir: &Path) -> anyhow::Result<()> {
    let found = fingerprint(data_dir);
    let is_known = || match recorded(data_dir) {
        Some(known) => is_same(&known, &found),
        None => !came_after_last_run(data_dir),
    };
    ensure!(found == NONE || is_known(), refusal(data_dir));
    Ok(())
}

/// Whether a member has run beside etcd's folder as it is now, so that the member's data is the newer one.
pub fn is_outdated(data_dir: &Path) -> bool {
    // The command may have rights that the member lacked.
    match recorded(data_dir).filter(|known| known != UNREADABLE) {
        Some(known) => known != NONE && is_same(&known, &fingerprint(data_dir)),
        None => data_dir.join(IDENTITY_FILE).exists() && !came_after_last_run(data_dir),
    }
}

/// Records the folder as it is now. A full disk must not prevent a start, so a failure is only logged.
pub fn record(data_dir: &Path) {
    let found = fingerprint(data_dir);
    if recorded(data_dir).as_ref() != Some(&found)
        && let Err(error) = create_file(data_dir, RECORD_FILE, &format!("{found}\n"))
    {
        tracing::warn!(path = %data_dir.display(), %error, "can't record whether the data directory has etcd's data");
    }
}

/// Returns `None` if the file is missing or incomplete.
fn recorded(data_dir: &Path) -> Option<String> {
    Some(fs::read_to_string(data_dir.join(RECORD_FILE)).ok()?.strip_suffix('\n')?.to_owned())
}

/// A second restore of one snapshot differs only in the database's time. A copy of the whole directory changes both times
/// or neither, and must still start.
fn is_same(known: &str, found: &str) -> bool {
    let [known, found] = [known, found].map(|line| line.split(' ').collect::<Vec<_>>());
    known[0] == found[0] && (known.get(1) != found.get(1) || known.get(2) == found.get(2))
}

fn fingerprint(data_dir: &Path) -> String {
    let hash = || -> io::Result<String> {
        let database = File::open(data_dir.join(ETCD_DATABASE))?;
        let mut bytes = database.metadata()?.len().to_be_bytes().to_vec();
        database.take(HASHED_BYTES_MAX).read_to_end(&mut bytes)?;
        let hash: String = Sha1::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect();
        let [identity, database] = [IDENTITY_FILE, ETCD_DATABASE].map(|name| {
            fs::metadata(data_dir.join(name))
                .map_or("0".to_owned(), |it| format!("{}{:09}", it.mtime(), it.mtime_nsec()))
        });
        Ok(format!("{hash} {identity} {database}"))
    };
    hash().unwrap_or_else(|error| match error.kind() {
        ErrorKind::NotFound | ErrorKind::NotADirectory => NONE.to_owned(),
        // A restore by root leaves a folder that only root can read.
        _ => UNREADABLE.to_owned(),
    })
}

/// Judges by the files' times, since releases up to 0.3.0 left no record. The folder is new if it was made after this
/// member, and moved here after the last change to the raft log.
fn came_after_last_run(data_dir: &Path) -> bool {
    let made = |name| fs::metadata(data_dir.join(name)).and_then(|it| it.modified()).ok();
    let changed = |path: &Path| fs::symlink_metadata(path).map(|it| (it.ctime(), it.ctime_nsec())).ok();
    let log = fs::read_dir(data_dir.join(LOG)).into_iter().flatten().flatten();
    let last_run = log.filter_map(|file| changed(&file.path())).max();
    made(FOLDER) > made(IDENTITY_FILE) && changed(&data_dir.join(FOLDER)) > last_run
}

fn refusal(data_dir: &Path) -> String {
    let mut unused = data_dir.join("member.unused");
    while unused.exists() {
        unused.as_mut_os_string().push(".new");
    }
    let [path, folder, unused] = [data_dir, &data_dir.join(FOLDER), &unused].map(quoted_for_shell);
    // Otherwise the next start would take the move for a reset.
    let record = data_dir.join(etcd_marker::RECORD_FILE);
    let and_forget = if record.exists() { format!(" && rm {}", quoted_for_shell(&record)) } else { String::new() };
    format!(
        "{folder} holds etcd data that seems new since the last start, and Tailwater doesn't read that folder. To \
         restore it in place of the current data, \
         stop all members, run `tailwater snapshot restore {path} --data-dir=NEW` on each with its --name, \
         --initial-cluster and --initial-advertise-peer-urls, and start them with --data-dir=NEW. To keep the \
         current data, run `mv {folder} {unused}{and_forget}`. See \"A restore with etcdutl\" in \
         docs/operating/backup.md"
    )
}

fn quoted_for_shell(path: &Path) -> String {
    let text = path.display().to_string();
    let is_plain = text.chars().all(|letter| letter.is_ascii_alphanumeric() || "/._-".contains(letter));
    if is_plain { text } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use std::time::UNIX_EPOCH;

    use super::*;

    fn put_folder(data_dir: &Path, database: &str) {
        fs::create_dir_all(data_dir.join("member/snap")).unwrap();
        fs::write(data_dir.join(ETCD_DATABASE), database).unwrap();
    }

    /// Returns a directory without a record, in which the entry `older` was made before the other.
    fn with_both(older: &str) -> tempfile::TempDir {
        let home = tempfile::tempdir().unwrap();
        fs::write(home.path().join(IDENTITY_FILE), "").unwrap();
        put_folder(home.path(), "old");
        File::open(home.path().join(older)).unwrap().set_modified(UNIX_EPOCH).unwrap();
        home
    }

    #[test]
    fn a_leftover_of_a_move_is_accepted_until_it_is_replaced() {
        let home = with_both(FOLDER);
        check(home.path()).unwrap();
        record(home.path());
        check(home.path()).unwrap();
        let touch = |name| File::open(home.path().join(name)).unwrap().set_modified(UNIX_EPOCH).unwrap();
        touch(ETCD_DATABASE);
        assert!(check(home.path()).is_err(), "the same snapshot was restored again");
        touch(IDENTITY_FILE);
        assert!(check(home.path()).is_ok(), "the directory was copied");
        put_folder(home.path(), "new");
        assert!(check(home.path()).is_err());
    }

    #[test]
    fn only_a_folder_that_the_member_has_run_beside_is_outdated() {
        let home = with_both(FOLDER);
        assert!(is_outdated(home.path()));
        fs::write(home.path().join(RECORD_FILE), format!("{UNREADABLE}\n")).unwrap();
        assert!(is_outdated(home.path()));
        record(home.path());
        assert!(is_outdated(home.path()));
        put_folder(home.path(), "new");
        assert!(!is_outdated(home.path()));
    }

    #[test]
    fn without_a_record_a_newer_folder_is_accepted_only_if_the_member_has_run_beside_it() {
        let home = with_both(IDENTITY_FILE);
        assert!(check(home.path()).is_err());
        fs::create_dir(home.path().join(LOG)).unwrap();
        fs::write(home.path().join(LOG).join("segment"), "").unwrap();
        check(home.path()).unwrap();
    }

    #[test]
    fn the_commands_can_be_pasted_whatever_the_path() {
        assert!(refusal(Path::new("/it's $x")).contains(r"restore '/it'\''s $x' --data-dir"));
    }
}
