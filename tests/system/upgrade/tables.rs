//! RocksDB's table files, which an earlier release must be able to read after a rollback.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use tailwater_api::etcdserverpb::{self as pb, kv_client::KvClient, maintenance_client::MaintenanceClient};
use tailwater_tests::Kind;
use tailwater_tests::cluster::{Cluster, Setup};

/// The newest format that every release reads.
const FORMAT_VERSION: u32 = 7;
/// A table file ends with its format version and then this number, both little-endian.
const MAGIC: u64 = 0x88e2_41b7_85f4_cff7;

/// Returns the table files in `folder` and below it.
fn tables(folder: &Path) -> anyhow::Result<BTreeSet<PathBuf>> {
    let mut found = BTreeSet::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            found.extend(tables(&path)?);
        } else if path.extension().is_some_and(|extension| extension == "sst") {
            found.insert(path);
        }
    }
    Ok(found)
}

fn format_version(table: &Path) -> anyhow::Result<u32> {
    let bytes = fs::read(table)?;
    let rest =
        bytes.strip_suffix(&MAGIC.to_le_bytes()).with_context(|| format!("{} has no footer", table.display()))?;
    Ok(u32::from_le_bytes(*rest.last_chunk().context("the footer is too short")?))
}

/// Makes a member flush its state and merge it into new table files.
pub(super) async fn rewrite(cluster: &Cluster, slot: usize) -> anyhow::Result<()> {
    let before = tables(cluster.data(slot))?;
    MaintenanceClient::new(cluster.channel(slot)?).defragment(pb::DefragmentRequest::default()).await?;
    ensure!(!tables(cluster.data(slot))?.is_subset(&before), "member {slot} has written no table file");
    Ok(())
}

/// An update of RocksDB can raise its default format. An earlier release would report such files as corrupt.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn table_files_have_the_format_that_every_release_reads() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(Setup::new(Kind::Tailwater, 1)).await?;
    let mut client = KvClient::new(cluster.channel(0)?);
    let put = |key: &'static str| pb::PutRequest { key: key.into(), value: "v".into(), ..Default::default() };
    // A compaction moves rows from the log to the other column families.
    let revision = client.put(put("merged")).await?.into_inner().header.context("no header")?.revision;
    client.compact(pb::CompactionRequest { revision, physical: true }).await?;
    rewrite(&cluster, 0).await?;
    // Stopping flushes this write, and nothing merges its file.
    client.put(put("flushed")).await?;
    cluster.stop(0).await?;

    let tables = tables(cluster.data(0))?;
    assert!(tables.len() > 1, "{tables:?}");
    for table in tables {
        assert_eq!(format_version(&table)?, FORMAT_VERSION, "{}", table.display());
    }
    cluster.finish();
    Ok(())
}
