//! Full disks and power cuts.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tailwater_testkit::{command, left_out, scaled, seed};
use tailwater_tests::cluster::{Cluster, Setup};
use tailwater_tests::{Cut, Kind, SyncedDisk};

use crate::cluster::run::{Rounds, Run, amount, turn};
use crate::cluster::workload::Amount;

/// Size of the small disk in MiB, for the short and the full run. It must fit the two 64 MB write-ahead files that etcd
/// preallocates and, in the full run, ten minutes of writes.
const DISK_MIB: (usize, usize) = (256, 2048);
/// Bytes that stay free when the disk is filled up.
const LEFT_BYTES: u64 = 256 << 10;
/// A member must notice its full disk within this many writes. Until then it may use space that it has preallocated,
/// and how long that lasts depends on the write rate.
const WRITES_UNNOTICED_MAX: usize = 4096;
/// Maximum time for writes to resume after a fault.
const RESUME_MAX: Duration = Duration::from_secs(10);

/// A small tmpfs that is unmounted when dropped.
struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Returns `None` if this process isn't allowed to mount.
    fn mount(at: &Path) -> Option<Self> {
        let size = format!("size={}m", scaled(DISK_MIB.0, DISK_MIB.1));
        let mounted = command("mount").args(["-t", "tmpfs", "-o", &size, "tailwater-test"]).arg(at).output();
        mounted.is_ok_and(|output| output.status.success()).then(|| Self(at.to_owned()))
    }

    fn filler(&self) -> PathBuf {
        self.0.join("filler")
    }

    /// Fills the disk until only [`LEFT_BYTES`] are free.
    fn fill(&self) -> anyhow::Result<()> {
        let chunk = vec![1; 64 << 10];
        let mut file = std::fs::File::create(self.filler())?;
        while std::io::Write::write_all(&mut file, &chunk).is_ok() {}
        let len = file.metadata()?.len();
        file.set_len(len.saturating_sub(LEFT_BYTES))?;
        Ok(())
    }

    fn empty(&self) -> anyhow::Result<()> {
        Ok(std::fs::remove_file(self.filler())?)
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Unmount lazily, because the member may still be running.
        let unmounted = command("umount").arg("-l").arg(&self.0).status();
        debug_assert!(unmounted.is_ok_and(|status| status.success()), "what was mounted can be unmounted");
    }
}

/// Waits until the member logs that its disk is full. Fails if it exits without doing so.
async fn notices(run: &mut Run, slot: usize) -> anyhow::Result<()> {
    for _ in 0..WRITES_UNNOTICED_MAX {
        // Check the process first, because it may log the reason and exit right after the log is read.
        let is_running = run.cluster.is_running(slot);
        let named = run.cluster.log(slot).to_lowercase().contains("no space left");
        if named {
            return Ok(());
        }
        anyhow::ensure!(is_running, "member {slot} ended on a full disk without saying why");
        run.load.next_write(RESUME_MAX).await.context("the others go on")?;
    }
    anyhow::bail!("member {slot} goes on without space for {WRITES_UNNOTICED_MAX} writes")
}

async fn full(setup: Setup, amount: &Amount) -> anyhow::Result<()> {
    let mut cluster = Cluster::new(setup).await?;
    let slot = 1;
    let place = tempfile::Builder::new().prefix("tailwater-small-disk-").tempdir()?;
    let Some(disk) = SmallDisk::mount(place.path()) else {
        left_out("cluster: a full disk", "mounting a tmpfs needs root");
        cluster.finish();
        return Ok(());
    };
    cluster.place_data(slot, place.path().join("data"));
    cluster.heal().await?;
    let mut run = Run::start(cluster, amount).await?;
    for () in Rounds::new(1) {
        tokio::time::sleep(Duration::from_millis(300)).await;
        disk.fill()?;
        notices(&mut run, slot).await?;
        run.load.next_write(RESUME_MAX).await.context("the others go on")?;
        tokio::time::sleep(Duration::from_millis(500)).await;
        run.load.next_write(RESUME_MAX).await.context("the others go on")?;
        disk.empty()?;
        run.cluster.kill(slot)?;
        run.cluster.restart(slot).await.context("with space again")?;
    }
    run.end().await
}

/// The member must log "no space left", and the others must keep accepting writes. Mounting the tmpfs needs root.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_disk_does_not_affect_other_members() {
    let Some((_turn, setup)) = turn("a full disk", 3).await else { return };
    // Larger values use up the remaining space quickly.
    let amount = Amount { value_bytes: 4 << 10, ..amount() };
    if let Err(error) = full(setup, &amount).await {
        panic!("SEED={}: {error:?}", amount.seed);
    }
}

/// Cuts power to all members at once under load. The disks keep synced data and a random part of the rest.
async fn cuts(setup: Setup, rounds: usize, seed: u64, ignore_syncs: bool) -> anyhow::Result<()> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut cluster = Cluster::new(setup).await?;
    if ignore_syncs {
        cluster.keep_nothing();
    }
    let mut disks = Vec::new();
    for slot in 0..cluster.size() {
        let root = cluster.data(slot).parent().context("it has a parent")?.to_owned();
        let disk = SyncedDisk::new(root, ignore_syncs)?;
        disk.reset()?;
        cluster.set_environment(slot, disk.environment());
        disks.push(disk);
    }
    cluster.heal().await?;
    let mut run = Run::start(cluster, &amount()).await?;
    for _ in 0..rounds {
        tokio::time::sleep(Duration::from_millis(400)).await;
        run.cluster.kill_all()?;
        for disk in &disks {
            disk.cut(&mut Cut { random: &mut random })?;
            disk.reset()?;
        }
        run.cluster.heal().await?;
        run.load.next_write(RESUME_MAX).await?;
    }
    run.end().await
}

async fn power_cuts(members: usize, ignore_syncs: bool) {
    let Some((_turn, setup)) = turn("power cuts", members).await else { return };
    if setup.kind == Kind::Etcd {
        // etcd bypasses the C library, so the preloaded library has no effect.
        return;
    }
    let (rounds, seed) = (if ignore_syncs { 1 } else { scaled(3, 100) }, seed());
    let outcome = cuts(setup, rounds, seed, ignore_syncs).await;
    match outcome {
        Err(error) if !ignore_syncs => panic!("SEED={seed}: {error:?}"),
        Ok(()) if ignore_syncs => panic!("SEED={seed}: disks that keep nothing went unnoticed"),
        Ok(()) | Err(_) => {}
    }
}

/// A single member loses no acknowledged write in 3 power cuts (full run: 100). Skipped on etcd.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn power_cuts_of_a_single_member_lose_nothing() {
    power_cuts(1, false).await;
}

/// Three members lose no acknowledged write in 3 simultaneous power cuts (full run: 100). Skipped on etcd.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn power_cuts_of_all_members_lose_nothing() {
    power_cuts(3, false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn planted_loss_of_synced_data_is_found() {
    power_cuts(1, true).await;
}
