//! JSON web tokens on a node that has no key. A member issues them, and verifies the signature of each new one. This
//! node reads the claims itself, so a token expires here when it does at the members.

use std::collections::{BTreeSet, HashMap};

use parking_lot::Mutex;
use tailwater_api::write::Caller;

use super::LoginForwarder;
use super::jwt::Claimed;
use super::simple::digest;

/// Maximum number of cached tokens.
const VERIFIED_MAX: usize = 1 << 16;

/// Has the members issue and verify JWTs.
#[doc(hidden)]
pub struct DelegatedJwts {
    /// Identifies the members' keys. The cache is only valid for these.
    pub(super) key_ids: BTreeSet<u64>,
    pub(super) forwarder: LoginForwarder,
    /// The claims of verified tokens, by the SHA-256 of the whole token.
    verified: Mutex<HashMap<[u8; 32], Claimed>>,
}

impl DelegatedJwts {
    /// `key_ids` holds the [`crate::AuthConfig::jwt_key_id`] of each member, and `forwarder` reaches one of them.
    #[must_use]
    pub fn new(key_ids: BTreeSet<u64>, forwarder: LoginForwarder) -> Self {
        Self { key_ids, forwarder, verified: Mutex::default() }
    }

    /// Returns the token's user if a member has verified the token, and it is currently valid.
    pub(super) fn caller(&self, token: &str, now_seconds: u64) -> Option<Caller> {
        let digest = digest(token);
        self.verified.lock().get(&digest)?.caller(now_seconds)
    }

    /// Whether a member must be asked to verify this token.
    pub(super) fn is_unknown(&self, token: &str, now_seconds: u64) -> bool {
        let digest = digest(token);
        let is_verified = self.verified.lock().contains_key(&digest);
        !is_verified && Claimed::read(token).is_some_and(|claimed| claimed.is_current(now_seconds))
    }

    /// Caches a token that a member has issued or verified.
    pub(super) fn learn(&self, token: &str, now_seconds: u64) {
        let Some(claimed) = Claimed::read(token) else { return };
        let mut verified = self.verified.lock();
        if verified.len() >= VERIFIED_MAX {
            verified.retain(|_, claimed| claimed.is_current(now_seconds));
            // Without enough room, each new token would scan the cache. Evicted tokens are verified again.
            if verified.len() > VERIFIED_MAX / 8 * 7 {
                verified.clear();
            }
        }
        verified.insert(digest(token), claimed);
    }
}

#[cfg(test)]
mod tests {
    use super::super::jwt::{JwtConfig, JwtTokens};
    use super::*;

    fn member(secret: &str) -> JwtTokens {
        let private_key = Some(secret.into());
        let config = JwtConfig { sign_method: "HS256".into(), public_key: None, private_key, ttl_seconds: 60 };
        JwtTokens::new(&config).expect("a shared secret")
    }

    fn fanout() -> DelegatedJwts {
        DelegatedJwts::new(BTreeSet::new(), Box::new(|_| Box::pin(async { Ok(None) })))
    }

    #[test]
    fn a_token_is_valid_from_its_verification_until_it_expires() {
        let (member, fanout) = (member("secret"), fanout());
        let token = member.assign("u", 7, 1000).expect("signed");
        assert!(fanout.is_unknown(&token, 1000));
        assert_eq!(fanout.caller(&token, 1000), None);
        fanout.learn(&token, 1000);
        for (now, is_valid) in [(1000, true), (1059, true), (1060, false)] {
            assert!(!fanout.is_unknown(&token, now));
            assert_eq!(fanout.caller(&token, now), is_valid.then(|| Caller { user: "u".into(), auth_revision: 7 }));
        }
    }

    #[test]
    fn a_verified_signature_or_verified_claims_prove_nothing_for_another_token() {
        let fanout = fanout();
        let token = member("secret").assign("u", 7, 1000).expect("signed");
        fanout.learn(&token, 1000);
        let other_key = member("guess").assign("u", 7, 1000).expect("signed");
        let of_root = member("guess").assign("root", 7, 1000).expect("signed");
        let (root, _) = of_root.rsplit_once('.').expect("three parts");
        let (_, signature) = token.rsplit_once('.').expect("three parts");
        for forged in [other_key, format!("{root}.{signature}")] {
            assert_eq!(fanout.caller(&forged, 1000), None);
        }
    }

    #[test]
    fn no_member_is_asked_about_expired_or_malformed_tokens() {
        let expired = member("secret").assign("u", 7, 1000).expect("signed");
        for token in [expired.as_str(), "", "a.b.c", "tw1.AAAA.AAAA"] {
            assert!(!fanout().is_unknown(token, 1060), "{token}");
        }
    }

    #[test]
    fn the_key_id_differs_with_the_secret() {
        assert_eq!(member("secret").key_id(), member("secret").key_id());
        assert_ne!(member("secret").key_id(), member("other").key_id());
    }
}
