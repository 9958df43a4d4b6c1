//! Decides which readers get the auth secrets: the password hashes and the secret that signs tokens.
//!
//! Relays get the secrets because they check logins for downstream fanouts. All other readers get redacted
//! secrets ([`Auth::without_secrets`]).

use std::sync::Arc;

use parking_lot::Mutex;
use tailwater_model::{Fact, Frame};
use tailwater_state::Auth;

use super::Inner;

/// The request fields that determine whether a reader gets the secrets.
#[derive(Clone, Copy, Debug)]
pub(super) struct Needs {
    /// The reader's cluster ID, or 0 if the reader is not part of the cluster and has none.
    pub(super) cluster_id: u64,
    /// Whether the reader delegates client authentication to other nodes.
    pub(super) without_secrets: bool,
}

impl Needs {
    fn gets_secrets(self) -> bool {
        self.cluster_id != 0 && !self.without_secrets
    }
}

impl Inner {
    /// Redacts the auth secrets in `facts`, unless the reader is allowed to receive them.
    pub(super) fn facts_for(&self, needs: Needs, facts: Vec<Fact>) -> Vec<Fact> {
        if needs.gets_secrets() { facts } else { without_secrets(facts) }
    }

    /// Redacts the auth secrets in `frames`, unless the reader is allowed to receive them. Secrets only appear in a
    /// frame's `facts`, which are rarely present.
    pub(super) fn frames_for(&self, needs: Needs, frames: Vec<Arc<Frame>>) -> Vec<Arc<Frame>> {
        let has_auth = |frame: &Frame| frame.facts.iter().any(|fact| matches!(fact, Fact::Auth(_)));
        if !frames.iter().any(|frame| has_auth(frame)) || needs.gets_secrets() {
            return frames;
        }
        frames.into_iter().map(|frame| if has_auth(&frame) { self.marked.of(&frame) } else { frame }).collect()
    }
}

/// Caches the latest frame that contains auth state, along with a copy in which the secrets are redacted. Most readers
/// need that frame, and it can be large because it lists all users.
#[derive(Default)]
pub(super) struct Marked(Mutex<Option<(Arc<Frame>, Arc<Frame>)>>);

impl Marked {
    fn of(&self, frame: &Arc<Frame>) -> Arc<Frame> {
        let mut newest = self.0.lock();
        if let Some((_, marked)) = newest.as_ref().filter(|(whole, _)| Arc::ptr_eq(whole, frame)) {
            return marked.clone();
        }
        let marked = Arc::new(Frame { facts: without_secrets(frame.facts.clone()), ..Frame::clone(frame) });
        *newest = Some((frame.clone(), marked.clone()));
        marked
    }
}

fn without_secrets(facts: Vec<Fact>) -> Vec<Fact> {
    let marked = facts.into_iter().map(|fact| match fact {
        Fact::Auth(auth) => Fact::Auth(Auth::without_secrets(&auth)),
        other => other,
    });
    marked.collect()
}
