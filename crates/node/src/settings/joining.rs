//! Keeps a member from joining members that are stricter. A rule counts only while all members have it, so one lax
//! member would open the fanouts too.

use std::time::Duration;

use anyhow::bail;
use futures_util::future::select_ok;
use tailwater_api::tail::policy::Needs;
use tailwater_api::tail::{Policy, Settings};
use tailwater_config::Config;
use tailwater_config::allowed::Unsafe;
use tailwater_transport::{Neighbors, SettingsClient};

use super::{policy, rule};

/// This outlasts the time that a guarded peer port takes to confirm a member.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Compares this member with what the first answer from `urls` says of the others. Without an answer, the first start
/// explains what it waits for.
///
/// # Errors
/// Fails if this member lacks a guard that they all have, and `--allow-unsafe` doesn't allow that.
pub(crate) async fn check(config: &Config, urls: &[String]) -> anyhow::Result<()> {
    if urls.is_empty() || config.allowed.contains(&Unsafe::OpenClients) {
        return Ok(());
    }
    let client = SettingsClient::new(&config.link(), Neighbors::default());
    let asking = urls.iter().map(|url| Box::pin(client.fetch(url, 0, TIMEOUT, Vec::new())));
    let Ok((report, _)) = select_ok(asking).await else { return Ok(()) };
    let members: Vec<_> = report.members.into_iter().filter_map(|member| member.settings).collect();
    let lacking = lacking(&config.settings(), &members);
    if !lacking.is_empty() {
        bail!(Unsafe::OpenClients.refusal(format!(
            "this member would be laxer than those that it joins, and so would their fanouts. Give it what they have: {}",
            lacking.join("; ")
        )));
    }
    Ok(())
}

/// Returns the guards that would stop counting if a member with the settings `own` joined.
fn lacking(own: &Settings, members: &[Settings]) -> Vec<&'static str> {
    let joined = [members, std::slice::from_ref(own)].concat();
    let (before, after) = (policy::combine(members), policy::combine(&joined));
    let has_auth = members.iter().flat_map(|member| &member.policy).any(|policy| policy.has_auth());
    let is_login_enough = has_auth && before.needs() == Needs::CertificateOrLogin;
    let level = |policy: &Policy| policy.audit.as_ref().map(|audit| audit.level());
    let is_raised = |limit| rule::cap(&joined, limit) > rule::cap(members, limit);
    let guards = [
        (after.needs() < before.needs() && !is_login_enough, "https with --trusted-ca-file for clients and peers"),
        (before.clients.is_some() && after.clients.is_none(), "--client-cert-allowed-hostname"),
        (before.peers.is_some() && after.peers.is_none(), "--peer-cert-allowed-cn or --peer-cert-allowed-hostname"),
        (level(&after) < level(&before), "--audit-log with their --audit-level"),
        (is_raised(rule::REQUEST_BYTES), "--max-request-bytes"),
        (is_raised(rule::TXN_OPS), "--max-txn-ops"),
    ];
    guards.into_iter().filter_map(|(is_lacking, flags)| is_lacking.then_some(flags)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::tests::config;

    #[test]
    fn a_new_member_needs_each_guard_that_all_others_have() {
        let far =
            "--advertise-client-urls=http://a:1 --cert-file=c --key-file=k --listen-client-urls=https://0.0.0.0:1";
        let settings = |flags: &str| config(&format!("{far} {flags}")).settings();
        for (strict, lax, named) in [
            ("--trusted-ca-file=a", "", "--trusted-ca-file"),
            ("--trusted-ca-file=a --client-cert-allowed-hostname=h", "--trusted-ca-file=a", "--client-cert-allowed"),
            ("--peer-cert-allowed-cn=n", "", "--peer-cert-allowed-cn"),
            ("--audit-log=f", "", "--audit-log"),
            ("--audit-log=f --audit-level=all", "--audit-log=f", "--audit-level"),
            ("--max-txn-ops=5", "--max-txn-ops=6", "--max-txn-ops"),
            ("--max-request-bytes=1KiB", "", "--max-request-bytes"),
        ] {
            let (strict, lax) = (settings(strict), settings(lax));
            let found = lacking(&lax, &[strict.clone(), strict.clone()]);
            assert!(matches!(&found[..], [flags] if flags.contains(named)), "{named}: {found:?}");
            assert!(lacking(&strict, &[strict.clone(), strict.clone()]).is_empty(), "{named}");
            assert!(lacking(&lax, &[strict, lax.clone()]).is_empty(), "{named}");
        }
        assert!(lacking(&config("").settings(), &[settings("--trusted-ca-file=a")]).is_empty(), "nobody reaches it");
        let old = Settings { policy: None, ..settings("--trusted-ca-file=a") };
        assert!(lacking(&settings(""), &[old]).is_empty(), "0.6.0 has no policy");
    }
}
