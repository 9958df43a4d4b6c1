//! Validates the archive flags.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use sha2::{Digest as _, Sha256};
use tailwater_api::tail::ArchivePolicy;
use tailwater_archive::{Archive, Keys, StoreConfig, Writer, WriterConfig, open_store};
use tailwater_data_dir::ARCHIVE_MOUNT_FILE;
use tailwater_model::CellTable;
use tailwater_text::list;

use crate::allowed::Unsafe;
use crate::flags::{Flags, StoreFlags};
use crate::roles::Roles;
use crate::text_file;

/// In a small cell, a new base is written once this many bytes of segments have accumulated. A restore can read that
/// much in a few seconds.
const BASE_AFTER_BYTES: u64 = 256 << 20;
/// The archive writer collects changes fewer than three times a second, so it can't keep up with a shorter heartbeat
/// interval.
const HEARTBEAT_MIN: Duration = Duration::from_secs(1);
const INTERVAL_MIN: Duration = Duration::from_millis(100);

/// A node's archive settings.
#[derive(Clone)]
pub struct Archiving {
    /// The URL of the archive.
    pub url: String,
    /// The opened archive.
    pub archive: Archive,
    /// The settings of its writer.
    pub writer: WriterConfig,
    /// How often the writer stores new changes.
    pub interval: Duration,
    /// Whether members with empty data directories restore their cluster from the archive.
    pub restores: bool,
    /// Why this node must not begin a new archive, although it may continue one.
    pub refusal_to_begin: Option<String>,
    /// Where a member records the mount point of the archive's directory.
    pub mount_record: Option<PathBuf>,
}

impl fmt::Debug for Archiving {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Archiving").field("url", &self.url).finish_non_exhaustive()
    }
}

impl Archiving {
    /// Returns `None` if `--archive` isn't set.
    ///
    /// # Errors
    /// Fails if the flags conflict, or the object store can't be opened. The message names the flag.
    pub(super) fn from_flags(roles: Roles, all: &Flags) -> Result<Option<Self>, String> {
        let flags = &all.archiving;
        if flags.restore_from_archive && (flags.store.archive.is_empty() || !roles.is_member()) {
            return Err("--restore-from-archive can only be used on a member, and requires --archive".into());
        }
        if flags.store.archive.is_empty() {
            return Ok(None);
        }
        if roles == Roles::Gateway || !all.prefixes.is_empty() {
            return Err(
                "--archive can only be used on a node that has all keys: a member, or a fanout without --prefixes"
                    .into(),
            );
        }
        if flags.archive_queue_bytes == 0 {
            return Err("--archive-queue-bytes must be greater than 0".into());
        }
        let heartbeat = flags.unsafe_archive_heartbeat.unwrap_or(Archive::HEARTBEAT);
        if !(HEARTBEAT_MIN..=Archive::HEARTBEAT).contains(&heartbeat) {
            return Err(format!(
                "--unsafe-archive-heartbeat must be from {HEARTBEAT_MIN:?} to {:?}",
                Archive::HEARTBEAT
            ));
        }
        let interval = flags.archive_interval.unwrap_or(Writer::INTERVAL);
        // With an interval longer than the heartbeat, a restore would mistake a running cluster for a lost one.
        if !(INTERVAL_MIN..=heartbeat).contains(&interval) {
            return Err(format!("--archive-interval must be from {INTERVAL_MIN:?} to {heartbeat:?}"));
        }
        let writer = WriterConfig {
            id: rand::random_range(1..=u64::MAX),
            is_member: roles.is_member(),
            queue_bytes_max: flags.archive_queue_bytes,
            base_after_bytes: BASE_AFTER_BYTES,
            // Round up, because 0 keeps everything.
            retention_ms: flags
                .archive_retention
                .map(|age| age.as_nanos().div_ceil(1_000_000).try_into().unwrap_or(u64::MAX)),
            retention_bytes: flags.archive_retention_bytes,
        };
        let url = flags.store.archive.clone();
        let mount_record = roles.is_member().then(|| super::data_dir_of(all).join(ARCHIVE_MOUNT_FILE));
        let own = StoreConfig { mount_record: mount_record.clone(), ..store(&flags.store, true) };
        let archive = open_with(&flags.store, &own)?.with_heartbeat(heartbeat);
        let home = home_of(&url).map(|url| open_store(&StoreConfig { url: url.into(), ..store(&flags.store, true) }));
        let archive = archive.with_home(home.transpose()?);
        let may_begin =
            archive.is_encrypted() || url.starts_with("file://") || all.allow_unsafe.contains(&Unsafe::PlainArchive);
        let refusal_to_begin = (!may_begin).then(|| {
            Unsafe::PlainArchive.refusal(format_args!(
                "a new archive in {url} needs a key. Create one with `openssl rand -hex 32 >archive.key`, keep a copy \
                 outside the cluster, and give it to all nodes with --archive-key-file"
            ))
        });
        let restores = flags.restore_from_archive;
        Ok(Some(Self { url, archive, writer, interval, restores, refusal_to_begin, mount_record }))
    }

    /// Returns what a member tells other nodes about its archive.
    pub(super) fn policy(&self) -> ArchivePolicy {
        // The endpoint is left out, because nodes may reach one bucket at different addresses.
        let digest = Sha256::digest(self.url.trim_end_matches('/'));
        ArchivePolicy {
            place_id: u64::from_le_bytes(*digest.first_chunk().expect("a digest has 32 bytes")),
            retention_ms: self.writer.retention_ms,
            retention_bytes: self.writer.retention_bytes,
            is_encrypted: self.archive.is_encrypted(),
        }
    }
}

/// Returns the archive of the home cell, if `url` names another cell's folder in it.
fn home_of(url: &str) -> Option<&str> {
    let url = url.trim_end_matches('/');
    let (_, name) = url.rsplit_once('/')?;
    let home = url.strip_suffix(&CellTable::archive_folder(name))?;
    // A bucket may be called `cells` too.
    home.ends_with('/').then_some(home).filter(|home| !home.ends_with("://"))
}

fn read_keys(path: &Path) -> Result<Keys, String> {
    let text = text_file::read("archive-key-file", path)?;
    let keys = Keys::parse(&Vec::from_iter(list::lines(&text)).join("\n"));
    keys.map_err(|reason| format!("--archive-key-file: {}: {reason}", path.display()))
}

/// Opens an archive without sending a request.
///
/// # Errors
/// Fails if a flag or the key file can't be used. The message names the flag.
pub fn open_archive(flags: &StoreFlags, creates_directory: bool) -> Result<Archive, String> {
    open_with(flags, &store(flags, creates_directory))
}

fn open_with(flags: &StoreFlags, store: &StoreConfig) -> Result<Archive, String> {
    let keys = match &flags.archive_key_file {
        Some(path) => read_keys(path)?,
        None => Keys::default(),
    };
    Ok(Archive::new(open_store(store)?, keys))
}

fn store(flags: &StoreFlags, creates_directory: bool) -> StoreConfig {
    StoreConfig {
        url: flags.archive.clone(),
        endpoint: flags.archive_endpoint.clone(),
        ca_file: flags.archive_ca_file.clone(),
        asks_instance: flags.archive_credentials == "instance",
        creates_directory,
        mount_record: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_cells_folder_has_a_home() {
        assert_eq!(home_of("s3://backups/prod/cells/events/"), Some("s3://backups/prod/"));
        assert_eq!(home_of("s3://backups/cells/events"), Some("s3://backups/"));
        for url in ["s3://backups/prod", "s3://cells/events", "s3://backups/my-cells/events", "file:///cells"] {
            assert_eq!(home_of(url), None, "{url}");
        }
    }

    #[test]
    fn a_file_of_keys_takes_comments_but_needs_a_key() {
        let (file, key) = (tempfile::NamedTempFile::new().expect("a file"), "5a".repeat(32));
        let encrypts = |text: String| {
            std::fs::write(&file, text).expect("written");
            read_keys(file.path()).map(|keys| keys.encrypts())
        };
        assert_eq!(encrypts(format!("\u{feff}# the newest first\r\n{key} # since May\r\n")), Ok(true));
        assert!(encrypts(format!("#{key}\n")).is_err());
    }
}
