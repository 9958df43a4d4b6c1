//! JSON web tokens on a node that has no key. A member issues them, and verifies each new one. Its answer names the key
//! and says how long the token still lasts. So the token ends here when it does at the members: when that time has
//! passed, whatever this node's wall clock says, or when no running member has the key.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::{Buf as _, BufMut as _};
use tailwater_api::write::Caller;
use tailwater_rpc::status::Fault;
use tailwater_state::{Authenticated, RedactedSecret, Shown};
use tokio::time::{Instant, timeout};

use super::LoginForwarder;
use super::jwt::{Claimed, JwtTokens};
use super::refusals::Refusals;
use super::simple::digest;
use super::token::millis;
use super::verified::VerifiedTokens;

/// How long a member's answer holds if its key isn't among those of the running members. It may have just started.
const UNLISTED_KEY_LIFETIME: Duration = Duration::from_secs(5);
/// How long a member's refusal holds. It is short because the next member may have another key.
const REFUSAL_LIFETIME: Duration = Duration::from_secs(1);
/// How long to wait for a member's answer about a token that has expired by this node's clock, which is usually right.
const EXPIRED_PATIENCE: Duration = Duration::from_secs(1);

/// Has the members issue and verify JWTs.
pub struct DelegatedJwts {
    /// Identifies the keys of the running members.
    pub(super) key_ids: BTreeSet<u64>,
    pub(crate) forwarder: LoginForwarder,
    verified: VerifiedTokens<Verified>,
    /// Whether each refused token was current by this node's clock. One that has since become so is verified again.
    refused: Refusals<bool>,
}

#[derive(Clone)]
struct Verified {
    claimed: Claimed,
    at: Instant,
    validity: Validity,
}

/// What a member says about a valid JWT. It travels as the `redacted_secret` of `DelegatedAuthResponse`, which has the
/// format.
#[derive(Clone, Copy)]
pub(super) struct Validity {
    key_id: u64,
    lasts_ms: u64,
}

impl DelegatedJwts {
    /// `key_ids` holds the [`crate::auth::AuthConfig::jwt_key_id`] of each running member, and `forwarder` reaches one
    /// of them.
    #[must_use]
    pub fn new(key_ids: BTreeSet<u64>, forwarder: LoginForwarder) -> Self {
        Self { key_ids, forwarder, verified: VerifiedTokens::new(), refused: Refusals::new(REFUSAL_LIFETIME) }
    }

    /// Takes over the tokens from before a change of the members' keys.
    pub(super) fn copy_from(&self, earlier: &Self) {
        self.verified.copy_from(&earlier.verified);
    }

    /// Returns the token's user if a member has verified the token, and it is still valid.
    pub(super) fn caller(&self, token: &str) -> Option<Caller> {
        self.verified.find(token, |token| token.is_valid(&self.key_ids).then(|| token.claimed.user()))?
    }

    /// Whether a member must be asked to verify this token.
    pub(super) fn is_unknown(&self, token: &str, now_seconds: u64) -> bool {
        if self.verified.find(token, |token| token.has_key_in(&self.key_ids)) == Some(true) {
            return false;
        }
        Claimed::read(token).is_some_and(|it| self.refused.get(&digest(token)) != Some(it.is_current(now_seconds)))
    }

    /// Asks a member to verify a token, and caches the answer.
    ///
    /// # Errors
    /// Fails if no member answers, unless the token has expired by this node's clock.
    pub(crate) async fn verify(&self, token: String, now_seconds: u64) -> Result<(), Fault> {
        let digest = digest(&token);
        let is_current = Claimed::read(&token).is_some_and(|claimed| claimed.is_current(now_seconds));
        let asked = (self.forwarder)(Shown::Token(token));
        let answer = if is_current { asked.await } else { timeout(EXPIRED_PATIENCE, asked).await.unwrap_or(Ok(None)) };
        match answer {
            Ok(Some(authenticated)) => self.learn(&authenticated),
            Err(fault) if is_current => return Err(fault),
            Ok(None) | Err(_) => self.refused.insert(digest, is_current),
        }
        Ok(())
    }

    /// Caches a token that a member has just issued or verified.
    pub(super) fn learn(&self, Authenticated { token, redacted_secret, .. }: &Authenticated) {
        let Some(claimed) = Claimed::read(token) else { return };
        let Some(validity) = Validity::from_redacted_secret(redacted_secret) else { return };
        let verified = Verified { claimed, at: Instant::now(), validity };
        self.verified.insert(token, verified, |token| token.is_valid(&self.key_ids));
    }
}

impl Verified {
    fn has_key_in(&self, key_ids: &BTreeSet<u64>) -> bool {
        key_ids.contains(&self.validity.key_id) || self.at.elapsed() < UNLISTED_KEY_LIFETIME
    }

    fn is_valid(&self, key_ids: &BTreeSet<u64>) -> bool {
        self.has_key_in(key_ids) && millis(self.at.elapsed()) < self.validity.lasts_ms
    }
}

impl Validity {
    const VERSION: u8 = 1;

    /// Describes a token that `jwts` has issued or verified.
    pub(super) fn of(token: &str, jwts: &JwtTokens, now_ms: u64) -> Self {
        Self { key_id: jwts.key_id(), lasts_ms: Claimed::read(token).map_or(0, |claimed| claimed.lasts_ms(now_ms)) }
    }

    pub(super) fn to_redacted_secret(self) -> RedactedSecret {
        let mut redacted_secret = RedactedSecret::default();
        let mut rest = &mut redacted_secret[..];
        rest.put_u8(Self::VERSION);
        rest.put_u64(self.key_id);
        rest.put_u64(self.lasts_ms);
        redacted_secret
    }

    fn from_redacted_secret(redacted_secret: &RedactedSecret) -> Option<Self> {
        let mut rest = &redacted_secret[..];
        (rest.get_u8() == Self::VERSION).then(|| Self { key_id: rest.get_u64(), lasts_ms: rest.get_u64() })
    }
}

#[cfg(test)]
mod tests;
