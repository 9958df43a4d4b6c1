//! The leader's side of healing: handles admission requests from members with empty data directories, and applies
//! `--members-file`.

use std::time::Duration;

use futures_util::future::select_ok;
use tailwater_api::peer::{ClaimRequest, ClaimResponse, claim_response::Next};
use tailwater_api::write::{MemberRemove, command::Command};
use tailwater_config::Healing;
use tailwater_consensus::first_start::Standing;
use tailwater_consensus::{Claim, ClaimError, Consensus};
use tailwater_model::{Member, MemberId};
use tailwater_plane::Proposal;
use tailwater_report::health::{Condition, Health};
use tailwater_transport::{Asker, Directory, HealingService, LinkConfig, ask_standing};

/// Timeout for contacting the requesting member at its address.
const TIMEOUT: Duration = Duration::from_secs(2);
/// A member that is no longer listed in the file is removed after being unresponsive for this many election timeouts.
const RETIRED_TIMEOUTS: u32 = 120;

/// Returns the service that handles admission requests.
pub(crate) fn service(consensus: &Consensus, healing: &Healing, link: &LinkConfig) -> HealingService {
    let consensus = consensus.clone();
    let healing = healing.clone();
    let link = link.clone();
    HealingService::new(move |request| {
        let consensus = consensus.clone();
        let healing = healing.clone();
        let link = link.clone();
        Box::pin(async move {
            let (next, reason) = answer(&consensus, &healing, &link, request).await;
            ClaimResponse { next: next.into(), reason }
        })
    })
}

async fn answer(consensus: &Consensus, healing: &Healing, link: &LinkConfig, request: ClaimRequest) -> (Next, String) {
    let ClaimRequest { name, peer_urls, client_urls, disk, token, format_level } = request;
    if !healing.is_on {
        return (Next::GiveUp, "the leader runs with --replace-lost-members=false".into());
    }
    if token != healing.token {
        return (Next::GiveUp, "the leader has another --initial-cluster-token".into());
    }
    let member = Member { id: MemberId(disk), name, peer_urls, client_urls, is_learner: true };
    let wanted = healing.wanted_members().await;
    let ask = |urls| standing_at(urls, link);
    match consensus.admit(&Claim { member, format_level }, wanted.as_deref().unwrap_or_default(), ask).await {
        Ok(()) => (Next::Wait, "the leader has admitted this member".into()),
        Err(ClaimError::Unknown) if healing.members_file.is_some() => {
            let unnamed = || "the leader's --members-file doesn't list this member with its peer URLs".into();
            (Next::Wait, wanted.err().unwrap_or_else(unnamed))
        }
        Err(error @ (ClaimError::Unknown | ClaimError::OtherName(_))) => (Next::GiveUp, error.to_string()),
        Err(error @ ClaimError::Removed) => (Next::DrawAgain, error.to_string()),
        Err(error) => (Next::Wait, error.to_string()),
    }
}

async fn standing_at(urls: Vec<String>, link: &LinkConfig) -> Result<Standing, String> {
    let ask = async |url: String| {
        ask_standing(&Asker::default(), &url, TIMEOUT, link).await.map_err(|error| error.to_string())
    };
    if urls.is_empty() {
        return Err("the member has no peer URL".into());
    }
    Ok(select_ok(urls.into_iter().map(|url| Box::pin(ask(url)))).await?.0)
}

/// Removes the members that are no longer listed in `--members-file`, once they have been unresponsive for a long time.
/// Runs until dropped.
pub(crate) async fn retire(
    consensus: &Consensus,
    healing: &Healing,
    directory: &Directory,
    timeout: Duration,
    health: &Health,
) {
    if healing.members_file.is_none() {
        return std::future::pending().await;
    }
    let mut told = None;
    loop {
        tokio::time::sleep(timeout).await;
        let wanted = healing.wanted_members().await;
        if let Err(reason) = &wanted
            && told.as_ref() != Some(reason)
        {
            tracing::warn!(reason, "can't use --members-file; no members will be added or removed based on it");
        }
        health.set(Condition::MembersFile, wanted.is_err() && told.is_some());
        told = wanted.as_ref().err().cloned();
        let silent = consensus.silent_members(timeout * RETIRED_TIMEOUTS);
        let members = directory.members();
        let wanted = wanted.unwrap_or_default();
        let Some(Member { id, name, .. }) = retired(&members, &wanted, consensus.member_id(), &silent) else {
            continue;
        };
        match consensus.execute(Proposal::internal(Command::MemberRemove(MemberRemove { id: id.0 }))).await {
            Ok(_) => tracing::warn!(name, "removed an unresponsive member that is no longer listed in --members-file"),
            Err(error) => {
                tracing::warn!(name, %error, "failed to remove a member that is no longer listed in --members-file")
            }
        }
    }
}

/// Returns a member to remove. If the file doesn't list the leader, it must be meant for another cell, so no member is
/// removed.
fn retired<'a>(members: &'a [Member], wanted: &[Member], leader: MemberId, silent: &[MemberId]) -> Option<&'a Member> {
    let is_named = |member: &Member| {
        let shares_url = |one: &Member| one.peer_urls.iter().any(|url| member.peer_urls.contains(url));
        wanted.iter().any(|one| one.name == member.name || shares_url(one))
    };
    members.iter().find(|member| member.id == leader).filter(|leader| is_named(leader))?;
    members.iter().find(|member| silent.contains(&member.id) && !is_named(member))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_silent_member_that_the_file_leaves_out_is_removed() {
        let member = |id: u64| Member { id: MemberId(id), name: format!("m{id}"), ..Member::default() };
        let members = [member(1), member(2), member(3)];
        let retired = |wanted, silent| retired(&members, wanted, MemberId(1), &[MemberId(silent)]).map(|one| one.id.0);
        assert_eq!(retired(&members[..2], 3), Some(3));
        assert_eq!(retired(&members[..2], 2), None);
        assert_eq!(retired(&members[1..2], 3), None);
        assert_eq!(retired(&[], 3), None);
    }
}
