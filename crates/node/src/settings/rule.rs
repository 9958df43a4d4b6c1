//! Combines the members' settings with a node's own. The result depends neither on the order of the members, nor on
//! which of them leads or feeds the node.

use std::collections::BTreeSet;

use tailwater_api::tail::Settings;
use tailwater_api::tail::settings::Tokens;
use tailwater_model::defaults;

use super::flag::{self, Flag};
use super::{InUse, policy};
use crate::flags::Given;

/// Returns the settings for a node that has `own` from its flags and their defaults.
pub(super) fn inherit(own: &Settings, given: &Given, members: &[Settings], running_keys: BTreeSet<u64>) -> InUse {
    // A flag that was given wins, so no member counts for it.
    let of = |flag: Flag| members.iter().filter(move |_| !given.has(flag.name));
    let limit = |flag, default: usize, value: fn(&Settings) -> u32| {
        // A limit below the default is meant to keep requests out, so no flag of this node raises it.
        let cap = policy::counted(members).into_iter().map(value).max().filter(|cap| (*cap as usize) < default);
        of(flag).map(value).fold(value(own), u32::max).min(cap.unwrap_or(u32::MAX))
    };
    let election_timeout_ms = second_lowest(of(flag::ELECTION_TIMEOUT).map(|it| it.election_timeout_ms).collect());
    let oldest = of(flag::VERSION).min_by_key(|it| (numbers(&it.reported_version), &it.reported_version));
    let count = |kind: Tokens| of(flag::TOKENS).filter(|it| it.tokens() == kind).count();
    let tokens = of(flag::TOKENS).map(Settings::tokens).max_by_key(|kind| (count(*kind), *kind));
    let with_simple_tokens = of(flag::TOKEN_TTL).filter(|it| it.tokens() == Tokens::Simple);
    let settings = Settings {
        request_bytes_max: limit(flag::REQUEST_BYTES, defaults::REQUEST_BYTES_MAX, |it| it.request_bytes_max),
        txn_ops_max: limit(flag::TXN_OPS, defaults::TXN_OPS_MAX as usize, |it| it.txn_ops_max),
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

/// Whichever member is lost, one with at most the second lowest timeout starts the election. So a long timeout that
/// only keeps one member from leading makes no call wait. Returns 0 if there are no timeouts.
fn second_lowest(mut timeouts: Vec<u32>) -> u32 {
    timeouts.sort_unstable();
    timeouts.into_iter().take(2).max().unwrap_or(0)
}

fn numbers(version: &str) -> Vec<u32> {
    version.split('.').map(|part| part.parse().unwrap_or(0)).collect()
}
