//! Before a member with an archive founds a cluster, it restores the archive or checks that the archive is empty.
//!
//! This happens before the member agrees to the list of founders. No founder starts until all have agreed, so the new
//! cluster can't have written to the archive yet. The restored store stays in a separate directory until the member has
//! its identity, so the process can be killed at any point and the next start resumes the work.

use std::fs::{self, File};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use tailwater_archive::{Archive, ArchiveError, format_time};
use tailwater_config::Config;
use tailwater_config::allowed::Unsafe;
use tailwater_data_dir::{DataDir, move_contents};

use crate::host::now_ms;

/// The subdirectory of the data directory in which a restored store is staged. Inside it, the store already has its
/// final name, `STATE`.
const FOLDER: &str = "state.from-archive";
const STATE: &str = "state";
/// How long [`check_new_archive`] waits for the object store.
const CHECK_MAX: Duration = Duration::from_secs(5);

/// Refuses to found a cluster whose archive this member must not begin. Changes nothing on disk.
///
/// A member that has data or joins a cluster starts anyway, and its writer reports the refusal. So does one whose store
/// doesn't answer.
///
/// # Errors
/// Fails if the archive would be new, in a bucket and without a key.
pub(crate) fn check_new_archive(config: &Config) -> anyhow::Result<()> {
    let (Some(archiving), Some(founding)) = (&config.archiving, &config.founding) else { return Ok(()) };
    let Some(refusal) = archiving.refusal_to_begin.as_ref().filter(|_| !founding.joins) else { return Ok(()) };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let is_empty = runtime.block_on(async { tokio::time::timeout(CHECK_MAX, archiving.archive.is_empty()).await });
    runtime.shutdown_background();
    ensure!(!matches!(is_empty, Ok(Ok(true))), "{refusal}");
    Ok(())
}

/// Prepares to found a cluster from the data directories in `disks`.
///
/// # Errors
/// Fails if the cluster must not be founded, or the archive can't be read. The message suggests a fix.
pub(super) async fn prepare(config: &Config, disks: impl Iterator<Item = u64>) -> anyhow::Result<()> {
    discard(&config.data_dir)?;
    let (Some(archiving), Some(founding)) = (&config.archiving, &config.founding) else { return Ok(()) };
    let archive = archiving.archive.clone().patient();
    let url = &archiving.url;
    let unseen = || format!("cannot check whether --archive={url} holds an earlier cluster");
    // Check that the directory is readable. Otherwise, a directory that couldn't be created would look like an empty
    // archive.
    url.strip_prefix("file://").map(fs::read_dir).transpose().with_context(unseen)?;
    let is_empty = archive.is_empty().await.with_context(unseen)?;
    match (is_empty, archiving.restores) {
        (true, _) if founding.joins => bail!(
            "no member has any data, and the archive {url} is empty; correct --archive, or create an empty cluster \
             with --initial-cluster-state=new"
        ),
        (true, true) => return allow_first_start(config, &archive, url).await,
        (true, false) => return Ok(()),
        (false, false) => bail!(
            "the archive {url} contains data from an earlier cluster, but this cluster would start empty; start all \
             members with --restore-from-archive, or specify a different --archive"
        ),
        (false, true) => {}
    }
    let peer_urls: Vec<&str> = founding.members.iter().flat_map(|it| &it.peer_urls).map(String::as_str).collect();
    let checked = archive.check_founders(founding.identity.cluster_id, &peer_urls).await;
    let is_own = checked.with_context(|| format!("cannot restore {url}"))?;
    ensure!(
        is_own || config.allowed.contains(&Unsafe::OtherArchive),
        Unsafe::OtherArchive.refusal(format_args!(
            "the archive {url} belongs to a cluster with other peer URLs, which a restore would stop. To make a copy, \
             use `tailwater archive restore`, and start it with another --archive or none"
        ))
    );
    tracing::warn!(
        archive = url,
        "no member has any data; restoring from the archive, unless something writes to it within the next 30 s"
    );
    let (folder, disks): (_, Vec<u8>) = (config.data_dir.join(FOLDER), disks.flat_map(u64::to_be_bytes).collect());
    fs::create_dir(&folder).with_context(|| folder.display().to_string())?;
    let state = folder.join(STATE);
    let accepts_loss = config.allowed.contains(&Unsafe::IncompleteArchive);
    let founded = Box::pin(archive.found_again(&state, (founding.identity.cluster_id, &disks), accepts_loss, now_ms));
    let founded =
        archive.showing_progress(founded, |progress| tracing::info!(%progress, "restoring the archive")).await;
    if let Err(error @ ArchiveError::Incomplete { .. }) = founded {
        discard(&config.data_dir)?;
        bail!(Unsafe::IncompleteArchive.refusal(format_args!("cannot restore {url}: {error}")));
    }
    let founded = founded.with_context(|| format!("cannot restore {url}"))?;
    sync(&folder).and_then(|()| sync(&config.data_dir))?;
    for reason in &founded.warnings {
        tracing::warn!(reason, "the archive is incomplete or damaged");
    }
    tracing::warn!(
        last_revision = founded.restored.revision.0,
        last_write = Some(founded.restored.clock_ms).filter(|clock_ms| *clock_ms > 0).map(format_time),
        new_revision = founded.revision.0,
        incarnation = founded.incarnation,
        "restored the cluster from its archive; writes that were not archived are lost"
    );
    Ok(())
}

/// Allows `--restore-from-archive` without an archive only if the operator says that this is the very first start. Even
/// then it fails if the store holds unrelated objects, because that suggests a wrong URL.
async fn allow_first_start(config: &Config, archive: &Archive, url: &str) -> anyhow::Result<()> {
    if let Some(name) = archive.other_names().await?.first() {
        bail!(
            "{url} contains no archive, but does contain other objects, such as {name:?}; correct --archive, or omit \
             --restore-from-archive to create an empty cluster"
        );
    }
    ensure!(
        config.allowed.contains(&Unsafe::EmptyCluster),
        Unsafe::EmptyCluster.refusal(format_args!(
            "the archive {url} is empty, so there is nothing to restore. Correct --archive, or mount its disk"
        ))
    );
    tracing::warn!(archive = url, "the archive is empty, so there is nothing to restore; creating an empty cluster");
    Ok(())
}

/// Moves a restored store into place. A member that has joined a running cluster deletes it instead.
///
/// # Errors
/// Fails if the directory can't be written.
pub(super) fn adopt(path: &Path, data_dir: &DataDir) -> anyhow::Result<()> {
    let folder = path.join(FOLDER);
    if data_dir.founds && folder.exists() {
        move_contents(&folder, path).with_context(|| folder.display().to_string())?;
    }
    discard(path)
}

fn discard(path: &Path) -> anyhow::Result<()> {
    let folder = path.join(FOLDER);
    if folder.exists() {
        fs::remove_dir_all(&folder).with_context(|| folder.display().to_string())?;
        sync(path)?;
    }
    Ok(())
}

fn sync(folder: &Path) -> anyhow::Result<()> {
    File::open(folder).and_then(|folder| folder.sync_all()).with_context(|| folder.display().to_string())
}
