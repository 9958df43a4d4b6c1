//! Decides whether this node may write the archive, and which retention it applies.
//!
//! Each limit comes from the first of these that has it: the flags of this node and the members, the archive's record,
//! and the default. While a member's flags are unknown, the last two don't count, because that member may keep more.
//! The default also waits until the store has accepted a segment from this node. A store that refuses writes may have
//! refused another node's record.

use std::time::Duration;

use tailwater_text::duration;
use tokio::time::{Instant, sleep};

use super::health::Task;
use super::{Writer, WriterConfig};
use crate::archive::if_whole;
use crate::policy::POLICY;
use crate::{ArchiveError, MemberPolicies, Policy, Retention};

/// How often a node looks at what the members have published. This needs no request.
const LOOK: Duration = Duration::from_secs(1);

/// Returns the reason why a node doesn't write, given the `evidence` that the archive needs a key that the node lacks.
pub(super) fn needs_key(evidence: &str) -> ArchiveError {
    ArchiveError::Refused(format!(
        "this node doesn't write the archive, because {evidence}; give it the archive's key with --archive-key-file"
    ))
}

impl Writer {
    /// Checks that this node has the archive's key, and sets the retention. Returns the policy that the archive should
    /// record, if it has another one.
    pub(super) async fn load_policy(&self) -> Result<Option<Policy>, ArchiveError> {
        let members = self.feed.members().await;
        let is_encrypted = self.archive.is_encrypted();
        if let Some(name) = members.member_with_key().filter(|_| !is_encrypted) {
            return Err(needs_key(&format!("member {name} encrypts it")));
        }
        let WriterConfig { retention_ms, retention_bytes, .. } = self.config;
        let given = Policy { retention_ms, retention_bytes, is_encrypted }.with_members(&members);
        let stored = match self.archive.policy().await {
            Err(error) if error.is_loss() && given.retention_ms.is_none() && self.recorded.get().is_none() => {
                let reason = format!("no history expires until --archive-retention is set, because {error}");
                self.health.show(Task::Policy, reason);
                self.set_retention(given);
                return Ok(None);
            }
            stored => if_whole(stored)?.flatten(),
        };
        self.health.succeed(Task::Policy);
        self.recorded.set(stored.or(self.recorded.get()));
        let wanted = given.or(self.recorded.get().unwrap_or_default());
        let needs_home = !is_encrypted || wanted.retention_ms.is_none();
        let home = if needs_home { self.archive.home_policy().await? } else { Policy::default() };
        if home.is_encrypted && !is_encrypted {
            return Err(needs_key("the home cell encrypts it"));
        }
        self.has_default_age.set(wanted.retention_ms.is_none());
        self.set_retention(if members.is_incomplete { given } else { wanted.or(Policy::defaults(home)) });
        Ok(Some(wanted).filter(|wanted| *wanted != stored.unwrap_or_default()))
    }

    fn set_retention(&self, policy: Policy) {
        if self.policy.replace(Some(policy)) == Some(policy) {
            return;
        }
        if let Some(ms) = policy.retention_ms {
            let (retention, bytes) = (duration::format(Duration::from_millis(ms)), policy.retention_bytes);
            tracing::info!(retention, bytes, "determined the archive's retention");
        } else {
            tracing::info!(
                "no history expires by age until this node knows the retention of the archive and of all members"
            );
        }
    }

    /// Returns the retention that this node applies while it writes.
    pub(super) fn retention(&self) -> Retention {
        let retention = self.policy.get().unwrap_or_default().retention();
        if self.has_default_age.get() && !self.has_written_head() {
            return Retention { age: None, ..retention };
        }
        retention
    }

    /// Keeps the retention and its record up to date. Returns once this node must stop writing.
    ///
    /// A waiting writer reads the record only when the members' flags change, and stores it if its own flags differ.
    pub(super) async fn keep_policy(&self) -> ArchiveError {
        let mut seen = None::<(MemberPolicies, Instant)>;
        let mut is_recorded = false;
        loop {
            let members = self.feed.members().await;
            let repeats = self.health.is_writing() || !is_recorded;
            let is_due = |(known, at): &(MemberPolicies, Instant)| {
                *known != members || repeats && at.elapsed() >= self.archive.intervals.expiry
            };
            if seen.as_ref().is_none_or(is_due) {
                seen = Some((members, Instant::now()));
                is_recorded = match self.load_policy().await {
                    Ok(None) => true,
                    Ok(Some(policy)) => self.record(policy).await,
                    // The other loops report object store errors. Nothing expires by a retention that may be outdated.
                    Err(ArchiveError::Store(_)) => {
                        self.policy.take();
                        seen = None;
                        false
                    }
                    Err(error) => return error,
                };
                if is_recorded {
                    self.health.succeed(Task::Record);
                }
            }
            sleep(LOOK).await;
        }
    }

    /// Stores the policy, and returns whether that worked. A full or immutable store refuses it, but must still be
    /// written and pruned.
    async fn record(&self, policy: Policy) -> bool {
        let stored = self.archive.put(POLICY, &policy).await;
        match &stored {
            Ok(()) => self.recorded.set(Some(policy)),
            Err(error) => {
                self.health.fail(Task::Record, format!("the retention and encryption can't be recorded: {error}"));
            }
        }
        stored.is_ok()
    }
}

#[cfg(test)]
mod tests;
