//! Converts between the configuration and the settings that fanouts and gateways inherit.

use std::time::Duration;

use tailwater_api::tail::Settings;
use tailwater_api::tail::settings::Tokens;
use tailwater_service::auth::{AuthConfig, TokenConfig};

use super::archiving::Archiving;
use crate::Config;
use crate::connections::Keepalive;
use crate::roles::Roles;

impl Config {
    /// Returns this node's values of the settings that can be inherited.
    pub fn settings(&self) -> Settings {
        let tokens = match self.auth.token {
            TokenConfig::None => Tokens::None,
            TokenConfig::Simple(_) => Tokens::Simple,
            TokenConfig::Jwt(_) => Tokens::Jwt,
        };
        Settings {
            request_bytes_max: self.request_bytes_max.try_into().unwrap_or(u32::MAX),
            txn_ops_max: self.txn_ops_max.try_into().unwrap_or(u32::MAX),
            election_timeout_ms: self.election_wait.as_millis().try_into().unwrap_or(u32::MAX),
            progress_interval_ms: self.progress_interval.as_millis().try_into().unwrap_or(u64::MAX),
            progress_pace_us: self.progress_pace.as_micros().try_into().unwrap_or(u64::MAX),
            resumes_quiet_watches: self.resumes_quiet_watches,
            pings_apart_ms: self.keepalive.pings_apart.as_millis().try_into().unwrap_or(u64::MAX),
            reported_version: self.reported_version.clone(),
            tokens: tokens.into(),
            jwt_key_id: self.auth.jwt_key_id().unwrap_or(0),
            token_ttl_seconds: self.auth.simple_ttl().as_secs().try_into().unwrap_or(u32::MAX),
            bcrypt_cost: self.auth.cost(),
            serves_clients: self.roles != Roles::Consensus,
            policy: Some(self.policy()),
            archive: self.archiving.as_ref().map(Archiving::policy),
        }
    }

    /// Returns this configuration with other values for those settings. It gains no JWT key.
    pub fn with_settings(&self, settings: &Settings) -> Self {
        let token = match settings.tokens() {
            Tokens::None => TokenConfig::None,
            Tokens::Simple => TokenConfig::Simple(Duration::from_secs(settings.token_ttl_seconds.into())),
            Tokens::Jwt => self.auth.token.clone(),
        };
        Self {
            request_bytes_max: settings.request_bytes_max as usize,
            txn_ops_max: settings.txn_ops_max as usize,
            election_wait: Duration::from_millis(settings.election_timeout_ms.into()),
            progress_interval: Duration::from_millis(settings.progress_interval_ms),
            progress_pace: Duration::from_micros(settings.progress_pace_us),
            resumes_quiet_watches: settings.resumes_quiet_watches,
            keepalive: Keepalive { pings_apart: Duration::from_millis(settings.pings_apart_ms), ..self.keepalive },
            reported_version: settings.reported_version.clone(),
            auth: AuthConfig { token, bcrypt_cost: settings.bcrypt_cost, clock: self.auth.clock.clone() },
            ..self.clone()
        }
    }
}
