//! Simple tokens. Any process in the cluster can issue and verify them without coordination.
//!
//! etcd keeps simple tokens in each member's memory, at the cost of one raft entry per login. Here a token contains its
//! user and issue time. It is signed with a key derived from the secret in the auth state and the user's password hash.
//! So a login needs no raft entry, a fanout accepts a member's token immediately, and tokens survive restarts. Changing
//! a password, deleting a user or disabling auth invalidates all affected tokens.
//!
//! Old tokens must stay invalid even if the same password hash is set again, or a deleted user is recreated with it. So
//! a token also contains the auth revision at which it was issued, and is rejected if the user's password was set
//! later.
//!
//! As in etcd, a token expires one TTL after this process issued it or last saw it, as measured by a monotonic clock. A
//! token that this process hasn't seen is valid for one TTL after its issue time. All nodes write and read that time by
//! [the members' clock](TokenClock), so a token that nobody has used for a TTL is refused everywhere. A client with an
//! expired token must log in again, which clients do automatically. A node that forwards calls also
//! [reports the uses at its own address](tailwater_rpc::token_use).
//!
//! Format: `tw1.` + base64url(Unix time in milliseconds; auth revision; user) + `.` + base64url(HMAC-SHA-256 of
//! everything before the second dot). Numbers are big-endian 64-bit integers.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};

use aws_lc_rs::{digest, hmac};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use parking_lot::Mutex;
use tailwater_rpc::token_use::{SIMPLE_PREFIX as PREFIX, TokenUse};
use tailwater_state::{Auth, Authenticated, RedactedSecret};
use tokio::time::Instant;

use super::TokenClock;
use super::token::millis;

/// Maximum number of tokens whose last use is tracked. Tokens beyond this limit expire one TTL after they were issued.
const SEEN_MAX: usize = 1 << 16;

/// A reading of the [`TokenClock`] and this machine's monotonic clock, in milliseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Moment {
    /// Time since the Unix epoch. This clock jumps when it is corrected.
    pub(crate) wall_ms: u64,
    /// Monotonic time since an arbitrary point that is fixed for this process.
    pub(crate) steady_ms: u64,
}

/// Issues and verifies simple tokens.
pub(crate) struct SimpleTokens {
    ttl_ms: AtomicU64,
    clock: TokenClock,
    /// The starting point of the monotonic clock.
    began: Instant,
    /// When each token was last seen, on the monotonic clock. Keyed by signature.
    seen: Mutex<HashMap<[u8; 32], u64>>,
    /// Tokens that another node has verified (delegated auth), keyed by signature.
    authenticated: Mutex<HashMap<[u8; 32], Known>>,
}

/// A token that another node has verified.
struct Known {
    /// SHA-256 of the whole token. Needed because this node can't verify the signature.
    digest: [u8; 32],
    /// The user's `RedactedSecret` when the token was verified. It changes with the password or the token secret.
    redacted_secret: RedactedSecret,
}

/// A token's unverified contents.
struct Said<'a> {
    signed: &'a str,
    signature: [u8; 32],
    made_ms: u64,
    revision: u64,
    user: String,
}

impl<'a> Said<'a> {
    fn read(token: &'a str) -> Option<Self> {
        let (signed, signature) = token.rsplit_once('.')?;
        let body = BASE64.decode(signed.strip_prefix(PREFIX)?).ok()?;
        let signature = BASE64.decode(signature).ok()?.try_into().ok()?;
        let (made_ms, rest) = body.split_first_chunk()?;
        let (revision, user) = rest.split_first_chunk()?;
        let made_ms = u64::from_be_bytes(*made_ms);
        let revision = u64::from_be_bytes(*revision);
        Some(Self { signed, signature, made_ms, revision, user: String::from_utf8(user.to_vec()).ok()? })
    }

    /// Whether the token was signed with the current secret and the user's current password. Always false on a node
    /// that only has redacted secrets.
    fn is_true(&self, rules: &Auth) -> bool {
        let Some(key) = key(rules, &self.user) else { return false };
        hmac::verify(&key, self.signed.as_bytes(), &self.signature).is_ok()
            && rules.user(&self.user).is_some_and(|user| self.revision >= user.password_revision)
    }
}

/// Verifies a token, regardless of its age, and returns its user.
pub(super) fn signer(rules: &Auth, token: &str) -> Option<String> {
    Said::read(token).filter(|said| said.is_true(rules)).map(|said| said.user)
}

/// Creates a token for a user. Returns `None` if the user or the secret doesn't exist.
pub(super) fn make(rules: &Auth, user: &str, now_ms: u64) -> Option<String> {
    let key = key(rules, user)?;
    let body = [&now_ms.to_be_bytes()[..], &rules.revision().to_be_bytes(), user.as_bytes()].concat();
    let signed = format!("{PREFIX}{}", BASE64.encode(body));
    let signature = hmac::sign(&key, signed.as_bytes());
    Some(format!("{signed}.{}", BASE64.encode(signature)))
}

pub(super) fn digest(token: &str) -> [u8; 32] {
    digest::digest(&digest::SHA256, token.as_bytes()).as_ref().try_into().expect("SHA-256 has 32 bytes")
}

impl SimpleTokens {
    pub(super) fn new(ttl_ms: u64, clock: TokenClock) -> Self {
        Self {
            ttl_ms: ttl_ms.into(),
            clock,
            began: Instant::now(),
            seen: Mutex::default(),
            authenticated: Mutex::default(),
        }
    }

    pub(super) fn ttl_ms(&self) -> u64 {
        self.ttl_ms.load(Ordering::Relaxed)
    }

    pub(super) fn set_ttl_ms(&self, ttl_ms: u64) {
        self.ttl_ms.store(ttl_ms, Ordering::Relaxed);
    }

    pub(super) fn now(&self) -> Moment {
        Moment { wall_ms: self.clock.now_ms(), steady_ms: millis(self.began.elapsed()) }
    }

    /// Issues a token for a user and starts its TTL. Returns `None` if the user or the secret doesn't exist.
    pub(super) fn assign(&self, rules: &Auth, user: &str, now: Moment) -> Option<String> {
        let token = make(rules, user, now.wall_ms)?;
        self.is_alive(Said::read(&token)?.signature, now.wall_ms, now);
        Some(token)
    }

    /// Returns the token's user if the token is currently valid.
    pub(super) fn user(&self, rules: &Auth, token: &str, now: Moment) -> Option<String> {
        let said = Said::read(token)?;
        (self.is_true(rules, &said, token) && self.is_alive(said.signature, said.made_ms, now)).then_some(said.user)
    }

    /// Counts `uses` that were reported `ago_ms` before now, unless the token had expired before or between them.
    pub(super) fn extend(&self, rules: &Auth, token: &str, uses: TokenUse, ago_ms: u64, now: Moment) {
        let Some(said) = Said::read(token).filter(|said| self.is_true(rules, said, token)) else { return };
        let before_uses = |age_ms: u64| age_ms.saturating_sub(ago_ms).saturating_sub(uses.span_ms);
        let mut seen = self.seen.lock();
        let was_alive = match seen.get(&said.signature) {
            Some(last_ms) => before_uses(now.steady_ms.saturating_sub(*last_ms)) < self.ttl_ms(),
            None => seen.len() < SEEN_MAX && before_uses(said.made_ms.abs_diff(now.wall_ms)) < self.age_ms_max(),
        };
        if was_alive && uses.pause_ms < self.ttl_ms() {
            let last_ms = seen.entry(said.signature).or_default();
            *last_ms = now.steady_ms.saturating_sub(ago_ms).max(*last_ms);
        }
    }

    fn is_true(&self, rules: &Auth, said: &Said<'_>, token: &str) -> bool {
        if rules.is_redacted() { self.is_authenticated(rules, said, token) } else { said.is_true(rules) }
    }

    /// The age from which a token that this process hasn't seen is refused.
    fn age_ms_max(&self) -> u64 {
        self.ttl_ms().saturating_add(self.clock.skew_ms_max())
    }

    /// Whether another node must be asked to verify this token.
    pub(super) fn is_unknown(&self, rules: &Auth, token: &str) -> bool {
        rules.is_enabled()
            && rules.is_redacted()
            && Said::read(token)
                .is_some_and(|said| rules.user(&said.user).is_some() && !self.is_authenticated(rules, &said, token))
    }

    fn is_authenticated(&self, rules: &Auth, said: &Said<'_>, token: &str) -> bool {
        let authenticated = self.authenticated.lock();
        let known = authenticated.get(&said.signature).filter(|known| known.digest == digest(token));
        known.is_some_and(|known| rules.redacted_secret(&said.user) == Some(known.redacted_secret))
    }

    /// Caches a token that another node has verified. The entry is valid until the user's `RedactedSecret` changes, as
    /// it does with a new password or token secret.
    pub(super) fn learn(&self, client: &Authenticated, now: Moment) {
        let Some(said) = Said::read(&client.token) else { return };
        // After a login, the TTL starts now and not with the token's first use.
        self.is_alive(said.signature, said.made_ms, now);
        let mut authenticated = self.authenticated.lock();
        if authenticated.len() >= SEEN_MAX {
            let seen = self.seen.lock();
            let is_alive = |last_ms: &u64| now.steady_ms.saturating_sub(*last_ms) < self.ttl_ms();
            authenticated.retain(|signature, _| seen.get(signature).is_some_and(is_alive));
        }
        if authenticated.len() >= SEEN_MAX {
            // Evicted tokens are verified again on their next use.
            authenticated.clear();
        }
        authenticated
            .insert(said.signature, Known { digest: digest(&client.token), redacted_secret: client.redacted_secret });
    }

    fn is_alive(&self, signature: [u8; 32], made_ms: u64, now: Moment) -> bool {
        let is_seen_within = |last_ms: u64, ms: u64| now.steady_ms.saturating_sub(last_ms) < ms;
        let mut seen = self.seen.lock();
        if let Some(last_ms) = seen.get_mut(&signature) {
            // Keep the entry even if the token has expired. Otherwise the token would look new on its next use.
            let is_alive = is_seen_within(*last_ms, self.ttl_ms());
            if is_alive {
                *last_ms = now.steady_ms;
            }
            return is_alive;
        }
        let age_ms_max = self.age_ms_max();
        if seen.len() >= SEEN_MAX {
            // A token's issue time may be that far ahead, too.
            seen.retain(|_, last_ms| is_seen_within(*last_ms, age_ms_max.saturating_mul(2)));
        }
        if seen.len() >= SEEN_MAX {
            return made_ms.abs_diff(now.wall_ms) < self.ttl_ms();
        }
        let is_alive = made_ms.abs_diff(now.wall_ms) < age_ms_max;
        if is_alive {
            seen.insert(signature, now.steady_ms);
        }
        is_alive
    }
}

/// Derives the signing key, which is different for each user and password.
fn key(rules: &Auth, user: &str) -> Option<hmac::Key> {
    let secret = rules.token_secret();
    let stored = rules.user(user)?;
    // Redacted secrets are public, so they must not be used as keys.
    if secret.is_empty() || rules.is_redacted() {
        return None;
    }
    let mut context = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, secret));
    context.update(&(user.len() as u64).to_be_bytes());
    context.update(user.as_bytes());
    context.update(&stored.password);
    Some(hmac::Key::new(hmac::HMAC_SHA256, context.sign().as_ref()))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use prost::Message;
    use tailwater_api::authpb;
    use tailwater_model::AuthFacts;

    use super::*;

    const TTL: u64 = 1000;
    const HOUR: u64 = 3_600_000;

    fn process() -> SimpleTokens {
        SimpleTokens::new(TTL, TokenClock::default())
    }

    /// A clock reading on a machine that booted in 1970, so that both clocks agree.
    fn moment(ms: u64) -> Moment {
        Moment { wall_ms: ms, steady_ms: ms }
    }

    fn rules(secret: &'static str, users: &[(&str, &str)]) -> Auth {
        let user = |(name, password): &(&str, &str)| {
            let user = authpb::User { name: (*name).into(), password: (*password).into(), ..Default::default() };
            Bytes::from(user.encode_to_vec())
        };
        let users = users.iter().map(user).collect();
        Auth::from_facts(&AuthFacts {
            enabled: true,
            revision: 3,
            users,
            roles: vec![],
            token_secret: secret.into(),
            is_redacted: false,
        })
    }

    #[test]
    fn any_process_with_the_secret_can_verify_a_token() {
        let rules_here = rules("s", &[("u", "hash"), ("v", "hash")]);
        let token = process().assign(&rules_here, "u", moment(5000)).expect("made");
        let elsewhere = process();
        assert_eq!(elsewhere.user(&rules_here, &token, moment(5900)).as_deref(), Some("u"));
        for changed in
            [rules("t", &[("u", "hash")]), rules("s", &[("u", "new")]), rules("s", &[]), rules("", &[("u", "hash")])]
        {
            assert_eq!(elsewhere.user(&changed, &token, moment(5900)), None);
        }
        assert_eq!(elsewhere.assign(&rules_here, "stranger", moment(0)), None);
    }

    /// User management tools send password hashes, and set the same hash again to end all sessions of a user.
    #[test]
    fn setting_the_same_hash_again_invalidates_tokens() {
        let at = |revision, password_revision| {
            let user = authpb::User { name: "u".into(), password_revision, ..Default::default() };
            let users = vec![Bytes::from(user.encode_to_vec())];
            Auth::from_facts(&AuthFacts {
                enabled: true,
                revision,
                users,
                roles: vec![],
                token_secret: "s".into(),
                is_redacted: false,
            })
        };
        let tokens = process();
        let token = tokens.assign(&at(7, 7), "u", moment(5000)).expect("made");
        for (revision, password_revision, is_taken) in [(7, 7, true), (9, 7, true), (9, 0, true), (9, 8, false)] {
            let found = tokens.user(&at(revision, password_revision), &token, moment(5000));
            assert_eq!(found.is_some(), is_taken, "{revision}, {password_revision}");
        }
    }

    #[test]
    fn a_modified_token_is_rejected() {
        let rules = rules("s", &[("u", "hash"), ("t", "hash")]);
        let tokens = process();
        let token = tokens.assign(&rules, "u", moment(5000)).expect("made");
        for at in 0..token.len() {
            let mut bytes = token.clone().into_bytes();
            bytes[at] = if bytes[at] == b'A' { b'B' } else { b'A' };
            let changed = String::from_utf8(bytes).expect("letters");
            assert_eq!(tokens.user(&rules, &changed, moment(5000)), None, "{changed}");
        }
        for bad in ["", ".", "tw1.", "tw1..", "abcdefghijklmnop.17", "tw1.AAAA.AAAA", &token[1..], &format!("{token}A")]
        {
            assert_eq!(tokens.user(&rules, bad, moment(5000)), None, "{bad}");
        }
    }

    #[test]
    fn a_token_lives_as_long_as_it_is_used() {
        let rules = rules("s", &[("u", "hash")]);
        let (maker, other) = (process(), process());
        let token = maker.assign(&rules, "u", moment(5000)).expect("made");
        for now in [5000, 5999, 6998, 7900] {
            assert!(other.user(&rules, &token, moment(now)).is_some(), "{now}");
        }
        for now in [8900, 8901, 20_000] {
            assert_eq!(other.user(&rules, &token, moment(now)), None, "{now}");
        }
        assert_eq!(maker.user(&rules, &token, moment(6000)), None, "nobody has used it here");
    }

    #[test]
    fn uses_at_another_node_count_only_if_the_token_never_expired() {
        let rules = rules("s", &[("u", "hash")]);
        let now = HOUR;
        for (is_issuer, span_ms, pause_ms, ago_ms, is_taken) in [
            (true, now - TTL + 1, TTL - 1, 0, true),
            (true, now - TTL, 0, 0, false),
            (true, now, TTL, 0, false),
            (true, now, 0, TTL - 1, true),
            (true, now, 0, TTL, false),
            (false, now - TTL + 1, 0, 0, true),
            (false, now - TTL, 0, 0, false),
        ] {
            let (issuer, other) = (process(), process());
            let token = issuer.assign(&rules, "u", moment(0)).expect("made");
            let tokens = if is_issuer { issuer } else { other };
            tokens.extend(&rules, &token, TokenUse { span_ms, pause_ms }, ago_ms, moment(now));
            let user = tokens.user(&rules, &token, moment(now));
            assert_eq!(user.is_some(), is_taken, "{is_issuer}, {span_ms}, {pause_ms}, {ago_ms}");
        }
    }

    /// A process that has just started, or that the client has never called, knows only the issue time.
    #[test]
    fn an_unseen_token_is_refused_one_ttl_after_it_was_issued() {
        let rules = rules("s", &[("u", "hash")]);
        let token = process().assign(&rules, "u", moment(HOUR)).expect("made");
        for (now, is_taken) in [(HOUR + TTL - 1, true), (HOUR + TTL, false), (HOUR - TTL, false)] {
            let other = process();
            for _ in 0..2 {
                assert_eq!(other.user(&rules, &token, moment(now)).is_some(), is_taken, "{now}");
            }
        }
    }

    /// Members of 0.6.0 issue tokens by their own clocks.
    #[test]
    fn without_the_members_time_clocks_may_differ_by_an_hour() {
        let rules = rules("s", &[("u", "hash")]);
        let now = 10 * HOUR;
        for (made, is_taken) in
            [(now + HOUR, true), (now - HOUR, true), (now + HOUR + TTL, false), (now - HOUR - TTL, false)]
        {
            let (token, other) = (process().assign(&rules, "u", moment(made)).expect("made"), process());
            other.clock.set(None);
            assert_eq!(other.user(&rules, &token, moment(now)).is_some(), is_taken, "{made}");
        }
    }

    #[test]
    fn a_clock_correction_does_not_expire_tokens() {
        let rules = rules("s", &[("u", "hash")]);
        let tokens = process();
        let token = tokens.assign(&rules, "u", Moment { wall_ms: 900_000, steady_ms: 0 }).expect("made");
        for (wall_ms, steady_ms, is_taken) in [(900, 900, true), (900_000_000, 1800, true), (900_000_000, 2800, false)]
        {
            let taken = tokens.user(&rules, &token, Moment { wall_ms, steady_ms });
            assert_eq!(taken.is_some(), is_taken, "{wall_ms}, {steady_ms}");
        }
    }

    #[test]
    fn the_number_of_tracked_tokens_is_bounded() {
        let tokens = process();
        for count in 0..=SEEN_MAX {
            let mut signature = [0; 32];
            signature[..8].copy_from_slice(&count.to_be_bytes());
            assert!(tokens.is_alive(signature, 5000, moment(5000)));
        }
        assert_eq!(tokens.seen.lock().len(), SEEN_MAX);
        assert!(tokens.is_alive([1; 32], 5500, moment(6400)) && !tokens.is_alive([1; 32], 5500, moment(6500)));
        let later = 5000 + 2 * TTL;
        assert!(tokens.is_alive([1; 32], later, moment(later)));
        assert_eq!(tokens.seen.lock().len(), 1);
    }
}
