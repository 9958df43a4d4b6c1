//! Auth state for nodes that don't need the secrets.
//!
//! Each password hash and the token-signing secret are replaced by a digest, called the *redacted secret*. The
//! digest changes when its secret does, but doesn't reveal it: both kinds of secret contain too many random bytes to be
//! guessed. A node with redacted secrets checks permissions like any other node. It can't verify passwords or issue
//! tokens, so it asks a node that has the secrets to authenticate clients ([`Shown`], [`Authenticated`]).

use bytes::Bytes;
use prost::Message;
use sha2::{Digest, Sha256};
use tailwater_api::authpb;
use tailwater_model::AuthFacts;

use super::Auth;

/// A fingerprint that changes when a user's password changes or auth is disabled. It distinguishes logins before such a
/// change from logins after it.
pub type RedactedSecret = [u8; 32];

/// The credentials that a client presents.
#[derive(Clone)]
pub enum Shown {
    /// A name and password, used to log in.
    Password {
        /// The user's name.
        name: String,
        /// The password, as the client sent it.
        password: String,
    },
    /// A token from an earlier login.
    Token(String),
}

/// A client that was authenticated by a node that has the password hashes and the token secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Authenticated {
    /// The user's name.
    pub user: String,
    /// The client's token: either newly issued, or the one it presented.
    pub token: String,
    /// The user's login fingerprint. The token is valid until the fingerprint changes.
    pub redacted_secret: RedactedSecret,
}

/// Redacts a secret by hashing it. An empty secret stays empty.
fn redact(secret: &[u8]) -> Vec<u8> {
    if secret.is_empty() { Vec::new() } else { Sha256::digest(secret).to_vec() }
}

impl Auth {
    /// Returns the auth state with each secret redacted. Users that can't be decoded are skipped.
    #[must_use]
    pub fn without_secrets(facts: &AuthFacts) -> AuthFacts {
        if facts.is_redacted {
            return facts.clone();
        }
        let users = facts.users.iter().filter_map(|user| authpb::User::decode(user.clone()).ok());
        let redacted = users.map(|user| authpb::User { password: redact(&user.password), ..user });
        AuthFacts {
            users: redacted.map(|user| Bytes::from(user.encode_to_vec())).collect(),
            token_secret: redact(&facts.token_secret).into(),
            is_redacted: true,
            ..facts.clone()
        }
    }

    /// Whether this state holds redacted secrets instead of the real ones.
    #[must_use]
    pub fn is_redacted(&self) -> bool {
        self.is_redacted
    }

    /// Returns a user's login fingerprint, or `None` if the user doesn't exist. The fingerprint is the same on every
    /// node.
    #[must_use]
    pub fn redacted_secret(&self, name: &str) -> Option<RedactedSecret> {
        let user = self.user(name)?;
        let redacted = |secret: &[u8]| if self.is_redacted { secret.to_vec() } else { redact(secret) };
        let mut digest = Sha256::new();
        for part in [redacted(&self.token_secret), redacted(&user.password)] {
            digest.update([u8::from(part.is_empty())]);
            digest.update(part);
        }
        digest.update(user.password_revision.to_be_bytes());
        Some(digest.finalize().into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn facts(secret: &'static str, password: &str, password_revision: u64) -> AuthFacts {
        let user = authpb::User {
            name: "u".into(),
            password: password.into(),
            roles: vec!["r".into()],
            password_revision,
            ..Default::default()
        };
        let users = vec![user.encode_to_vec().into()];
        AuthFacts { enabled: true, revision: 7, users, token_secret: secret.into(), ..Default::default() }
    }

    #[test]
    fn marks_reveal_no_secret_and_match_on_every_node() {
        let whole = facts("the secret", "$2a$04$hash", 0);
        let redacted = Auth::without_secrets(&whole);
        let text = format!("{redacted:?}");
        assert!(!text.contains("the secret") && !text.contains("$2a$"), "{text}");
        let (here, there) = (Auth::from_facts(&whole), Auth::from_facts(&redacted));
        assert_eq!((here.is_redacted(), there.is_redacted()), (false, true));
        assert_eq!(here.redacted_secret("u"), there.redacted_secret("u"));
        assert_eq!(there.redacted_secret("stranger"), None);
        assert!(there.has_role("u", "r") && there.is_enabled() && there.revision() == 7);
        assert_eq!(Auth::without_secrets(&redacted), redacted);
    }

    #[test]
    fn a_mark_changes_with_the_password_and_with_the_secret() {
        let redacted_secret =
            |secret, password, revision| Auth::from_facts(&facts(secret, password, revision)).redacted_secret("u");
        let before = redacted_secret("s", "p", 0);
        for after in [
            redacted_secret("t", "p", 0),
            redacted_secret("", "p", 0),
            redacted_secret("s", "q", 0),
            redacted_secret("s", "", 0),
            redacted_secret("s", "p", 8),
        ] {
            assert_ne!(after, before);
        }
    }
}
