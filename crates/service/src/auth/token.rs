//! The kind of token that this process issues and accepts.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use http::HeaderValue;
use tailwater_api::write::Caller;
use tailwater_rpc::status::Fault;
use tailwater_rpc::token_use::TokenUse;
use tailwater_state::{Auth, Authenticated};

use super::DelegatedJwts;
use super::jwt::JwtTokens;
use super::simple::SimpleTokens;

/// Issues and verifies tokens.
pub(crate) enum Tokens {
    /// No token is accepted, and no login succeeds.
    None,
    /// See [`SimpleTokens`].
    Simple(SimpleTokens),
    /// See [`JwtTokens`].
    Jwt(Box<JwtTokens>),
    /// See [`DelegatedJwts`].
    Delegated(DelegatedJwts),
}

impl Tokens {
    /// Issues a token for an authenticated user.
    ///
    /// # Errors
    /// Fails with `AuthFailed` if the user has since been deleted, and with `VerifyOnly` if there is no signing key.
    pub(crate) fn assign(&self, rules: &Auth, user: &str) -> Result<String, Fault> {
        match self {
            Self::None => Err(Fault::AuthFailed),
            Self::Simple(tokens) => tokens.assign(rules, user, tokens.now()).ok_or(Fault::AuthFailed),
            Self::Jwt(tokens) => tokens.assign(user, rules.revision(), wall_ms() / 1000).ok_or(Fault::VerifyOnly),
            Self::Delegated(_) => Err(Fault::VerifyOnly),
        }
    }

    /// Returns the token's user. A "Bearer " prefix is ignored.
    pub(crate) fn caller(&self, rules: &Auth, token: &HeaderValue) -> Option<Caller> {
        let token = text_of(token)?;
        match self {
            Self::None => None,
            Self::Jwt(tokens) => tokens.caller(token, wall_ms() / 1000),
            Self::Delegated(tokens) => tokens.caller(token),
            Self::Simple(tokens) => {
                let user = tokens.user(rules, token, tokens.now())?;
                Some(Caller { user, auth_revision: rules.revision(), is_restoring: false })
            }
        }
    }

    /// Counts the `uses` of a simple token, which were reported this long `ago`.
    pub(crate) fn extend(&self, rules: &Auth, token: &HeaderValue, uses: TokenUse, ago: Duration) {
        if let (Self::Simple(tokens), Some(token)) = (self, text_of(token)) {
            tokens.extend(rules, token, uses, millis(ago), tokens.now());
        }
    }

    /// Returns a token for a client that another node has authenticated.
    ///
    /// # Errors
    /// See [`Tokens::assign`].
    pub(crate) fn take_over(&self, rules: &Auth, authenticated: Authenticated) -> Result<String, Fault> {
        match self {
            Self::Simple(_) | Self::Delegated(_) => {
                self.learn(&authenticated);
                Ok(authenticated.token)
            }
            // The JWT key comes from the operator, not from the auth state, so this node signs the token itself.
            Self::Jwt(_) | Self::None => self.assign(rules, &authenticated.user),
        }
    }

    /// Returns the token as a string if it still has to be verified by another node.
    pub(crate) fn unknown(&self, rules: &Auth, token: &HeaderValue) -> Option<String> {
        let token = text_of(token)?;
        let is_unknown = match self {
            Self::Simple(tokens) => tokens.is_unknown(rules, token),
            Self::Delegated(tokens) => rules.is_enabled() && tokens.is_unknown(token, wall_ms() / 1000),
            Self::Jwt(_) | Self::None => false,
        };
        is_unknown.then(|| token.to_owned())
    }

    /// Caches a token that another node has verified.
    pub(crate) fn learn(&self, authenticated: &Authenticated) {
        match self {
            Self::Simple(tokens) => tokens.learn(authenticated, tokens.now()),
            Self::Delegated(tokens) => tokens.learn(authenticated),
            Self::Jwt(_) | Self::None => {}
        }
    }

    /// Takes on the settings of `wanted`, and keeps what is known about the clients' tokens. Returns `false` if
    /// `wanted` must replace `self` instead.
    pub(crate) fn try_become(&self, wanted: &Self) -> bool {
        match (self, wanted) {
            (Self::Simple(tokens), Self::Simple(wanted)) => {
                tokens.set_ttl_ms(wanted.ttl_ms());
                true
            }
            (Self::Delegated(tokens), Self::Delegated(wanted)) if tokens.key_ids == wanted.key_ids => true,
            (Self::Delegated(tokens), Self::Delegated(wanted)) => {
                wanted.copy_from(tokens);
                false
            }
            _ => false,
        }
    }

    /// Whether a token names the auth revision of its login, and so ends with any change of users or roles, as in etcd.
    pub(crate) fn name_revisions(&self) -> bool {
        matches!(self, Self::Jwt(_) | Self::Delegated(_))
    }

    /// Whether only a member can issue tokens.
    pub(crate) fn is_delegated(&self) -> bool {
        matches!(self, Self::Delegated(_))
    }

    /// Whether tokens are signed with the secret in the auth state.
    pub(crate) fn needs_secret(&self) -> bool {
        matches!(self, Self::Simple(_))
    }
}

/// The current Unix time, in milliseconds.
pub(crate) fn wall_ms() -> u64 {
    millis(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default())
}

pub(crate) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn text_of(token: &HeaderValue) -> Option<&str> {
    let token = token.to_str().ok()?;
    Some(token.strip_prefix("Bearer ").unwrap_or(token))
}
