//! Keeps the cell's users and roles in sync with the source's. The cell performs all client auth checks itself, and
//! calls the source as root. See `docs/internals/design/0022-mirror-auth.md` for the rationale.
//!
//! A *confirmation* reads the source's auth revision. If that differs from ours, it copies the users and roles from a
//! snapshot. While confirmations are overdue, the leader reports a stall, so all nodes become stuck and stop serving
//! clients.

mod sides;
mod writes;

use std::convert::Infallible;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::mirror::{Users, step::Change};
use tailwater_consensus::UpstreamLag;
use tailwater_snapshot as snapshot;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::etcd::{login, revision_of};
use crate::mirror::Shared;
use crate::report::Side;
use crate::source::poll::session_state;
use crate::source::session::Session;
use crate::trouble::blocking;
use crate::{Etcd, Trouble, online};

/// Interval between confirmations when no write requests one.
const INTERVAL: Duration = Duration::from_secs(1);
/// A confirmation is overdue when the last one is this old.
const OVERDUE: Duration = Duration::from_secs(2);
/// How long to wait for the cell to reach the format level that auth requires, and how often to check.
const LEVEL_PATIENCE: Duration = Duration::from_secs(4);
const LEVEL_INTERVAL: Duration = Duration::from_millis(20);
/// Delay after a failed download, because downloads are expensive for the etcd.
const DOWNLOAD_PAUSE: Duration = Duration::from_secs(3);

/// Tracks the leader's confirmations of the source's users and roles.
#[derive(Default)]
pub(crate) struct Confirmations {
    /// Number of callers that have asked for a confirmation.
    asked: AtomicU64,
    wanted: Notify,
    /// The number of callers that had asked before the last confirmation began, and the source's revision at that time.
    answered: watch::Sender<(u64, i64)>,
    times: Mutex<Times>,
    /// Held while users and roles are being replaced.
    replacing: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Times {
    /// When the last confirmation began.
    confirmed: Option<Instant>,
    /// When we found that auth was enabled on the source. It may not be enabled in the cell yet.
    found_enabled: Option<Instant>,
}

impl Confirmations {
    /// Waits for a confirmation that begins after this call, and returns the source's revision at that time. Concurrent
    /// callers share a confirmation. Returns `None` if the session ends first.
    async fn next(&self, session: &Session) -> Option<i64> {
        let turn = self.asked.fetch_add(1, Ordering::SeqCst) + 1;
        let mut answered = self.answered.subscribe();
        self.wanted.notify_one();
        let revision = session.ended.run_until_cancelled(answered.wait_for(|(asked, _)| *asked >= turn)).await?.ok()?.1;
        // If this session has ended, the revision may have come from a later session, so discard it.
        (!session.ended.is_cancelled()).then_some(revision)
    }

    /// Waits for any ongoing replacement of users and roles to finish, so that watchers never receive events under
    /// permissions that are known to be outdated.
    pub(crate) async fn until_current(&self) {
        drop(self.replacing.lock().await);
    }

    /// Discards the confirmations from an earlier term as leader, or from an earlier source.
    pub(crate) fn forget(&self) {
        *self.times.lock() = Times::default();
    }

    fn note_enabled(&self) {
        self.times.lock().found_enabled.get_or_insert_with(Instant::now);
    }
}

pub(crate) async fn run(shared: &Shared) -> Infallible {
    loop {
        timeout(INTERVAL, shared.auth.wanted.notified()).await.ok();
        let Some(session) = shared.session.borrow().clone() else { continue };
        if let Some(Err(trouble)) = session.ended.run_until_cancelled(shared.confirm_auth(&session)).await {
            // The next session begins with a confirmation, and reports the error if it persists.
            tracing::warn!(%trouble, "can't verify etcd's users and roles");
            session.ended.cancel();
        }
    }
}

impl Shared {
    /// Runs one confirmation. The caller must have verified that the history of the session's etcd is a continuation of
    /// ours.
    pub(crate) async fn confirm_auth(&self, session: &Session) -> Result<(), Trouble> {
        let asked = self.auth.asked.load(Ordering::SeqCst);
        let begun = Instant::now();
        // Users and roles have no effect while auth is disabled, so in that case compare them only on request.
        let matters = asked > self.auth.answered.borrow().0 || self.consensus.mirror_auth().is_enabled();
        if matters || !session.etcd.proves_auth_off().await {
            let status = session.etcd.auth().await?;
            if (matters || status.enabled) && !self.is_at_auth(&status) {
                self.replace_users(session, status.enabled).await?;
            }
            self.auth.answered.send_replace((asked, revision_of(status.header)));
        }
        *self.auth.times.lock() = Times { confirmed: Some(begun), found_enabled: None };
        Ok(())
    }

    /// Whether the cell is at the auth revision given in `status`. Enabling auth doesn't change that revision.
    pub(crate) fn is_at_auth(&self, status: &pb::AuthStatusResponse) -> bool {
        let own = self.consensus.mirror_auth();
        (status.enabled, status.auth_revision.max(1)) == (own.is_enabled(), own.revision())
    }

    async fn replace_users(&self, session: &Session, is_enabled: bool) -> Result<(), Trouble> {
        let _replacing = self.auth.replacing.lock().await;
        if is_enabled {
            self.auth.note_enabled();
            session.etcd.check_version_for_auth().await?;
        }
        self.reach_auth_level().await?;
        let replaced_revision = self.consensus.mirror_auth().revision();
        let snapshot::Auth { is_enabled, revision, users, roles } = self.download_users(&session.etcd).await?;
        let users = Users { replaced_revision, auth_revision: revision.max(1), auth_enabled: is_enabled, users, roles };
        self.step(&session_state(session), Change::Users(users)).await?;
        tracing::info!(auth_revision = revision, is_enabled, "copied etcd's users and roles");
        Ok(())
    }

    /// Downloads a snapshot to get the users and roles, because only a snapshot includes the password hashes.
    async fn download_users(&self, etcd: &Etcd) -> Result<snapshot::Auth, Trouble> {
        let downloaded = online::download(etcd, &self.config.directory).await;
        if downloaded.is_err() {
            sleep(DOWNLOAD_PAUSE).await;
        }
        let snapshot = downloaded?;
        Ok(blocking(move || snapshot.facts()).await??.auth)
    }

    /// If `is_enabled`, checks that `etcd` can be followed with auth enabled, and raises the format level.
    pub(crate) async fn prepare_for_auth(&self, etcd: &Etcd, is_enabled: bool) -> Result<(), Trouble> {
        if is_enabled {
            etcd.check_version_for_auth().await?;
            self.reach_auth_level().await?;
        }
        Ok(())
    }

    async fn reach_auth_level(&self) -> Result<(), Trouble> {
        let deadline = Instant::now() + LEVEL_PATIENCE;
        while let Err(members) = self.consensus.want_mirror_auth() {
            if Instant::now() >= deadline {
                let missing = if members.is_empty() { String::new() } else { format!(" ({})", members.join(", ")) };
                return Err(Trouble::Unsuitable(format!(
                    "before a mirror can use auth, all of its members must be up and run a release that supports \
                     format level 6{missing}"
                )));
            }
            sleep(LEVEL_INTERVAL).await;
        }
        Ok(())
    }

    /// If either side has auth enabled and a confirmation is overdue, counts the delay as leader lag.
    pub(crate) fn with_auth_lag(&self, lag: UpstreamLag) -> UpstreamLag {
        if self.problem(Side::Source).is_some_and(|problem| login::is_about_auth(&problem)) {
            self.auth.note_enabled();
        }
        let Times { confirmed, found_enabled } = *self.auth.times.lock();
        let overdue = match (self.consensus.mirror_auth().is_enabled(), confirmed, found_enabled) {
            (true, Some(confirmed), _) => confirmed.elapsed().saturating_sub(OVERDUE),
            // This leader has no confirmation yet, so it reports no age. The members then keep measuring the age from
            // the previous leader's last confirmation.
            (true, None, _) => return UpstreamLag { age: None, ..lag },
            (false, _, found) => found.map_or(Duration::ZERO, |found| found.elapsed()),
        };
        UpstreamLag { age: lag.age.map(|age| age.max(overdue)), stalled: lag.stalled.max(overdue), ..lag }
    }
}
