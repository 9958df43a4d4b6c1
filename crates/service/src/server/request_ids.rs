//! Serves the writes to which a gateway has given request IDs. They pass the same checks as any other write, and are
//! audited in the same way.

use tailwater_plane::route::{Outcome, Step};
use tailwater_plane::{Proposal, ProposeError};
use tailwater_state::Applied;

use crate::server::ApiServer;

impl ApiServer {
    /// Fails with `NoLeader` exactly if the write with the ID has had no effect, and the gateway should send it again.
    pub(super) async fn take_step(&self, step: Step, proposal: Proposal<'_>) -> Result<Applied, ProposeError> {
        match (step, step.take_at(self.write_plane(), proposal).await) {
            (_, Outcome::Answered(applied)) => Ok(applied),
            (_, Outcome::NoEffect) => Err(ProposeError::NoLeader),
            (Step::Settle(_), _) | (_, Outcome::Unknown) => Err(ProposeError::LeaderChanged),
            (_, Outcome::Unsupported) => Err(ProposeError::NoLeader),
            (_, Outcome::Failed(error)) => Err(error),
        }
    }
}
