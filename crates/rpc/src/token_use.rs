//! Keeps a simple token valid while it is in use at one address.
//!
//! A node that forwards calls spreads one client's calls over several replicas, and each sees only some uses of the
//! token. So the node records all uses at its own address, and tells the replica of them with each call and each new
//! watch. A gateway can't verify tokens, so this never makes a token valid: the replica only extends a token that was
//! still valid when those uses began, and only if none of their pauses reached its TTL.

use std::collections::HashMap;
use std::time::Duration;

use http::HeaderMap;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::headers::{self, formatted};
use crate::identity::token_of;
use crate::origin::REMOTE;

/// Every simple token begins with this.
pub const SIMPLE_PREFIX: &str = "tw1.";
/// A token is forgotten once between one and two times this many others were used after it.
const GENERATION_MAX: usize = 1 << 15;

/// The uses of a token at one address, until now. In a call, this is the last value of [`REMOTE`]: `use:SPAN:PAUSE`.
/// Unlike the other values, it isn't base64.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct TokenUse {
    /// The time since the first use. It is `u64::MAX` if the node has itself accepted the token.
    #[prost(uint64, tag = "1")]
    pub span_ms: u64,
    /// The longest time without a use, since the first use or since the node last accepted the token.
    #[prost(uint64, tag = "2")]
    pub pause_ms: u64,
}

/// Identifies a simple token by the end of its signature, which only its holder knows.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct TokenKey([u8; 16]);

/// The uses of simple tokens at this node.
#[derive(Default)]
pub struct TokenUses(Mutex<Generations>);

#[derive(Default)]
struct Generations {
    newer: HashMap<TokenKey, Uses>,
    older: HashMap<TokenKey, Uses>,
}

#[derive(Clone, Copy)]
struct Uses {
    /// `None` once this node has accepted the token.
    first: Option<Instant>,
    last: Instant,
    longest_pause: Duration,
}

impl TokenUse {
    /// Reads headers that are known to come from a node.
    pub fn told(headers: &HeaderMap) -> Option<Self> {
        let text = headers.get_all(REMOTE).iter().next_back()?.to_str().ok()?;
        let (span, pause) = text.strip_prefix("use:")?.split_once(':')?;
        Some(Self { span_ms: span.parse().ok()?, pause_ms: pause.parse().ok()? })
    }
}

impl TokenKey {
    /// Returns `None` unless the call has a simple token.
    pub fn of_call(headers: &HeaderMap) -> Option<Self> {
        Self::of(token_of(headers)?.as_bytes())
    }

    /// Returns `None` unless the token is a simple one.
    pub fn of(token: &[u8]) -> Option<Self> {
        let token = token.strip_prefix(b"Bearer ").unwrap_or(token);
        token.strip_prefix(SIMPLE_PREFIX.as_bytes())?.last_chunk().copied().map(Self)
    }
}

impl TokenUses {
    /// Records a client's call or request that this node forwards, without knowing whether its token is valid.
    pub fn on_forwarded(&self, headers: &HeaderMap) {
        let Some(key) = TokenKey::of_call(headers) else { return };
        let mut generations = self.0.lock();
        let now = Instant::now();
        let uses = generations.get(key).unwrap_or(Uses { first: Some(now), last: now, longest_pause: Duration::ZERO });
        generations.insert(key, Uses { last: now, longest_pause: uses.longest_pause_until(now), ..uses });
    }

    /// Records that this node has found the token valid.
    pub fn on_accepted(&self, key: TokenKey) {
        self.0.lock().insert(key, Uses { first: None, last: Instant::now(), longest_pause: Duration::ZERO });
    }

    /// Returns the recent uses of a token at this node, if there were any.
    pub fn get(&self, key: TokenKey) -> Option<TokenUse> {
        let (uses, now) = (self.0.lock().get(key)?, Instant::now());
        let millis = |time: Duration| time.as_millis().try_into().unwrap_or(u64::MAX);
        let span_ms = uses.first.map_or(u64::MAX, |first| millis(now - first));
        Some(TokenUse { span_ms, pause_ms: millis(uses.longest_pause_until(now)) })
    }

    /// Adds the token's uses to a client's call that is about to be sent.
    pub fn tell(&self, headers: &mut HeaderMap) {
        if let Some(TokenUse { span_ms, pause_ms }) = TokenKey::of_call(headers).and_then(|key| self.get(key))
            && headers::has(headers, &REMOTE)
        {
            headers.append(REMOTE, formatted(format_args!("use:{span_ms}:{pause_ms}")));
        }
    }
}

impl Generations {
    fn get(&self, key: TokenKey) -> Option<Uses> {
        self.newer.get(&key).or_else(|| self.older.get(&key)).copied()
    }

    fn insert(&mut self, key: TokenKey, uses: Uses) {
        self.newer.insert(key, uses);
        if self.newer.len() >= GENERATION_MAX {
            self.older = std::mem::take(&mut self.newer);
        }
    }
}

impl Uses {
    fn longest_pause_until(self, now: Instant) -> Duration {
        self.longest_pause.max(now - self.last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::TOKEN;
    use crate::origin::{Origin, name_peer};

    fn call(number: usize) -> HeaderMap {
        let mut headers = HeaderMap::from_iter([(TOKEN, formatted(format_args!("tw1.{number:020}")))]);
        name_peer(&mut headers, Origin::default().peer);
        headers
    }

    fn told(uses: &TokenUses, number: usize) -> Option<(u64, u64)> {
        let mut headers = call(number);
        uses.tell(&mut headers);
        TokenUse::told(&headers).map(|told| (told.span_ms, told.pause_ms))
    }

    #[tokio::test(start_paused = true)]
    async fn only_accepting_a_token_ends_the_record_of_a_long_pause() {
        let uses = TokenUses::default();
        assert_eq!(told(&uses, 0), None);
        for (pause_ms, expected) in [(10, (10, 10)), (500, (510, 500)), (10, (520, 500))] {
            uses.on_forwarded(&call(0));
            tokio::time::advance(Duration::from_millis(pause_ms)).await;
            assert_eq!(told(&uses, 0), Some(expected));
        }
        uses.on_accepted(TokenKey::of_call(&call(0)).expect("a simple token"));
        assert_eq!(told(&uses, 0), Some((u64::MAX, 0)));
    }

    #[test]
    fn tokens_that_are_not_in_use_are_forgotten() {
        let uses = TokenUses::default();
        for number in 1..=2 * GENERATION_MAX {
            uses.on_forwarded(&call(number));
            uses.on_forwarded(&call(0));
        }
        assert!(told(&uses, 0).is_some() && told(&uses, 1).is_none());
    }
}
