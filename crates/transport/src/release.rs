//! Refuses peers whose release is too old. Nothing behind these doors needs to ask again:
//!
//! | door | where the release comes from |
//! |---|---|
//! | a node's start | the descriptions of the peers that it was given |
//! | a link between members, in both directions | the hello, or else the member's description |
//! | a reader of the tail | the reader's own description |
//! | the choice of a source, a replica or another cell's leader | its description |
//! | any other call of a node to the tail's service | whether it announces a format level |
//!
//! A peer that names no release is admitted, because silence proves nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The oldest release that may run beside this one.
const OLDEST_PEER: &str = "0.6.0";
/// This program's release.
pub(crate) const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// How long a refusal is shown. A refused peer tries again sooner.
const SHOWN_FOR: Duration = Duration::from_secs(15);
/// Limits on what other nodes can make this one remember.
const PEERS_MAX: usize = 8;
const TEXT_CHARS_MAX: usize = 64;

/// A peer's release is too old. Both sides log this text, so it doesn't say "this node".
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{name} runs {release}, but the new release works only beside {OLDEST_PEER} or later. Upgrade all nodes to \
     {OLDEST_PEER} first, or stop all nodes before you start the new release"
)]
pub struct TooOld {
    name: String,
    release: String,
}

/// Judges the release of the peer `name`.
///
/// # Errors
/// Fails if `release` begins with a version, and that is too old.
pub fn check_release(name: &str, release: &str) -> Result<(), TooOld> {
    if numbers(release).is_none_or(|numbers_of_peer| Some(numbers_of_peer) >= numbers(OLDEST_PEER)) {
        return Ok(());
    }
    let shown = |text: &str| text.chars().filter(|it| !it.is_control()).take(TEXT_CHARS_MAX).collect();
    Err(TooOld { name: shown(name), release: shown(release) })
}

fn numbers(release: &str) -> Option<[u64; 3]> {
    let mut parts = release.split(|it: char| !it.is_ascii_digit()).map(|part| part.parse().ok());
    Some([parts.next()??, parts.next()??, parts.next()??])
}

/// The peers that a running node has lately refused as too old. Clones share state.
#[derive(Clone, Debug, Default)]
pub struct OldPeers(Arc<Mutex<BTreeMap<String, (TooOld, Instant)>>>);

impl OldPeers {
    /// Like [`check_release`], but remembers a refusal.
    ///
    /// # Errors
    /// Fails if the release is too old.
    pub fn check(&self, name: &str, release: &str) -> Result<(), TooOld> {
        check_release(name, release).inspect_err(|refusal| {
            let mut refused = self.0.lock();
            if refused.len() < PEERS_MAX || refused.contains_key(&refusal.name) {
                refused.insert(refusal.name.clone(), (refusal.clone(), Instant::now()));
            }
        })
    }

    /// Returns one refusal in full and the names of the other peers, or `None` if there was none lately.
    #[must_use]
    pub fn describe(&self, now: Instant) -> Option<String> {
        let mut refused = self.0.lock();
        refused.retain(|_, (_, at)| now.saturating_duration_since(*at) < SHOWN_FOR);
        let (first, _) = refused.values().next()?;
        let others: Vec<_> = refused.keys().skip(1).map(String::as_str).collect();
        Some(if others.is_empty() {
            first.to_string()
        } else {
            format!("{first}. Also too old: {}", others.join(", "))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_release_that_is_known_to_be_too_old_is_refused() {
        for release in [OLDEST_PEER, RELEASE, "0.6.1", "0.10.0", "1.0.0-rc.1", "", "0.5", "unknown"] {
            assert_eq!(check_release("m2", release), Ok(()), "{release}");
        }
        for release in ["0.1.0", "0.5.0", "0.5.12", "0.2.0 or earlier"] {
            let text = check_release("m2", release).expect_err(release).to_string();
            assert!(text.starts_with(&format!("m2 runs {release}, but")), "{text}");
            assert!(text.contains("Upgrade all nodes to 0.6.0 first, or stop all nodes"), "{text}");
        }
    }

    #[test]
    fn refusals_are_shown_for_a_while() {
        let old = OldPeers::default();
        assert!(old.check("m1", OLDEST_PEER).is_ok());
        assert_eq!(old.describe(Instant::now()), None);
        assert!(old.check("m2", "0.5.0").is_err() && old.check("m3", "0.4.0").is_err());
        let text = old.describe(Instant::now()).expect("two were refused");
        assert!(text.starts_with("m2 runs 0.5.0") && text.ends_with("Also too old: m3"), "{text}");
        assert_eq!(old.describe(Instant::now() + SHOWN_FOR), None);
    }
}
