//! The object `policy`, which records an archive's retention and that it is encrypted.
//!
//! It lies outside the incarnations, so that it outlasts a restore. It holds only what flags have said, never a
//! default. So an archive whose nodes have neither a key nor a retention has no such object. Releases up to 0.6.0 don't
//! read it.

use std::sync::Arc;
use std::time::Duration;

use prost::Message;

use crate::archive::if_whole;
use crate::{Archive, ArchiveError, Damage, Objects, Retention};

/// The name of the object.
pub(crate) const POLICY: &str = "policy";
/// The retention of an archive for which none was ever given.
const AGE_DEFAULT: Duration = Duration::from_hours(7 * 24);

/// What a node's flags say about its archive, and the message in the object `policy`.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Policy {
    /// `--archive-retention`, if it was given. 0 keeps everything.
    #[prost(uint64, optional, tag = "1")]
    pub retention_ms: Option<u64>,
    /// `--archive-retention-bytes`, if it was given. 0 sets no limit.
    #[prost(uint64, optional, tag = "2")]
    pub retention_bytes: Option<u64>,
    /// Whether there is a key. The object is then encrypted too, so that only nodes with that key can read it.
    #[prost(bool, tag = "3")]
    pub is_encrypted: bool,
}

/// What a node knows about the archives of its cell's members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberPolicies {
    /// The name and the policy of each member that has the same archive as this node.
    pub known: Vec<(String, Policy)>,
    /// Whether a member hasn't answered, or runs a release that publishes no policy.
    pub is_incomplete: bool,
}

impl MemberPolicies {
    /// Returns the name of a member that encrypts the archive.
    pub(crate) fn member_with_key(&self) -> Option<&str> {
        self.known.iter().find(|(_, policy)| policy.is_encrypted).map(|(name, _)| name.as_str())
    }
}

impl Policy {
    /// Adds the members' limits. Of several values for a limit, the one that keeps the most history counts.
    pub(crate) fn with_members(self, members: &MemberPolicies) -> Self {
        let highest = |limit: fn(&Self) -> Option<u64>| {
            let all = members.known.iter().map(|(_, policy)| policy).chain([&self]);
            all.filter_map(limit).max_by_key(|limit| (*limit == 0, *limit))
        };
        Self { retention_ms: highest(|it| it.retention_ms), retention_bytes: highest(|it| it.retention_bytes), ..self }
    }

    /// Takes the limits that aren't set from `other`.
    pub(crate) fn or(self, other: Self) -> Self {
        Self {
            retention_ms: self.retention_ms.or(other.retention_ms),
            retention_bytes: self.retention_bytes.or(other.retention_bytes),
            ..self
        }
    }

    /// Returns the defaults for an archive. A restore needs all cells, so a cell keeps at least as long as its `home`.
    pub(crate) fn defaults(home: Self) -> Self {
        let default_ms = AGE_DEFAULT.as_secs() * 1000;
        let retention_ms = match home.retention_ms {
            Some(0) => 0,
            home_ms => home_ms.unwrap_or(0).max(default_ms),
        };
        Self { retention_ms: Some(retention_ms), ..Self::default() }
    }

    /// Returns the limits. One that isn't set deletes nothing.
    pub(crate) fn retention(self) -> Retention {
        Retention {
            age: self.retention_ms.filter(|ms| *ms > 0).map(Duration::from_millis),
            bytes: self.retention_bytes.filter(|bytes| *bytes > 0),
        }
    }
}

impl Archive {
    /// Names the archive of the home cell, if this one is a folder in it. Its policy then covers this archive too.
    #[must_use]
    pub fn with_home(self, home: Option<Arc<dyn Objects>>) -> Self {
        Self { home, ..self }
    }

    /// Returns the recorded policy, if there is one.
    ///
    /// # Errors
    /// Fails on an object store error, or if the object is damaged or needs a different encryption key or release.
    pub async fn policy(&self) -> Result<Option<Policy>, ArchiveError> {
        match self.read(POLICY).await {
            Ok(stored) => Ok(Some(stored.message)),
            Err(ArchiveError::Object { damage: Damage::Missing, .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the policy that the home cell has recorded. A cell may have credentials or a key for only its own
    /// folder, and then learns nothing or only that the home encrypts.
    pub(crate) async fn home_policy(&self) -> Result<Policy, ArchiveError> {
        let Some(objects) = self.home.clone() else { return Ok(Policy::default()) };
        // This request isn't repeated, because a refusal would count as a failure each time.
        if objects.exists(POLICY).await.is_err_and(|error| error.is_denied()) {
            return Ok(Policy::default());
        }
        match (Self { objects, ..self.clone() }).policy().await {
            Err(ArchiveError::Object { damage: Damage::Locked, .. }) => {
                Ok(Policy { is_encrypted: true, ..Policy::default() })
            }
            read => Ok(if_whole(read)?.flatten().unwrap_or_default()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_MS: u64 = 86_400_000;

    fn limits(limit: Option<u64>) -> Policy {
        Policy { retention_ms: limit, retention_bytes: limit, is_encrypted: false }
    }

    #[test]
    fn the_flag_that_keeps_the_most_counts() {
        for (own, members, wanted) in [
            (None, [None, None], None),
            (None, [Some(90), None], Some(90)),
            (Some(1), [None, None], Some(1)),
            (Some(1), [Some(90), Some(30)], Some(90)),
            (Some(100), [Some(90), Some(30)], Some(100)),
            (Some(100), [Some(0), Some(30)], Some(0)),
        ] {
            let known = members.map(|limit| (String::new(), limits(limit))).into();
            assert_eq!(limits(own).with_members(&MemberPolicies { known, is_incomplete: false }), limits(wanted));
        }
    }

    #[test]
    fn a_cell_keeps_a_week_or_as_long_as_its_home() {
        for (home_days, days) in [(None, 7), (Some(1), 7), (Some(90), 90), (Some(0), 0)] {
            let defaults = Policy::defaults(limits(home_days.map(|days| days * DAY_MS)));
            assert_eq!((defaults.retention_ms, defaults.retention_bytes), (Some(days * DAY_MS), None));
        }
    }

    #[test]
    fn the_stored_message_keeps_its_bytes() {
        let policy = Policy { retention_ms: Some(300), retention_bytes: Some(0), is_encrypted: true };
        assert_eq!(policy.encode_to_vec(), b"\x08\xac\x02\x10\x00\x18\x01");
    }
}
