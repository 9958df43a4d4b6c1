//! Combines the members' policies. A stricter rule counts once all members have it that a client could use instead.

use std::collections::BTreeSet;

use tailwater_api::tail::audit_policy::Level;
use tailwater_api::tail::policy::Needs;
use tailwater_api::tail::{AuditPolicy, CertificateRules, Policy, Settings};

/// Returns the members whose client ports other machines can reach, or all if there is none. A member of 0.6.0 doesn't
/// tell, so it counts.
pub(super) fn counted(members: &[Settings]) -> Vec<&Settings> {
    let is_reachable = |member: &&Settings| member.policy.as_ref().is_none_or(|policy| policy.is_reachable);
    let reachable: Vec<_> = members.iter().filter(is_reachable).collect();
    if reachable.is_empty() { members.iter().collect() } else { reachable }
}

/// Returns the policy that a fanout or gateway enforces, except for the revocation lists.
pub(super) fn combine(members: &[Settings]) -> Policy {
    let policy = |member: &Settings| member.policy.clone().unwrap_or_default();
    let for_clients: Vec<_> = counted(members).into_iter().map(policy).collect();
    Policy {
        needs: for_clients.iter().map(Policy::needs).min().unwrap_or_default().into(),
        clients: names(for_clients.iter().map(|policy| policy.clients.clone())),
        peers: names(members.iter().map(|member| policy(member).peers)),
        audit: audit(for_clients.into_iter().map(|policy| policy.audit)),
        shares_authority: members.iter().any(|member| policy(member).shares_authority),
        ..Policy::default()
    }
}

/// Returns what clients will need once the other members have followed the strictest one.
pub(super) fn coming_needs(members: &[Settings]) -> Needs {
    let telling: Vec<_> = members.iter().filter(|member| member.policy.is_some()).cloned().collect();
    counted(&telling).into_iter().flat_map(|member| &member.policy).map(Policy::needs).max().unwrap_or_default()
}

/// Allows each name that some member allows. Returns `None` if a member allows all names.
fn names(members: impl Iterator<Item = Option<CertificateRules>>) -> Option<CertificateRules> {
    let has_names = |rules: &CertificateRules| !rules.allowed_cns.is_empty() || !rules.allowed_hostnames.is_empty();
    let all: Vec<_> = members.map(|rules| rules.filter(has_names)).collect::<Option<_>>()?;
    let allowed_cns = union(all.iter().map(|rules| &rules.allowed_cns));
    let allowed_hostnames = union(all.iter().map(|rules| &rules.allowed_hostnames));
    Some(CertificateRules { revocations_id: 0, allowed_cns, allowed_hostnames }).filter(has_names)
}

/// Returns `None` unless every member has an audit log.
fn audit(members: impl Iterator<Item = Option<AuditPolicy>>) -> Option<AuditPolicy> {
    let all: Vec<_> = members.collect::<Option<_>>()?;
    let level = all.iter().map(AuditPolicy::level).min()?;
    Some(AuditPolicy {
        level: level.into(),
        prefixes: union(all.iter().filter(|_| level > Level::Admin).map(|audit| &audit.prefixes)),
        refuses_on_failure: all.iter().all(|audit| audit.refuses_on_failure),
    })
}

fn union<'a>(lists: impl Iterator<Item = &'a Vec<String>>) -> Vec<String> {
    lists.flatten().cloned().collect::<BTreeSet<_>>().into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::tests::config;

    const FAR: &str =
        "--advertise-client-urls=http://a:1 --cert-file=c --key-file=k --listen-client-urls=https://0.0.0.0:1";
    const PEER_CERTIFICATES: &str =
        "--peer-cert-file=c --peer-key-file=k --peer-trusted-ca-file=a --listen-peer-urls=https://0.0.0.0:2";
    /// Stands for a member of 0.6.0.
    const OLD: &str = "old";

    fn members(lines: &[&str]) -> Vec<Settings> {
        lines.iter().map(|line| if *line == OLD { Settings::default() } else { config(line).settings() }).collect()
    }

    #[test]
    fn certificates_are_needed_once_no_member_admits_a_stranger() {
        use Needs::{Certificate, CertificateOrLogin, Nothing};
        let strict = &*format!("{FAR} --trusted-ca-file=a");
        let open_peers = &*format!("{PEER_CERTIFICATES},http://0.0.0.0:3 --allow-unsafe=open-peers");
        let without_clients = &*format!("{PEER_CERTIFICATES} --roles=consensus");
        for (lines, now, coming) in [
            (&[][..], Nothing, Nothing),
            (&["", FAR], Nothing, Nothing),
            (&[strict, strict], Certificate, Certificate),
            (&[strict, FAR], Nothing, Certificate),
            (&[strict, OLD], Nothing, Certificate),
            (&[strict, "", "--roles=consensus"], Certificate, Certificate),
            (
                &[&format!("{strict} --listen-client-urls=https://0.0.0.0:1,http://127.0.0.1:3")],
                Certificate,
                Certificate,
            ),
            (&[PEER_CERTIFICATES, without_clients], CertificateOrLogin, CertificateOrLogin),
            (&[without_clients, OLD], Nothing, CertificateOrLogin),
            (&[without_clients, open_peers], Nothing, CertificateOrLogin),
            (&[without_clients, FAR], Nothing, Nothing),
        ] {
            let members = members(lines);
            assert_eq!((combine(&members).needs(), coming_needs(&members)), (now, coming), "{lines:?}");
        }
    }

    #[test]
    fn a_name_is_allowed_while_some_member_allows_it() {
        let allowing = |names| format!("{FAR} --trusted-ca-file=a --client-cert-allowed-hostname={names}");
        let allowed = |lines: &[&str]| combine(&members(lines)).clients.map(|rules| rules.allowed_hostnames.join(","));
        assert_eq!(allowed(&[&allowing("b,a"), &allowing("c,a"), ""]).as_deref(), Some("a,b,c"));
        assert_eq!(allowed(&[&allowing("a"), &allowing("")]), None);
        assert_eq!(allowed(&[&allowing("a"), OLD]), None);
        assert_eq!(allowed(&[]), None);
    }

    #[test]
    fn the_audit_is_what_all_members_have() {
        let audited = |flags: &[&str]| {
            let lines: Vec<_> = flags.iter().map(|flags| format!("--audit-log=f {flags}")).collect();
            let audit = combine(&members(&lines.iter().map(String::as_str).collect::<Vec<_>>())).audit?;
            Some((audit.level(), audit.prefixes.join(","), audit.refuses_on_failure))
        };
        let strict = "--audit-level=all --audit-prefix=/a/ --audit-on-failure=refuse";
        assert_eq!(audited(&[strict, strict]), Some((Level::All, "/a/".into(), true)));
        assert_eq!(audited(&[strict, "--audit-level=writes"]), Some((Level::Writes, "/a/".into(), false)));
        assert_eq!(audited(&[strict, ""]), Some((Level::Admin, String::new(), false)));
        assert_eq!(audited(&[strict, "--audit-log="]), None);
    }
}
