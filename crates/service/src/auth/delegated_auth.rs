//! Delegated auth: lets one node authenticate clients for another. Instead of the password hashes and the token secret,
//! a fanout has redacted secrets, which change whenever the real ones do ([`Auth::without_secrets`]). The fanout
//! forwards logins to a node that has the secrets, and asks that node to verify each new token once. The result is
//! valid until the user's redacted secrets change.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tailwater_model::fair::Flow;
use tailwater_model::{AuthFacts, Position};
use tailwater_plane::Plane;
use tailwater_rpc::status::{Code, Fault};
use tailwater_state::{Auth, Authenticated, Shown};
use tokio::time::Instant;

use super::delegated_jwts::Validity;
use super::jwt::JwtTokens;
use super::secret::{LOGINS_MAX, choose_secret};
use super::token::wall_ms;
use super::{AuthConfig, Passwords, TokenClock, simple};

/// Polling interval while waiting for the auth state to reach a position.
const PAUSE: Duration = Duration::from_millis(10);

/// Asks a node that has the auth secrets to identify a client, using a state at least as recent as this node's. Returns
/// `None` if the credentials are invalid.
pub type LoginForwarder =
    Box<dyn Fn(Shown) -> Pin<Box<dyn Future<Output = Result<Option<Authenticated>, Fault>> + Send>> + Send + Sync>;

/// Returns this process's auth state and its position, or `None` if there is no state yet.
pub type AuthTeller = Box<dyn Fn() -> Option<(Position, AuthFacts)> + Send + Sync>;

/// Authenticates clients on behalf of other nodes. It needs no API server, because some members have none.
pub struct AuthDelegate {
    state: AuthTeller,
    passwords: Passwords,
    jwts: Option<Arc<JwtTokens>>,
    clock: TokenClock,
    write_plane: Arc<dyn Plane>,
    /// How long to wait for the auth state to reach a position.
    patience: Duration,
    /// The most recent auth state, in both raw and decoded form. Cached because there may be many users and many
    /// requests.
    last: Mutex<Option<(AuthFacts, Arc<Auth>)>>,
}

impl AuthDelegate {
    /// Creates an `AuthDelegate` that gets the auth state from `state`.
    #[must_use]
    pub fn new(config: &AuthConfig, state: AuthTeller, write_plane: Arc<dyn Plane>, patience: Duration) -> Self {
        let jwts = config.jwts().map(Arc::new);
        let clock = config.clock.clone();
        Self { state, passwords: config.passwords(), jwts, clock, write_plane, patience, last: Mutex::default() }
    }

    /// Identifies the user. Returns `None` if the token, user name or password is invalid.
    ///
    /// # Errors
    /// Fails if this node doesn't reach position `at` in time, or doesn't have the secrets.
    pub async fn check(&self, mut at: Position, shown: Shown) -> Result<Option<Authenticated>, Fault> {
        for _ in 0..LOGINS_MAX {
            let rules = self.rules(at).await?;
            let found = match &shown {
                _ if !rules.is_enabled() => None,
                Shown::Token(token) => simple::signer(&rules, token).map(|user| (user, token.clone())),
                Shown::Password { name, password } => {
                    if !self.fits(&rules, name, password).await? {
                        return Ok(None);
                    }
                    if rules.token_secret().is_empty() {
                        at = choose_secret(&*self.write_plane).await?;
                        continue;
                    }
                    simple::make(&rules, name, self.clock.now_ms()).map(|token| (name.clone(), token))
                }
            };
            return Ok(found.and_then(|(user, token)| {
                let redacted_secret = rules.redacted_secret(&user)?;
                Some(Authenticated { user, token, redacted_secret })
            }));
        }
        Err(Fault::AuthOldRevision)
    }

    /// Like [`AuthDelegate::check`], but issues or verifies a JWT with this node's key.
    ///
    /// # Errors
    /// Also fails if this node doesn't have the key that this takes.
    pub async fn check_jwt(&self, at: Position, shown: Shown) -> Result<Option<Authenticated>, Fault> {
        let no_key = || Fault::Other(Code::Unavailable, "tailwater: this member has no --auth-token=jwt".into());
        let jwts = self.jwts.clone().ok_or_else(no_key)?;
        let rules = self.rules(at).await?;
        if let Shown::Password { name, password } = &shown
            && !(rules.is_enabled() && self.fits(&rules, name, password).await?)
        {
            return Ok(None);
        }
        // A signature can take milliseconds, and this thread also carries raft's messages.
        let signing = tokio::task::spawn_blocking(move || {
            let now_ms = wall_ms();
            let (user, token) = match shown {
                Shown::Token(token) => match jwts.caller(&token, now_ms / 1000) {
                    Some(caller) => (caller.user, token),
                    None => return Ok(None),
                },
                Shown::Password { name, .. } => {
                    let token = jwts.assign(&name, rules.revision(), now_ms / 1000).ok_or(Fault::VerifyOnly)?;
                    (name, token)
                }
            };
            let redacted_secret = Validity::of(&token, &jwts, now_ms).to_redacted_secret();
            Ok(Some(Authenticated { user, token, redacted_secret }))
        });
        signing.await.map_err(|_| Fault::Stopped)?
    }

    async fn fits(&self, rules: &Auth, name: &str, password: &str) -> Result<bool, Fault> {
        let Some(user) = rules.user(name) else { return Ok(false) };
        self.passwords.fits(Flow::new(name.as_bytes(), 0), password.to_owned(), user.password.clone()).await
    }

    async fn rules(&self, at: Position) -> Result<Arc<Auth>, Fault> {
        let until = Instant::now() + self.patience;
        loop {
            match (self.state)() {
                Some((position, facts)) if position >= at && !facts.is_redacted => return Ok(self.decoded(facts)),
                Some((position, _)) if position >= at => {
                    return Err(Fault::Other(
                        Code::Unavailable,
                        "tailwater: this node can't verify logins, because it doesn't have the authentication secrets"
                            .into(),
                    ));
                }
                _ if Instant::now() >= until => return Err(Fault::Timeout),
                _ => tokio::time::sleep(PAUSE).await,
            }
        }
    }
}

impl AuthDelegate {
    fn decoded(&self, facts: AuthFacts) -> Arc<Auth> {
        let mut last = self.last.lock();
        let rules = match &*last {
            Some((known, rules)) if *known == facts => return rules.clone(),
            Some((_, rules)) => rules.followed_by(&facts),
            None => Auth::from_facts(&facts),
        };
        last.insert((facts, Arc::new(rules))).1.clone()
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use tailwater_api::authpb;

    use super::super::simple::SimpleTokens;
    use super::*;
    use crate::server::tests::Confirms;

    fn facts(hash: &str, password_revision: u64) -> AuthFacts {
        let user = authpb::User { name: "u".into(), password: hash.into(), password_revision, ..Default::default() };
        let users = vec![user.encode_to_vec().into()];
        AuthFacts { enabled: true, revision: 9, users, token_secret: "secret".into(), ..Default::default() }
    }

    fn delegate(facts: AuthFacts) -> AuthDelegate {
        let state = Box::new(move || Some((Position(5), facts.clone())));
        AuthDelegate::new(&AuthConfig::default(), state, Arc::new(Confirms(Arc::default())), Duration::from_millis(20))
    }

    /// Covers the whole flow for a client of a fanout: it logs in and then uses its token.
    #[tokio::test]
    async fn a_node_without_secrets_authenticates_through_a_member() {
        // The hash of "p".
        const HASH: &str = "$2b$04$hW6ZtKMgodMogBqEprvMjOGLZ7ycTV1nd/PFpDOxvyVg70hxH0ym2";
        let whole = facts(HASH, 0);
        let member = delegate(whole.clone());
        let login = |password: &str| Shown::Password { name: "u".into(), password: password.into() };
        assert_eq!(member.check(Position(5), login("q")).await, Ok(None));
        let authenticated =
            member.check(Position(5), login("p")).await.expect("it knows").expect("the password is right");
        let marked = Auth::from_facts(&Auth::without_secrets(&whole));
        let fanout = SimpleTokens::new(60_000, TokenClock::default());
        let now = fanout.now();
        assert!(fanout.is_unknown(&marked, &authenticated.token));
        assert_eq!(fanout.user(&marked, &authenticated.token, now), None);
        let again = member.check(Position(0), Shown::Token(authenticated.token.clone())).await;
        assert_eq!(again, Ok(Some(authenticated.clone())));
        fanout.learn(&authenticated, now);
        assert!(!fanout.is_unknown(&marked, &authenticated.token));
        assert_eq!(fanout.user(&marked, &authenticated.token, now).as_deref(), Some("u"));
        // The same password was set again.
        let changed = Auth::from_facts(&Auth::without_secrets(&facts(HASH, 9)));
        assert_eq!(fanout.user(&changed, &authenticated.token, now), None);
        let forged = Shown::Token(authenticated.token.replace("tw1.A", "tw1.B"));
        assert_eq!(member.check(Position(0), forged).await, Ok(None));
    }

    #[tokio::test]
    async fn a_delegated_check_fails_if_the_state_lags_or_has_no_secrets() {
        let token = || Shown::Token("t".into());
        assert_eq!(delegate(facts("h", 0)).check(Position(6), token()).await, Err(Fault::Timeout));
        let marked = delegate(Auth::without_secrets(&facts("h", 0)));
        assert!(marked.check(Position(5), token()).await.is_err());
    }
}
