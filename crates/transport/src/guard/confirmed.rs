//! Asks at the members' registered peer URLs which passes are theirs, and remembers the answers.
//!
//! A caller can make this node ask, but has no say in whom it asks, or how often.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tailwater_api::peer::founding_client::FoundingClient;
use tailwater_api::peer::{Standing, StandingRequest, standing::State};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::Instant;

use super::Registered;
use crate::{LinkConfig, connect};

const TIMEOUT: Duration = Duration::from_secs(5);
/// For this long an answer proves that a member runs 0.6.0, or lists another member.
const ANSWER_AGE_MAX: Duration = Duration::from_secs(10);

/// The answers from each URL. Clones share state.
#[derive(Clone)]
pub(super) struct Confirmed {
    link: LinkConfig,
    runtime: Handle,
    asked: Arc<Mutex<BTreeMap<String, Asked>>>,
    answered: watch::Sender<()>,
}

#[derive(Default)]
struct Asked {
    cluster_id: u64,
    /// When the last question began.
    began: Option<Instant>,
    is_waiting: bool,
    /// The last answer. It stays while the URL is silent, so a link that is cut one way locks nobody out.
    answer: Option<(Instant, Answer)>,
}

enum Answer {
    /// The member runs a release that has no passes, and guards nothing.
    Unguarded,
    Passes {
        digests: Vec<Bytes>,
        member_urls: Vec<String>,
    },
}

impl Confirmed {
    pub(super) fn new(link: LinkConfig, runtime: Handle) -> Self {
        Self { link, runtime, asked: Arc::default(), answered: watch::Sender::new(()) }
    }

    /// Whether a member has named this digest.
    pub(super) fn knows(&self, digest: &Bytes) -> bool {
        let names = |asked: &Asked| matches!(&asked.answer, Some((_, Answer::Passes { digests, .. })) if digests.contains(digest));
        self.asked.lock().values().any(names)
    }

    /// Whether a member has lately answered as a release without a guard.
    pub(super) fn has_unguarded_member(&self) -> bool {
        self.asked.lock().values().any(|asked| matches!(asked.recent_answer(), Some(Answer::Unguarded)))
    }

    /// Returns a channel that signals each new answer.
    pub(super) fn answers(&self) -> watch::Receiver<()> {
        self.answered.subscribe()
    }

    /// Sets the URLs to ask, and forgets all others. Adds those that the registered members list, because this node may
    /// not have heard of a new member yet.
    pub(super) fn set_urls(&self, registered: &[Registered]) {
        let mut asked = self.asked.lock();
        let mut wanted = BTreeMap::new();
        for Registered { cluster_id, url } in registered {
            wanted.insert(url.clone(), *cluster_id);
            if let Some(Answer::Passes { member_urls, .. }) = asked.get(url).and_then(Asked::recent_answer) {
                wanted.extend(member_urls.iter().map(|url| (url.clone(), *cluster_id)));
            }
        }
        asked.retain(|url, _| wanted.contains_key(url));
        for (url, cluster_id) in wanted {
            asked.entry(url).or_default().cluster_id = cluster_id;
        }
    }

    /// Asks for the passes for `own_urls` at each URL that wasn't asked within `pause`. Doesn't wait for the answers.
    pub(super) fn ask(&self, own_urls: &[String], pause: Duration) {
        for (url, asked) in self.asked.lock().iter_mut() {
            if !asked.is_waiting && asked.began.is_none_or(|began| began.elapsed() >= pause) {
                asked.began = Some(Instant::now());
                asked.is_waiting = true;
                self.runtime.spawn(self.clone().ask_at(url.clone(), own_urls.to_vec()));
            }
        }
    }

    async fn ask_at(self, url: String, passes_for: Vec<String>) {
        let asking = async {
            let mut client = FoundingClient::new(connect(&url, &self.link).await.ok()?);
            Some(client.ask(StandingRequest { passes_for, ..Default::default() }).await.ok()?.into_inner())
        };
        let standing = tokio::time::timeout(TIMEOUT, asking).await.ok().flatten();
        let mut all = self.asked.lock();
        let Some(asked) = all.get_mut(&url) else { return };
        asked.is_waiting = false;
        if let Some(standing) = standing {
            asked.answer = read_answer(standing, asked.cluster_id).map(|answer| (Instant::now(), answer));
            self.answered.send_replace(());
        }
    }
}

impl Asked {
    fn recent_answer(&self) -> Option<&Answer> {
        self.answer.as_ref().filter(|(given, _)| given.elapsed() < ANSWER_AGE_MAX).map(|(_, answer)| answer)
    }
}

/// Returns `None` if another cluster has taken over the URL. A member that only waits to join knows no cluster yet.
fn read_answer(standing: Standing, cluster_id: u64) -> Option<Answer> {
    let is_joining = standing.cluster_id == 0 && standing.state() != State::Member;
    (standing.cluster_id == cluster_id || is_joining).then(|| match standing.passes {
        Some(passes) => Answer::Passes { digests: passes.digests, member_urls: passes.member_urls },
        None => Answer::Unguarded,
    })
}
