//! The flags that are inherited.

use std::time::Duration;

use tailwater_api::tail::Settings;
use tailwater_api::tail::settings::Tokens;
use tailwater_text::{duration, size};

/// An inherited flag.
#[derive(Clone, Copy, Debug)]
pub(super) struct Flag {
    pub(super) name: &'static str,
    /// Formats the flag's value for people.
    pub(super) value: fn(&Settings) -> String,
}

pub(super) const REQUEST_BYTES: Flag =
    Flag { name: "max-request-bytes", value: |it| size::exact(it.request_bytes_max as usize) };
pub(super) const TXN_OPS: Flag = Flag { name: "max-txn-ops", value: |it| it.txn_ops_max.to_string() };
pub(super) const ELECTION_TIMEOUT: Flag =
    Flag { name: "election-timeout", value: |it| millis(it.election_timeout_ms.into()) };
pub(super) const PROGRESS_INTERVAL: Flag =
    Flag { name: "watch-progress-notify-interval", value: |it| millis(it.progress_interval_ms) };
pub(super) const PROGRESS_PACE: Flag =
    Flag { name: "watch-progress-pace", value: |it| duration::format(Duration::from_micros(it.progress_pace_us)) };
pub(super) const QUIET_WATCHES: Flag =
    Flag { name: "resume-quiet-watches", value: |it| it.resumes_quiet_watches.to_string() };
pub(super) const PINGS_APART: Flag = Flag { name: "grpc-keepalive-min-time", value: |it| millis(it.pings_apart_ms) };
pub(super) const VERSION: Flag = Flag { name: "reported-version", value: |it| it.reported_version.clone() };
pub(super) const TOKENS: Flag = Flag { name: "auth-token", value: tokens };
pub(super) const TOKEN_TTL: Flag =
    Flag { name: "auth-token-ttl", value: |it| millis(u64::from(it.token_ttl_seconds) * 1000) };
pub(super) const BCRYPT_COST: Flag = Flag { name: "bcrypt-cost", value: |it| it.bcrypt_cost.to_string() };

pub(super) const ALL: [Flag; 11] = [
    REQUEST_BYTES,
    TXN_OPS,
    ELECTION_TIMEOUT,
    PROGRESS_INTERVAL,
    PROGRESS_PACE,
    QUIET_WATCHES,
    PINGS_APART,
    VERSION,
    TOKENS,
    TOKEN_TTL,
    BCRYPT_COST,
];

/// Returns `--NAME=VALUE` for each flag that has a new value.
pub(super) fn changed(before: &Settings, now: &Settings) -> Vec<String> {
    let changed = ALL.iter().filter(|flag| (flag.value)(before) != (flag.value)(now));
    changed.map(|flag| format!("--{}={}", flag.name, (flag.value)(now))).collect()
}

fn millis(count: u64) -> String {
    duration::format(Duration::from_millis(count))
}

fn tokens(settings: &Settings) -> String {
    match (settings.tokens(), settings.jwt_key_id) {
        (Tokens::None, _) => "none".into(),
        (Tokens::Simple, _) => "simple".into(),
        (Tokens::Jwt, 0) => "jwt".into(),
        (Tokens::Jwt, key_id) => format!("jwt with key {key_id:016x}"),
    }
}
