//! Hashes and verifies passwords off the serving threads, with limited concurrency.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use parking_lot::Mutex;
use tailwater_model::fair::Flow;
use tailwater_rpc::status::{Code, Fault};
use tokio::time::Instant;

use super::refusals::Refusals;
use crate::turns::Turns;

/// bcrypt ignores bytes beyond this length, and etcd rejects longer passwords.
const PASSWORD_BYTES_MAX: usize = 72;
const MATCHED_MAX: usize = 4096;
/// A wrong password that clients keep repeating costs one run of bcrypt in this time.
const REFUSAL_LIFETIME: Duration = Duration::from_secs(60);
/// It is logged once in this time. bcrypt doesn't limit how often it is refused.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// Hashes and verifies passwords. Each operation takes a tenth of a second of CPU time, and any client can trigger one.
/// Running more than a few at a time would slow down everything else.
#[derive(Clone)]
pub(crate) struct Passwords {
    cost: Arc<AtomicU32>,
    turns: Turns,
    remembered: Arc<Remembered>,
}

/// The results of earlier checks. Passwords are kept as keyed hashes. Neither those nor the key leave this process.
struct Remembered {
    key: hmac::Key,
    /// Maps each stored hash to the password that last matched it.
    matched: Mutex<BTreeMap<String, hmac::Tag>>,
    /// How long bcrypt took to refuse each pair of a stored hash and a password.
    refused: Refusals<Duration>,
    /// The pairs of a user and a password whose refusal was just logged.
    logged: Refusals<()>,
}

enum Checked {
    Matches,
    Refused,
    /// The password was refused earlier, which took this long.
    RefusedBefore(Duration),
}

impl Passwords {
    /// Uses the given bcrypt cost. Up to `at_once` operations run concurrently, and the rest wait their turn.
    pub(crate) fn new(cost: u32, at_once: usize) -> Self {
        let key = hmac::Key::generate(hmac::HMAC_SHA256, &aws_lc_rs::rand::SystemRandom::new())
            .expect("the system has random numbers");
        let (refused, logged) = (Refusals::new(REFUSAL_LIFETIME), Refusals::new(LOG_INTERVAL));
        let remembered = Remembered { key, matched: Mutex::default(), refused, logged };
        Self { cost: Arc::new(cost.into()), turns: Turns::new(at_once), remembered: Arc::new(remembered) }
    }

    pub(crate) fn set_cost(&self, cost: u32) {
        self.cost.store(cost, Ordering::Relaxed);
    }

    /// Hashes a password. The result is base64-encoded, as it is in requests.
    ///
    /// # Errors
    /// Fails if the password is too long.
    pub(crate) async fn hash(&self, password: String) -> Result<String, Fault> {
        if password.len() > PASSWORD_BYTES_MAX {
            let text = format!("bcrypt: password length exceeds {PASSWORD_BYTES_MAX} bytes");
            return Err(Fault::Other(Code::Unknown, text));
        }
        let cost = self.cost.load(Ordering::Relaxed);
        let hashed = self.run(Flow::URGENT, move || bcrypt::hash_with_result(password, cost)).await?;
        match hashed {
            // Use the version prefix that Go's bcrypt writes. The hash itself is the same.
            Ok(parts) => Ok(BASE64.encode(parts.format_for_version(bcrypt::Version::TwoA))),
            Err(error) => Err(Fault::Other(Code::Unknown, error.to_string())),
        }
    }

    /// Whether the password matches the hash. A malformed hash matches no password.
    pub(crate) async fn fits(&self, flow: Flow, password: String, hash: Vec<u8>) -> Result<bool, Fault> {
        let Ok(hash) = String::from_utf8(hash) else { return Ok(false) };
        let remembered = self.remembered.clone();
        // Even a password that matches the cache waits in the queue. Otherwise a correct guess would return at once,
        // and an attacker could cheaply tell from any delay that a guess is wrong.
        match self.run(flow, move || remembered.check(&password, hash)).await? {
            Checked::Matches => Ok(true),
            Checked::Refused => Ok(false),
            Checked::RefusedBefore(took) => {
                // A quick answer would show that someone else has tried this password. The turn has already passed on.
                tokio::time::sleep(took).await;
                Ok(false)
            }
        }
    }

    /// Whether to log a refusal. Every new guess is logged, but not every repetition.
    pub(crate) fn is_news(&self, user: &str, password: &str) -> bool {
        let pair = self.remembered.pair(password, user);
        let is_news = self.remembered.logged.get(&pair).is_none();
        if is_news {
            self.remembered.logged.insert(pair, ());
        }
        is_news
    }

    async fn run<T: Send + 'static>(&self, flow: Flow, work: impl FnOnce() -> T + Send + 'static) -> Result<T, Fault> {
        let permit = self.turns.take(flow).await;
        let work = move || {
            // Hold the permit until the work is done, even if the caller has stopped waiting.
            let _permit = permit;
            work()
        };
        tokio::task::spawn_blocking(work).await.map_err(|_| Fault::Stopped)
    }
}

impl Remembered {
    fn check(&self, password: &str, hash: String) -> Checked {
        let matched = self.matched.lock().get(&hash).copied();
        if matched.is_some_and(|tag| hmac::verify(&self.key, password.as_bytes(), tag.as_ref()).is_ok()) {
            return Checked::Matches;
        }
        let pair = self.pair(password, &hash);
        if let Some(took) = self.refused.get(&pair) {
            return Checked::RefusedBefore(took);
        }
        let began = Instant::now();
        if !bcrypt::verify(password, &hash).unwrap_or(false) {
            self.refused.insert(pair, began.elapsed());
            return Checked::Refused;
        }
        let mut matched = self.matched.lock();
        matched.insert(hash, hmac::sign(&self.key, password.as_bytes()));
        if matched.len() > MATCHED_MAX {
            matched.clear();
        }
        Checked::Matches
    }

    /// A refusal holds for one stored hash, so it ends when the user's password changes.
    fn pair(&self, password: &str, hash: &str) -> [u8; 32] {
        let mut context = hmac::Context::with_key(&self.key);
        context.update(&hash.len().to_be_bytes());
        context.update(hash.as_bytes());
        context.update(password.as_bytes());
        context.sign().as_ref().try_into().expect("SHA-256 has 32 bytes")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn password_hashes_use_etcds_format() {
        let passwords = Passwords::new(4, 1);
        let hash = BASE64.decode(passwords.hash("secret".into()).await.expect("hashed")).expect("base64");
        assert!(hash.starts_with(b"$2a$04$"), "{}", hash.escape_ascii());
        assert_eq!(passwords.fits(Flow(1), "secret".into(), hash.clone()).await, Ok(true));
        assert_eq!(passwords.fits(Flow(1), "Secret".into(), hash).await, Ok(false));
        assert_eq!(passwords.fits(Flow(1), String::new(), Vec::new()).await, Ok(false));
        // Written by etcd 3.6.
        let etcds = b"$2a$04$i3.3gDpyMQyK7PNqAEc5veHaEh1Ll5G9wOnqUCS5rCUg9gKd6cZ4u".to_vec();
        assert_eq!(
            passwords.fits(Flow(1), "secret".into(), etcds.iter().copied().rev().collect()).await,
            Ok(false),
            "a password is remembered for one hash"
        );
        assert_eq!(passwords.fits(Flow(1), "other".into(), etcds).await, Ok(false));
        let longest = "x".repeat(72);
        assert!(passwords.hash(longest.clone()).await.is_ok());
        let text = "bcrypt: password length exceeds 72 bytes";
        assert_eq!(passwords.hash(longest + "x").await, Err(Fault::Other(Code::Unknown, text.into())));
    }

    #[test]
    fn a_wrong_password_is_checked_once_for_each_stored_hash() {
        let remembered = Passwords::new(4, 1).remembered;
        let [old, new] = ["old", "new"].map(|password| bcrypt::hash(password, 4).expect("hashed"));
        assert!(matches!(remembered.check("new", old.clone()), Checked::Refused));
        assert!(matches!(remembered.check("new", old.clone()), Checked::RefusedBefore(_)));
        assert!(matches!(remembered.check("other", old.clone()), Checked::Refused));
        assert!(matches!(remembered.check("old", old), Checked::Matches));
        assert!(matches!(remembered.check("new", new), Checked::Matches));
    }

    #[tokio::test(start_paused = true)]
    async fn each_guess_is_logged_and_its_repetitions_once_a_second() {
        let passwords = Passwords::new(4, 1);
        let logins = [("u", "a"), ("u", "a"), ("u", "b"), ("v", "a")];
        assert_eq!(logins.map(|(user, password)| passwords.is_news(user, password)), [true, false, true, true]);
        tokio::time::advance(LOG_INTERVAL).await;
        assert!(passwords.is_news("u", "a"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_repeated_wrong_password_queues_and_takes_as_long_but_delays_nobody() {
        let (passwords, took) = (Passwords::new(4, 1), Duration::from_secs(10));
        let hash = bcrypt::hash("right", 4).expect("hashed");
        passwords.remembered.refused.insert(passwords.remembered.pair("wrong", &hash), took);
        let log_in = async |password: &str| {
            let fits = passwords.fits(Flow(1), password.into(), hash.clone().into()).await;
            (fits, Instant::now())
        };
        let turn = passwords.turns.take(Flow(2)).await;
        let end_turn = async {
            tokio::time::sleep(2 * took).await;
            drop(turn);
            Instant::now()
        };
        let (wrong, right, free) = tokio::join!(log_in("wrong"), log_in("right"), end_turn);
        assert_eq!((wrong, right), ((Ok(false), free + took), (Ok(true), free)));
    }
}
