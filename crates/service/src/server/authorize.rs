//! Authenticates and authorizes clients.
//!
//! Every process checks clients against its own copy of the auth state, which arrives with the stream of changes (the
//! tail). Credentials are a token or, if the listener requires client certificates, the certificate's common name. The
//! resulting identity is valid as of that copy's position.
//!
//! Writes are checked again when they are applied, so rejecting them here only keeps them out of the raft log. The
//! local state may not yet include a permission that was granted through another node. So before it rejects a write,
//! the node catches up with the leader (a barrier) and checks a second time.

use std::sync::Arc;

use http::HeaderValue;
use tailwater_api::write::{Caller, command::Command};
use tailwater_rpc::methods::{Access, Method};
use tailwater_rpc::status::{Code, Fault};
use tailwater_rpc::token_use::{TokenKey, TokenUse};
use tailwater_state::{Auth, AuthError, Authenticated, Shown};
use tokio::time::Instant;

use super::ApiServer;
use crate::auth::{AuthView, Credentials, Tokens, wall_ms};

impl ApiServer {
    /// Returns this node's current auth state.
    pub(crate) fn auth(&self) -> Arc<AuthView> {
        let cached = self.auth_view().load();
        if self.is_auth_at(&cached) {
            return Arc::clone(&cached);
        }
        let view = Arc::new(cached.followed_by(self.fanout().snapshot().auth.clone()));
        self.auth_view().store(view.clone());
        view
    }

    /// Whether `view` is still this node's current auth state. This check is cheap.
    pub(crate) fn is_auth_at(&self, view: &AuthView) -> bool {
        self.fanout().is_auth(&view.facts)
    }

    /// Resolves credentials to a user according to `view`. With auth disabled, every caller is anonymous.
    pub(crate) fn identify(&self, view: &AuthView, credentials: &Credentials) -> Result<Caller, Fault> {
        let rules = &view.rules;
        if !rules.is_enabled() {
            return Ok(Caller::default());
        }
        if let Some(token) = &credentials.token {
            return self.holder_of(rules, token, credentials.token_use).ok_or(Fault::InvalidAuthToken);
        }
        let user = credentials.common_name.as_ref();
        let known =
            |user: &Arc<str>| Caller { user: user.to_string(), auth_revision: rules.revision(), is_restoring: false };
        Ok(user.map(known).unwrap_or_default())
    }

    /// Returns the token's user. Uses of a simple token that this node hasn't served [count too](tailwater_rpc::token_use):
    /// those that it was `told` of, and those that it has forwarded.
    fn holder_of(&self, rules: &Auth, token: &HeaderValue, told: Option<(TokenUse, Instant)>) -> Option<Caller> {
        let tokens = self.tokens();
        let Some(key) = TokenKey::of(token.as_bytes()) else { return tokens.caller(rules, token) };
        let caller = tokens.caller(rules, token).or_else(|| {
            let forwarded = self.token_uses().get(key).map(|uses| (uses, Instant::now()));
            for (uses, until) in told.into_iter().chain(forwarded) {
                tokens.extend(rules, token, uses, until.elapsed());
            }
            tokens.caller(rules, token)
        })?;
        self.token_uses().on_accepted(key);
        Some(caller)
    }

    /// Returns `caller` as the leader should get it. The leader refuses a caller from before its last change of users or
    /// roles, whoever that was about. This lifts that rule where it protects nothing. Rights are checked there in any case.
    ///
    /// No change voids a certificate. A new password voids a simple token, so that must have been checked against a state
    /// that `is_settled`: it has all changes from before the call.
    pub(crate) fn for_leader(&self, mut caller: Caller, credentials: &Credentials, is_settled: bool) -> Caller {
        if !caller.user.is_empty() && (credentials.token.is_none() || is_settled && !self.tokens().name_revisions()) {
            caller.auth_revision = u64::MAX;
        }
        caller
    }

    /// Updates a running stream's `caller` after the auth state has changed to `view`.
    pub(crate) fn refresh_caller(&self, view: &AuthView, credentials: &Credentials, caller: &mut Caller) {
        if caller.user.is_empty() {
            // Auth was disabled when the stream began.
            *caller = self.identify(view, credentials).unwrap_or_default();
        } else {
            // The user is already authenticated. Only the current permissions matter.
            caller.auth_revision = view.rules.revision();
        }
    }

    /// Runs `check` against this node's current auth state.
    pub(crate) fn authorize_here(
        &self,
        credentials: &Credentials,
        check: impl Fn(&Auth, &Caller) -> Result<(), AuthError>,
    ) -> Result<(Caller, Arc<AuthView>), Fault> {
        let view = self.auth();
        Ok((self.authorize_by(&view, credentials, check)?, view))
    }

    fn authorize_by(
        &self,
        view: &AuthView,
        credentials: &Credentials,
        check: impl Fn(&Auth, &Caller) -> Result<(), AuthError>,
    ) -> Result<Caller, Fault> {
        let caller = self.identify(view, credentials)?;
        let checked = check(&view.rules, &caller);
        if let Some(notes) = &credentials.notes {
            notes.note_check(&caller.user, checked.is_ok());
        }
        checked?;
        Ok(caller)
    }

    /// Like `authorize_here`, but for use after a wait. The auth state may have changed since the call arrived, so
    /// another node may first have to verify the token.
    pub(crate) async fn authorize_settled(
        &self,
        credentials: &Credentials,
        check: impl Fn(&Auth, &Caller) -> Result<(), AuthError>,
    ) -> Result<(Caller, Arc<AuthView>), Fault> {
        self.learn(credentials).await?;
        self.authorize_here(credentials, check)
    }

    /// Runs `check` against the local auth state. If the check fails, repeats it once the state includes every change
    /// made before this call.
    pub(crate) async fn authorize(
        &self,
        credentials: &Credentials,
        check: impl Fn(&Auth, &Caller) -> Result<(), AuthError>,
    ) -> Result<(Caller, Arc<AuthView>), Fault> {
        let view = self.auth();
        match self.authorize_by(&view, credentials, &check) {
            Err(refused) => {
                // Without a leader, the result of the local check is final.
                match Box::pin(self.settle(false)).await {
                    Ok(()) if !self.auth().is_same(&view) => self.authorize_settled(credentials, check).await,
                    Err(fault) if fault == Fault::disk_stalls() => Err(fault),
                    _ => Err(refused),
                }
            }
            Ok(caller) => Ok((caller, view)),
        }
    }

    /// Issues a token without a login. The simulator uses this, because passwords are checked on other threads.
    #[must_use]
    pub fn issue_token(&self, user: &str) -> Option<String> {
        self.tokens().assign(&self.auth().rules, user).ok()
    }

    /// Checks the permissions needed to call the method at all. The method itself checks any permissions that depend on
    /// the request.
    pub(crate) async fn admit(&self, method: Method, credentials: &Credentials) -> Result<(), Fault> {
        match method.access() {
            Access::Anybody | Access::Own => Ok(()),
            Access::Known => self.require_known(credentials).await,
            Access::Root => self.require_root(credentials).await,
        }
    }

    /// Requires an authenticated client.
    pub(crate) async fn require_known(&self, credentials: &Credentials) -> Result<(), Fault> {
        self.authorize(credentials, Auth::check_known).await.map(drop)
    }

    /// Requires a user with the root role.
    pub(crate) async fn require_root(&self, credentials: &Credentials) -> Result<(), Fault> {
        self.authorize(credentials, Auth::check_root).await.map(drop)
    }

    /// Authorizes a command and returns its caller, who is anonymous if auth is disabled in the local state. Whether
    /// auth is really disabled is checked when the command is applied.
    pub(crate) async fn authorize_command(
        &self,
        credentials: &Credentials,
        command: &Command,
    ) -> Result<(Caller, Arc<AuthView>), Fault> {
        self.authorize(credentials, |rules, caller| rules.check_command(caller, command, &|_| None)).await
    }

    /// Checks that the result of a read may still be returned, since users and roles may have changed since `before`.
    pub(crate) fn recheck(
        &self,
        before: &AuthView,
        credentials: &Credentials,
        check: impl Fn(&Auth, &Caller) -> Result<(), AuthError>,
    ) -> Result<(), Fault> {
        if self.is_auth_at(before) {
            return Ok(());
        }
        self.authorize_here(credentials, check).map(drop)
    }

    /// Asks another node to identify a client, using a state at least as recent as this node's.
    pub(crate) async fn ask_elsewhere(&self, tokens: &Tokens, shown: Shown) -> Result<Option<Authenticated>, Fault> {
        let unserved = || Fault::Other(Code::Unavailable, "tailwater: no known node can check logins".into());
        match tokens {
            Tokens::Delegated(jwts) => (jwts.forwarder)(shown).await,
            _ => self.members().check_login(shown).ok_or_else(unserved)?.await,
        }
    }

    /// Asks another node to verify the client's token, unless this node can verify it or has a cached result. Later
    /// checks use the cache.
    ///
    /// # Errors
    /// Fails if no node is available to verify the token.
    pub(crate) async fn learn(&self, credentials: &Credentials) -> Result<(), Fault> {
        let Some(token) = &credentials.token else { return Ok(()) };
        let Some(token) = self.tokens().unknown(&self.auth().rules, token) else { return Ok(()) };
        // The answer only holds for the kind of token and the keys that were current when it was asked for.
        let tokens = Arc::clone(&self.tokens());
        if let Tokens::Delegated(jwts) = &*tokens {
            return Box::pin(jwts.verify(token, wall_ms() / 1000)).await;
        }
        if let Some(authenticated) = Box::pin(self.ask_elsewhere(&tokens, Shown::Token(token))).await? {
            tokens.learn(&authenticated);
        }
        Ok(())
    }
}
