//! What identifies a client: its [`Credentials`], passwords, and both kinds of token.
//!
//! Nothing here needs an API server. The server checks each call with these parts, in `server/authorize.rs`.

use std::sync::Arc;

use http::{HeaderValue, request};
use tailwater_api::grpc::RESTORING;
use tailwater_model::{AuthFacts, Stages};
use tailwater_plane::route::Step;
use tailwater_rpc::identity::{certificate_name, token_of};
use tailwater_rpc::origin::{Origin, Via};
use tailwater_rpc::token_use::TokenUse;
use tailwater_state::Auth;
use tokio::time::Instant;

mod audit_notes;
mod clock;
mod config;
mod delegated_auth;
mod delegated_jwts;
pub(crate) mod fuzzing;
mod jwt;
mod password;
mod refusals;
mod secret;
mod simple;
mod token;
mod verified;

pub(crate) use audit_notes::AuditNotes;
pub use clock::TokenClock;
pub use config::{AuthConfig, AuthConfigError, TokenConfig};
pub use delegated_auth::{AuthDelegate, AuthTeller, LoginForwarder};
pub use delegated_jwts::DelegatedJwts;
pub use jwt::JwtConfig;
pub(crate) use password::Passwords;
pub(crate) use secret::{LOGINS_MAX, choose_secret, new_secret};
pub(crate) use token::{Tokens, millis, wall_ms};

/// The credentials that a client sends with a call, and other context that each step of the call needs.
#[derive(Clone, Debug, Default)]
pub struct Credentials {
    pub(crate) token: Option<HeaderValue>,
    /// What the forwarding node has last said about the token, and when.
    pub(crate) token_use: Option<(TokenUse, Instant)>,
    pub(crate) common_name: Option<Arc<str>>,
    pub(crate) origin: Origin,
    pub(crate) stages: Stages,
    pub(crate) notes: Option<Arc<AuditNotes>>,
    /// Set if a gateway has given the write a request ID.
    pub(crate) step: Option<Box<Step>>,
    /// Whether the call has the header [`RESTORING`].
    pub(crate) is_restoring: bool,
}

impl Credentials {
    /// Reads a request's credentials: the token, from either of etcd's two headers, and the certificate's common name.
    pub fn of(head: &request::Parts) -> Self {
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
            is_restoring: head.headers.keys().any(|name| name.as_str() == RESTORING),
        }
    }

    /// Takes what a request on a stream says about the token, if a node has opened the stream.
    pub(crate) fn on_token_use(&mut self, told: TokenUse) {
        if self.origin.via != Via::Direct {
            self.token_use = Some((told, Instant::now()));
        }
    }

    /// The user name from the client's certificate.
    pub fn common_name(&self) -> Option<&str> {
        self.common_name.as_deref()
    }
}

/// A decoded snapshot of the auth state.
pub(crate) struct AuthView {
    pub(crate) facts: Arc<AuthFacts>,
    pub(crate) rules: Auth,
}

impl AuthView {
    pub(crate) fn of(facts: Arc<AuthFacts>) -> Self {
        Self { rules: Auth::from_facts(&facts), facts }
    }

    pub(crate) fn followed_by(&self, facts: Arc<AuthFacts>) -> Self {
        Self { rules: self.rules.followed_by(&facts), facts }
    }

    /// Whether both views show the same auth state.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.facts, &other.facts)
    }
}

#[cfg(test)]
mod tests {
    use tailwater_rpc::identity::PeerIdentity;

    use tailwater_rpc::identity::TOKEN;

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
