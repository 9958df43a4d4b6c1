//! Combines the members' settings with a node's own. The result depends neither on the order of the members, nor on
//! which of them leads or feeds the node.

use std::collections::BTreeSet;

use tailwater_api::tail::Settings;
use tailwater_api::tail::settings::Tokens;
use tailwater_config::flags::Given;
use tailwater_model::defaults;

use super::flag::{self, Flag};
use super::{InUse, policy};

/// A limit for requests.
#[derive(Clone, Copy)]
pub(super) struct Limit {
    default: usize,
    value: fn(&Settings) -> u32,
}

pub(super) const REQUEST_BYTES: Limit =
    Limit { default: defaults::REQUEST_BYTES_MAX, value: |it| it.request_bytes_max };
pub(super) const TXN_OPS: Limit = Limit { default: defaults::TXN_OPS_MAX as usize, value: |it| it.txn_ops_max };

/// Returns the settings for a node that has `own` from its flags and their defaults.
pub(super) fn inherit(own: &Settings, given: &Given, members: &[Settings], running_keys: BTreeSet<u64>) -> InUse {
    // A flag that was given wins, so no member counts for it.
    let of = |flag: Flag| members.iter().filter(move |_| !given.has(flag.name));
    let limit =
        |flag, limit: Limit| of(flag).map(limit.value).fold((limit.value)(own), u32::max).min(cap(members, limit));
    let election_timeout_ms = second_lowest(of(flag::ELECTION_TIMEOUT).map(|it| it.election_timeout_ms).collect());
    let oldest = of(flag::VERSION).min_by_key(|it| (numbers(&it.reported_version), &it.reported_version));
    let count = |kind: Tokens| of(flag::TOKENS).filter(|it| it.tokens() == kind).count();
    let tokens = of(flag::TOKENS).map(Settings::tokens).max_by_key(|kind| (count(*kind), *kind));
    let with_simple_tokens = of(flag::TOKEN_TTL).filter(|it| it.tokens() == Tokens::Simple);
    let settings = Settings {
        request_bytes_max: limit(flag::REQUEST_BYTES, REQUEST_BYTES),
        txn_ops_max: limit(flag::TXN_OPS, TXN_OPS),
        election_timeout_ms: election_timeout_ms.max(own.election_timeout_ms),
        pings_apart_ms: of(flag::PINGS_APART).map(|it| it.pings_apart_ms).fold(own.pings_apart_ms, u64::min),
        progress_interval_ms: of(flag::PROGRESS_INTERVAL)
            .map(|it| it.progress_interval_ms)
            .min()
            .unwrap_or(own.progress_interval_ms),
        progress_pace_us: of(flag::PROGRESS_PACE).map(|it| it.progress_pace_us).min().unwrap_or(own.progress_pace_us),
        resumes_quiet_watches: own.resumes_quiet_watches && of(flag::QUIET_WATCHES).all(|it| it.resumes_quiet_watches),
        reported_version: oldest.unwrap_or(own).reported_version.clone(),
        tokens: tokens.unwrap_or(own.tokens()).into(),
        token_ttl_seconds: with_simple_tokens.map(|it| it.token_ttl_seconds).max().unwrap_or(own.token_ttl_seconds),
        bcrypt_cost: of(flag::BCRYPT_COST).map(|it| it.bcrypt_cost).max().unwrap_or(own.bcrypt_cost),
        jwt_key_id: own.jwt_key_id,
        serves_clients: own.serves_clients,
        policy: Some(policy::combine(members)),
        archive: None,
    };
    InUse { settings, member_keys: (tokens == Some(Tokens::Jwt)).then_some(running_keys) }
}

/// Returns the most that a node may allow. A limit below the default is meant to keep requests out, so no flag of the
/// node raises it.
pub(super) fn cap(members: &[Settings], limit: Limit) -> u32 {
    let highest = policy::counted(members).into_iter().map(limit.value).max();
    highest.filter(|highest| (*highest as usize) < limit.default).unwrap_or(u32::MAX)
}

/// Whichever member is lost, one with at most the second lowest timeout starts the election. So a long timeout that
/// only keeps one member from leading makes no call wait. Returns 0 if there are no timeouts.
fn second_lowest(mut timeouts: Vec<u32>) -> u32 {
    timeouts.sort_unstable();
    timeouts.into_iter().take(2).max().unwrap_or(0)
}

fn numbers(version: &str) -> Vec<u32> {
    version.split('.').map(|part| part.parse().unwrap_or(0)).collect()
}
