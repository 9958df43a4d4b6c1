//! Auth settings.

use std::time::Duration;

use super::jwt::{JwtConfig, JwtTokens};
use super::simple::SimpleTokens;
use super::{Passwords, TokenClock, Tokens};

/// etcd's default bcrypt cost. Also used if the configured cost is out of range.
const BCRYPT_COST_DEFAULT: u32 = 10;
const BCRYPT_COSTS: std::ops::RangeInclusive<u32> = 4..=31;
/// The default token TTL. Also used if the configured TTL is zero.
const TOKEN_TTL_DEFAULT: Duration = Duration::from_secs(300);

/// How clients authenticate.
#[derive(Clone, Debug)]
pub struct AuthConfig {
    /// The type of token that a login returns. Default: simple tokens.
    pub token: TokenConfig,
    /// The bcrypt cost of password hashes, from 4 to 31. Other values are treated as 10. Default 10.
    pub bcrypt_cost: u32,
    /// The clock of simple tokens. The node keeps it in step with the members. Default: this machine's.
    pub clock: TokenClock,
}

/// The supported token types.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenConfig {
    /// No tokens. Clients can only authenticate by certificate.
    None,
    /// Tokens signed with the cluster's secret. They expire this long after their last use. Zero means 300 s.
    Simple(Duration),
    /// Tokens signed with a key that the operator provides.
    Jwt(JwtConfig),
}

impl Default for AuthConfig {
    fn default() -> Self {
        Self {
            token: TokenConfig::Simple(TOKEN_TTL_DEFAULT),
            bcrypt_cost: BCRYPT_COST_DEFAULT,
            clock: TokenClock::default(),
        }
    }
}

/// The token keys are unusable. The message gives the reason.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("auth: {0}")]
pub struct AuthConfigError(String);

impl AuthConfig {
    /// Parses the keys that sign and verify tokens.
    ///
    /// # Errors
    /// See [`AuthConfigError`].
    pub(crate) fn tokens(&self) -> Result<Tokens, AuthConfigError> {
        match &self.token {
            TokenConfig::None => Ok(Tokens::None),
            TokenConfig::Simple(_) => {
                let ttl_ms = u64::try_from(self.simple_ttl().as_millis()).unwrap_or(u64::MAX);
                Ok(Tokens::Simple(SimpleTokens::new(ttl_ms, self.clock.clone())))
            }
            TokenConfig::Jwt(config) => {
                JwtTokens::new(config).map(|tokens| Tokens::Jwt(Box::new(tokens))).map_err(AuthConfigError)
            }
        }
    }

    /// Checks that the token keys are usable.
    ///
    /// # Errors
    /// See [`AuthConfigError`].
    pub fn validate(&self) -> Result<(), AuthConfigError> {
        self.tokens().map(drop)
    }

    /// Returns the lifetime of simple tokens, or its default if this node uses none.
    #[must_use]
    pub fn simple_ttl(&self) -> Duration {
        match self.token {
            TokenConfig::Simple(ttl) if !ttl.is_zero() => ttl,
            _ => TOKEN_TTL_DEFAULT,
        }
    }

    /// Returns a number that is equal on nodes that accept each other's JWTs, or `None` if this node uses no JWTs.
    #[must_use]
    pub fn jwt_key_id(&self) -> Option<u64> {
        self.jwts().map(|jwts| jwts.key_id())
    }

    pub(super) fn jwts(&self) -> Option<JwtTokens> {
        let TokenConfig::Jwt(config) = &self.token else { return None };
        JwtTokens::new(config).ok()
    }

    /// Returns the bcrypt cost that is used.
    #[must_use]
    pub fn cost(&self) -> u32 {
        if BCRYPT_COSTS.contains(&self.bcrypt_cost) { self.bcrypt_cost } else { BCRYPT_COST_DEFAULT }
    }

    pub(crate) fn passwords(&self) -> Passwords {
        let cpus = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        Passwords::new(self.cost(), (cpus / 2).max(1))
    }
}
