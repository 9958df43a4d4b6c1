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

use http::{HeaderValue, request};
use tailwater_api::write::Caller;
use tailwater_api::write::command::Command;
use tailwater_model::{AuthFacts, Stages};
use tailwater_plane::route::Step;
use tailwater_state::{Auth, AuthError};
use tokio::time::Instant;
use tailwater_rpc::identity::{TOKEN, certificate_name, token_of};
use tailwater_rpc::methods::{Access, Method};
use tailwater_rpc::origin::{Origin, ShownCertificate, Via};
use tailwater_rpc::status::Fault;
use tailwater_rpc::token_use::{TokenKey, TokenUse};

use crate::server::ApiServer;
use crate::auth::AuditNotes;

mod clock;
mod config;
mod delegated_auth;
mod delegated_jwts;
pub(crate) mod fuzzing;
mod jwt;
mod password;
mod refusals;
mod service;
mod simple;
mod token;

pub use clock::TokenClock;
pub use config::{AuthConfig, AuthConfigError, TokenConfig};
pub use delegated_auth::{AuthDelegate, AuthTeller, LoginForwarder};
pub use delegated_jwts::DelegatedJwts;
pub use jwt::JwtConfig;
pub(crate) use password::Passwords;
pub(crate) use service::is_stale;
pub(crate) use token::{Tokens, millis};

/// The credentials that a client sends with a call, and other context that each step of the call needs.
#[derive(Clone, Debug, Default)]
pub(crate) struct Credentials {
    token: Option<HeaderValue>,
    /// What the forwarding node has last said about the token, and when.
    token_use: Option<(TokenUse, Instant)>,
    common_name: Option<Arc<str>>,
    pub(crate) origin: Origin,
    pub(crate) stages: Stages,
    pub(crate) notes: Option<Arc<AuditNotes>>,
    /// Set if a gateway has given the write a request ID.
    pub(crate) step: Option<Box<Step>>,
}

impl Credentials {
    /// Reads a request's credentials: the token, from either of etcd's two headers, and the certificate's common name.
    pub(crate) fn of(head: &request::Parts) -> Self {
        Self::with_origin(head, Origin::default())
    }

    #[inline]
    pub(crate) fn with_origin(head: &request::Parts, origin: Origin) -> Self {
        let token = token_of(&head.headers).cloned();
        let token_use =
            if token.is_some() && origin.via == Via::Forwarded { TokenUse::told(&head.headers) } else { None };
        Self {
            token,
            token_use: token_use.map(|told| (told, Instant::now())),
            common_name: certificate_name(head),
            origin,
            stages: Stages::default(),
            notes: None,
            step: head.extensions.get().copied().map(Box::new),
        }
    }

    /// Takes what a request on a stream says about the token, if a node has opened the stream.
    pub(crate) fn on_token_use(&mut self, told: TokenUse) {
        if self.origin.via != Via::Direct {
            self.token_use = Some((told, Instant::now()));
        }
    }

    /// The user name from the client's certificate.
    pub(crate) fn common_name(&self) -> Option<&str> {
        self.common_name.as_deref()
    }
}

/// A decoded snapshot of the auth state.
pub(crate) struct AuthView {
    facts: Arc<AuthFacts>,
    pub(crate) rules: Auth,
}

impl AuthView {
    pub(crate) fn of(facts: Arc<AuthFacts>) -> Self {
        Self { rules: Auth::from_facts(&facts), facts }
    }

    fn followed_by(&self, facts: Arc<AuthFacts>) -> Self {
        Self { rules: self.rules.followed_by(&facts), facts }
    }

    /// Whether both views show the same auth state.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.facts, &other.facts)
    }
}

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
        let known = |user: &Arc<str>| Caller { user: user.to_string(), auth_revision: rules.revision() };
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

    /// Adds a token for a client that authenticated by certificate, so that its call can be forwarded to a replica
    /// that is too old for [forwarded](tailwater_rpc::forwarded) names. A waiting call gets none, because a token can
    /// become outdated on its way.
    pub(crate) fn add_token_for_certificate(&self, head: &mut request::Parts) {
        let credentials = Credentials::of(head);
        let view = self.auth();
        if let (None, Some(user)) = (credentials.token, credentials.common_name)
            && view.rules.is_enabled()
            && head.extensions.get::<ShownCertificate>().is_none()
            && let Ok(token) = self.tokens().assign(&view.rules, &user)
            && let Ok(token) = HeaderValue::try_from(token)
        {
            head.headers.insert(TOKEN, token);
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
}

#[cfg(test)]
mod tests {
    use tailwater_rpc::identity::PeerIdentity;

    use super::*;

    fn credentials(headers: &[(&'static str, &'static str)], common_name: Option<&str>) -> Credentials {
        let mut request = http::Request::new(());
        for (name, value) in headers {
            request.headers_mut().insert(*name, HeaderValue::from_static(value));
        }
        request.extensions_mut().insert(PeerIdentity { common_name: common_name.map(Arc::from) });
        Credentials::of(&request.into_parts().0)
    }

    #[test]
    fn the_token_is_read_from_either_header() {
        let token = |headers| credentials(headers, None).token;
        assert_eq!(token(&[]), None);
        assert_eq!(token(&[("authorization", "b")]).expect("there"), "b");
        assert_eq!(token(&[("authorization", "b"), ("token", "a")]).expect("there"), "a");
    }

    #[test]
    fn only_a_node_can_report_uses_of_a_token() {
        for (via, is_believed) in [(Via::Direct, false), (Via::Forwarded, true)] {
            let call = http::Request::builder().header(TOKEN, "t").header("tailwater-remote", "use:9:0").body(());
            let head = call.expect("valid headers").into_parts().0;
            let mut credentials = Credentials::with_origin(&head, Origin { via, ..Origin::default() });
            assert_eq!(credentials.token_use.take().is_some(), is_believed);
            credentials.on_token_use(TokenUse::default());
            assert_eq!(credentials.token_use.is_some(), is_believed);
        }
    }

    /// CVE-2018-16886: a proxy's certificate authenticated every client of that proxy.
    #[test]
    fn a_proxy_certificate_does_not_identify_a_user() {
        assert_eq!(credentials(&[], Some("u")).common_name.as_deref(), Some("u"));
        assert_eq!(credentials(&[("grpcgateway-accept", "*/*")], Some("u")).common_name, None);
        assert_eq!(credentials(&[], None).common_name, None);
    }
}
