//! `tailwater snapshot restore --from`: restores from a live etcd, including any writes that arrive during the restore.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use tailwater_api::etcdserverpb::AuthenticateRequest;
use tailwater_api::mirror::Lease;
use tailwater_api::mvccpb::Event;
use tailwater_mirror::{Dialer, Etcd, GrpcDialer, OnlineCopy};
use tailwater_model::LeaseId;
use tailwater_service::snapshot::{Restoration, Restored, Restoring};
use tailwater_state::{RestoredState, StoredLease};
use tailwater_tls::ClientTls;
use tokio::runtime::Runtime;
use tokio::time::timeout;

use crate::commands::connection::flags::{ClusterFlags, ConnectFlags};
use crate::commands::connection::{self, Purpose};

/// The copy fails if etcd has newer revisions but sends nothing for this long.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// A downloaded snapshot, and the watch that delivers subsequent writes.
pub(super) struct Download {
    copy: OnlineCopy,
    dialer: GrpcDialer,
    urls: Vec<String>,
    /// The runtime's thread keeps reading the watch while the calling thread writes the store.
    runtime: Runtime,
}

impl Download {
    /// Downloads the snapshot into a temporary file in `directory`.
    ///
    /// # Errors
    /// Fails if no endpoint can be used, or the file can't be written.
    pub(super) fn begin(endpoints: &str, flags: &ConnectFlags, directory: &Path) -> anyhow::Result<Self> {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let connection = runtime.block_on(connection::open(&ClusterFlags::at(endpoints, flags), Purpose::Read))?;
        let login = connection.login().cloned().map(|(name, password)| AuthenticateRequest { name, password });
        let dialer = GrpcDialer::new(ClientTls::new(connection.tls())).with_login(login);
        let urls = connection.urls();
        let copy = runtime.block_on(async {
            let etcd = Etcd::connect(&dialer, &urls).await?;
            tracing::info!("downloading a snapshot");
            std::fs::create_dir_all(directory).with_context(|| directory.display().to_string())?;
            anyhow::Ok(OnlineCopy::take(&etcd, directory).await?)
        })?;
        Ok(Self { copy, dialer, urls, runtime })
    }

    /// Writes the store. If `quiet` is set, keeps applying new writes until etcd has received no writes for that long.
    ///
    /// # Errors
    /// Fails if the watch breaks, users or roles change, or the store can't be written.
    pub(super) fn restore(self, restoring: &Restoring<'_>, quiet: Option<Duration>) -> anyhow::Result<Restored> {
        let Self { copy, dialer, urls, runtime } = self;
        let restoration = Restoration::begin(&copy.snapshot, restoring)?;
        let mut later = Later { copy, restoration, used_leases: BTreeSet::new() };
        runtime.block_on(later.add_all(&dialer, &urls, quiet))?;
        Ok(later.restoration.finish()?)
    }
}

/// Adds the writes that were made after the snapshot.
struct Later {
    copy: OnlineCopy,
    restoration: Restoration,
    /// The leases attached to keys that have been written since the snapshot.
    used_leases: BTreeSet<i64>,
}

impl Later {
    async fn add_all(&mut self, dialer: &dyn Dialer, urls: &[String], quiet: Option<Duration>) -> anyhow::Result<()> {
        self.add_arrived()?;
        if quiet.is_some() {
            tracing::info!(revision = self.restoration.revision().0, "the copy has caught up; stop the writers now");
        }
        let known = self.restoration.state().leases.iter().map(|lease| Lease { id: lease.id.0, ttl: lease.ttl });
        let known: Vec<Lease> = known.collect();
        let (current, behind) = loop {
            while let Some(quiet) = quiet
                && let Ok(arrived) = timeout(quiet, self.copy.await_records()).await
            {
                arrived?;
                self.add_arrived()?;
            }
            let quiet_at = self.restoration.revision().0;
            // The last connection's token may have expired by now.
            let (current, revision) = self.catch_up(&Etcd::connect(dialer, urls).await?, &known).await?;
            // A silent watch doesn't prove that etcd was quiet.
            if quiet.is_none() || revision == quiet_at {
                break (current, revision - self.restoration.revision().0);
            }
        };
        if behind > 0 {
            tracing::warn!(behind, "etcd is still receiving writes; the latest ones are not included in this copy");
            self.used_leases.extend(known.iter().map(|lease| lease.id));
        } else {
            self.used_leases.clear();
        }
        set_leases(self.restoration.state(), &current, &self.used_leases);
        Ok(())
    }

    /// Adds the writes that etcd has now. Returns its leases, and the revision that it has after all other calls.
    async fn catch_up(&mut self, etcd: &Etcd, known: &[Lease]) -> anyhow::Result<(Vec<Lease>, i64)> {
        let wanted = etcd.revision().await?;
        while self.restoration.revision().0 < wanted {
            timeout(SILENCE_MAX, self.copy.await_records())
                .await
                .context("timed out waiting for events from the watch on etcd")??;
            self.add_arrived()?;
        }
        // Do a linearizable read first, so that the list of leases is up to date.
        etcd.revision().await?;
        let leases = etcd.leases(known).await?;
        let auth_revision = etcd.auth_status().await?.auth_revision.max(1);
        let revision = etcd.revision().await?;
        ensure!(
            revision >= self.restoration.revision().0,
            "etcd's revision went backwards during the copy; run the command again"
        );
        ensure!(
            auth_revision == self.restoration.state().auth.revision,
            "etcd's users or roles changed during the copy; run the command again"
        );
        Ok((leases, revision))
    }

    fn add_arrived(&mut self) -> anyhow::Result<()> {
        while let Some(events) = self.copy.take_records()? {
            let lease = |event: &Event| event.kv.as_ref().map(|kv| kv.lease).filter(|lease| *lease != 0);
            self.used_leases.extend(events.iter().filter_map(lease));
            self.restoration.add_records(&events)?;
        }
        Ok(())
    }
}

/// Replaces the leases with etcd's `current` ones. A lease in `used` may have ended after our last revision, and still
/// have keys in the restored state. Such a lease is kept with no time remaining, so that its keys expire too.
fn set_leases(state: &mut RestoredState, current: &[Lease], used: &BTreeSet<i64>) {
    let ended = used - &current.iter().map(|lease| lease.id).collect();
    let leases = current.iter().copied().chain(ended.into_iter().map(|id| Lease { id, ttl: 1 }));
    state.leases = leases.map(|lease| StoredLease { id: LeaseId(lease.id), ttl: lease.ttl, remaining: 0 }).collect();
}
