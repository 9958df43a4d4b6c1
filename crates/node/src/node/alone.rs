//! Warns of a member that runs alone although `--initial-cluster` names several members.
//!
//! An existing data directory overrides that flag. So a member that was first started without its settings stays a
//! healthy cluster of one, and takes writes that the other machines never see.

use std::time::Duration;

use tailwater_model::Member;
use tailwater_transport::Directory;

use crate::problems::Problems;

const KIND: &str = "alone";
const SUMMARY: &str = "is a cluster of one, although --initial-cluster names several members";
const LOOK_INTERVAL: Duration = Duration::from_secs(2);

/// Reports the problem until a second member is added. `initial_members` come from the data directory, and `names` from
/// the flag. A cluster that began with several members has shrunk on purpose, so it isn't reported.
pub(super) async fn report(initial_members: &[Member], names: &[String], directory: &Directory, problems: &Problems) {
    let is_alone = || directory.members().len() == 1;
    if initial_members.len() > 1 || names.len() <= 1 || !is_alone() {
        return;
    }
    let detail = format!(
        "its data directory was created for one member, so it shares no writes with the rest of {}. If it should be \
         alone, remove the others from --initial-cluster. Otherwise add them with `tailwater member add`, or move the \
         directory away and start again. See \"A member is alone\" in docs/operating/runbook.md",
        names.join(", ")
    );
    tracing::warn!(detail, "this member {SUMMARY}");
    problems.set(KIND, SUMMARY, Some(detail));
    while is_alone() {
        crate::rounds::next_round(LOOK_INTERVAL).await;
    }
    problems.set(KIND, SUMMARY, None);
}
