//! Remembers which JWTs were verified, so that a client that repeats one doesn't cost a full check each time.

use std::collections::HashMap;

use parking_lot::Mutex;

use super::simple::digest;

const TOKENS_MAX: usize = 1 << 16;

/// Tokens with a true signature, each with facts of type `T`, by the SHA-256 of the whole token. The caller judges by
/// these facts whether a token is still valid.
pub(super) struct VerifiedTokens<T>(Mutex<HashMap<[u8; 32], T>>);

impl<T: Clone> VerifiedTokens<T> {
    pub(super) fn new() -> Self {
        Self(Mutex::default())
    }

    /// Passes a token's facts to `read`. Returns `None` if the token is unknown.
    pub(super) fn find<R>(&self, token: &str, read: impl FnOnce(&T) -> R) -> Option<R> {
        let digest = digest(token);
        self.0.lock().get(&digest).map(read)
    }

    /// Adds a token. If there is no room, it first drops the tokens that fail `is_valid`, or all if those are too few.
    pub(super) fn insert(&self, token: &str, facts: T, is_valid: impl Fn(&T) -> bool) {
        let digest = digest(token);
        let mut tokens = self.0.lock();
        if tokens.len() >= TOKENS_MAX {
            tokens.retain(|_, facts| is_valid(facts));
            // Without enough room, each new token would scan the cache. Evicted tokens are verified again.
            if tokens.len() > TOKENS_MAX / 8 * 7 {
                tokens.clear();
            }
        }
        tokens.insert(digest, facts);
    }

    /// Replaces all tokens with those of `other`.
    pub(super) fn copy_from(&self, other: &Self) {
        let tokens = other.0.lock().clone();
        *self.0.lock() = tokens;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_cache_drops_invalid_tokens_or_else_all() {
        for (first_valid, kept) in [(TOKENS_MAX - 10, 11), (10, 1)] {
            let tokens = VerifiedTokens::new();
            for number in 0..=TOKENS_MAX {
                tokens.insert(&number.to_string(), number, |number| *number >= first_valid);
            }
            assert_eq!(tokens.0.lock().len(), kept);
            assert_eq!(tokens.find("0", |number| *number), None);
            assert_eq!(tokens.find(&TOKENS_MAX.to_string(), |number| *number), Some(TOKENS_MAX));
        }
    }
}
