//! Rejects a member that was started on another member's disk, or on a copy of that disk. It would vote under the other
//! member's ID, and any writes it acknowledged would be missing once the real member returned.

use anyhow::bail;
use tailwater_config::Config;
use tailwater_config::urls::lead_to_same;
use tailwater_consensus::first_start::Identity;
use tailwater_model::Member;

/// Compares the flags with the member list. A member may change its name or its address, and members may swap
/// addresses, so the flags count as another member's only if both the name and the address match. May block on DNS
/// lookups if another member has this name.
///
/// # Errors
/// Fails if the flags belong to another member.
pub(crate) fn check(config: &Config, identity: Identity, members: &[Member]) -> anyhow::Result<()> {
    let has_url = |member: &Member| member.peer_urls.iter().any(|url| config.peer_urls.contains(url));
    // Skip the check if this member isn't listed. A member list from before it joined may still contain its
    // predecessor.
    let own = members.iter().find(|member| member.id.0 == identity.member_id);
    let Some(own) = own.filter(|own| !has_url(own)) else { return Ok(()) };
    let mut namesakes = members.iter().filter(|member| member.id != own.id && member.name == config.name);
    let Some(other) = namesakes.find(|other| has_url(other) || lead_to_same(&other.peer_urls, &config.peer_urls))
    else {
        return Ok(());
    };
    let [own, other] = [own, other].map(|it| format!("{} ({:x}) at {}", it.name, it.id.0, it.peer_urls.join(",")));
    bail!(
        "data directory {} belongs to member {own}, but the flags are those of member {other}. Mount the right disk, \
         or start with an empty directory. If the directory's member has moved to this machine permanently, start it \
         with its original --name. See \"The wrong disk\" in docs/operating/runbook.md",
        config.data_dir.display()
    )
}
