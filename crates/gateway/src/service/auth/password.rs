//! Hashes and verifies passwords off the serving threads, with limited concurrency.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use parking_lot::Mutex;
use tailwater_model::fair::Flow;

use crate::service::tenants::Turns;
use crate::wire::status::{Code, Fault};

/// bcrypt ignores bytes beyond this length, and etcd rejects longer passwords.
const PASSWORD_BYTES_MAX: usize = 72;
const REMEMBERED_MAX: usize = 4096;

/// Hashes and verifies passwords. Each operation takes a tenth of a second of CPU time, and any client can trigger one.
/// Running more than a few at a time would slow down everything else.
#[derive(Clone)]
pub(crate) struct Passwords {
    cost: Arc<AtomicU32>,
    turns: Turns,
    /// Maps each stored hash to a keyed hash of the password that last matched it. Neither the keyed hash nor the key
    /// leaves this process.
    remembered: Arc<(hmac::Key, Mutex<BTreeMap<String, hmac::Tag>>)>,
}

impl Passwords {
    /// Uses the given bcrypt cost. Up to `at_once` operations run concurrently, and the rest wait their turn.
    pub(crate) fn new(cost: u32, at_once: usize) -> Self {
        let key = hmac::Key::generate(hmac::HMAC_SHA256, &aws_lc_rs::rand::SystemRandom::new())
            .expect("the system has random numbers");
        Self { cost: Arc::new(cost.into()), turns: Turns::new(at_once), remembered: Arc::new((key, Mutex::default())) }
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
        let check = move || {
            let (key, tags) = &*remembered;
            let known = tags.lock().get(&hash).copied();
            let fits = known.is_some_and(|tag| hmac::verify(key, password.as_bytes(), tag.as_ref()).is_ok())
                || bcrypt::verify(&password, &hash).unwrap_or(false);
            let mut tags = tags.lock();
            if fits && tags.insert(hash, hmac::sign(key, password.as_bytes())).is_none() && tags.len() > REMEMBERED_MAX
            {
                tags.clear();
            }
            fits
        };
        self.run(flow, check).await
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
}
