//! Refuses a start that could leave a member alone while its operator means it to be one of several.

use tailwater_config::Config;
use tailwater_config::allowed::Unsafe;
use tailwater_config::urls::lead_to_same;
use tailwater_consensus::{Consensus, StartError};
use tailwater_data_dir::{DataDir, forced};
use tailwater_model::Member;

/// Checks a replica whose threads haven't started. `members` are those in its state. May block on DNS lookups.
///
/// # Errors
/// Fails if the member must not start. The message says what to change.
pub(crate) fn check(
    config: &Config,
    data_dir: &DataDir,
    members: &[Member],
    consensus: &Consensus,
) -> Result<(), StartError> {
    // A survivor may restart with the flag while it is alone. Later, the flag may be forgotten or be meant again.
    if config.has_left_force_flag && consensus.has_other_members()? {
        return Err(StartError::Config(format!(
            "--force-new-cluster has acted already, and the cluster has other members again. {}",
            forced::advice(&config.data_dir)
        )));
    }
    if config.force_new_cluster || config.allowed.contains(&Unsafe::OldData) {
        return Ok(());
    }
    check_founding(config, data_dir, members, consensus)
}

/// A data directory overrides `--initial-cluster`. So machines that have each run alone, as in a trial, would stay
/// separate clusters. A cluster of one that is about to grow keeps its name or its address.
fn check_founding(
    config: &Config,
    data_dir: &DataDir,
    members: &[Member],
    consensus: &Consensus,
) -> Result<(), StartError> {
    let names = &config.healing.initial_names;
    let ([founder], [listed]) = (data_dir.members.as_slice(), members) else { return Ok(()) };
    let has_address = || {
        listed.peer_urls.iter().any(|url| config.peer_urls.contains(url))
            || lead_to_same(&listed.peer_urls, &config.peer_urls)
    };
    let is_same_member = || founder.name == config.name || has_address();
    if names.len() <= 1 || is_same_member() || consensus.has_removed_members() || consensus.has_other_members()? {
        return Ok(());
    }
    Err(StartError::Config(Unsafe::OldData.refusal(format_args!(
        "data directory {} was created for a cluster of one, {} at {}, so this member would share no writes with the \
         rest of {}. Move the directory away. If it was restored from a backup, restore again with this member's \
         --name, --initial-cluster and --initial-advertise-peer-urls, because empty members would start without the \
         keys. See \"A member is alone\" in docs/operating/runbook.md",
        config.data_dir.display(),
        founder.name,
        founder.peer_urls.join(","),
        names.join(", ")
    ))))
}
