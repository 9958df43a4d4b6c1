//! Disarms a NOSPACE alarm raised by this member once it has free space again.

use std::time::Duration;

use tailwater_consensus::Consensus;
use tailwater_plane::{Plane, Proposal, ProposeError, Request};
use tailwater_report::rounds::next_round;

const PERIOD: Duration = Duration::from_secs(1);

/// Runs until dropped.
pub(crate) async fn end_when_there_is_room(consensus: &Consensus, plane: &dyn Plane) {
    loop {
        next_round(PERIOD).await;
        if consensus.may_end_alarm()
            && let Err(error) = end(consensus, plane).await
        {
            tracing::debug!(%error, "failed to disarm NOSPACE; retrying");
        }
    }
}

async fn end(consensus: &Consensus, plane: &dyn Plane) -> Result<(), ProposeError> {
    let confirmed = plane.ask_leader(Request::Barrier).await?.try_into()?;
    if let Some(command) = consensus.end_of_alarm(confirmed).await {
        plane.propose(Proposal::internal(command)).await?;
        tracing::info!(
            bytes = consensus.status().disk_bytes,
            "disarmed NOSPACE, because this member has free space again"
        );
    }
    Ok(())
}
