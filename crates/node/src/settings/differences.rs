//! Finds the differences between a node's settings and the members' that make calls fail.

use tailwater_api::tail::Settings;
use tailwater_config::flags::Given;
use tailwater_config::roles::Roles;

use super::flag::{self, Flag};

/// A flag, and whether a member's value for it makes calls fail.
type Check<'a> = (Flag, &'a dyn Fn(&Settings) -> bool);

/// Returns a summary that anyone may see, and the details with a remedy. `members` has each member's name and settings.
pub(super) fn find(
    own: &Settings,
    roles: Roles,
    given: &Given,
    members: &[(String, Settings)],
) -> Option<(String, String)> {
    let overrides = |flag: Flag| !roles.is_member() && given.has(flag.name);
    // A gateway leaves txns and tokens to its replicas.
    let answers_calls = matches!(roles, Roles::All | Roles::Fanout);
    let checks: [Check<'_>; 4] = [
        (flag::REQUEST_BYTES, &|member| {
            // The leader applies its limit too.
            let is_in_vain = overrides(flag::REQUEST_BYTES) && own.request_bytes_max > member.request_bytes_max;
            is_in_vain || own.request_bytes_max < member.request_bytes_max
        }),
        (flag::TXN_OPS, &|member| answers_calls && own.txn_ops_max < member.txn_ops_max),
        (flag::PINGS_APART, &|member| own.serves_clients && own.pings_apart_ms > member.pings_apart_ms),
        (flag::TOKENS, &|member| {
            // Members without clients must agree too, because they check tokens for fanouts.
            let must_agree = roles.is_member() || answers_calls && overrides(flag::TOKENS) && member.serves_clients;
            must_agree && (own.tokens, own.jwt_key_id) != (member.tokens, member.jwt_key_id)
        }),
    ];
    let (mut flags, mut details) = (Vec::new(), Vec::new());
    for (Flag { name, value }, fails_calls) in checks {
        let others = members.iter().filter(|(_, member)| fails_calls(member));
        let others: Vec<_> = others.map(|(member, settings)| format!("{} at {member}", value(settings))).collect();
        if !others.is_empty() {
            flags.push(format!("--{name}"));
            details.push(format!("--{name} is {} here, but {}", value(own), others.join(", ")));
        }
    }
    let summary = format!("some calls will fail, because a member has another {}", flags.join(" and "));
    let remedy = if roles.is_member() {
        "Give all members the same value, and remove any member that is gone for good"
    } else {
        "Start this node without the flag, and it inherits the members' value"
    };
    (!flags.is_empty()).then(|| (summary, format!("{}. {remedy}", details.join("; "))))
}
