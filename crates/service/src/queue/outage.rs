//! Lets a waiting call outlive the loss of another node. Its reads and watches are safe to repeat.

use std::time::Duration;

use prost::Message;
use tailwater_rpc::methods::Method;
use tailwater_rpc::status::{Code, Fault};
use tokio::time::{Instant, sleep};

use crate::caller::Caller;

/// How long a step is repeated after its first failure. A node that is cut off must not keep its clients for good.
const OUTAGE_MAX: Duration = Duration::from_secs(5);
/// The pause after each further failure, so that a lasting refusal doesn't take a whole core.
const REFUSED_PAUSE: Duration = Duration::from_millis(100);

/// The failures of one step since its last success.
#[derive(Default)]
pub(super) struct Outage {
    since: Option<Instant>,
}

impl Outage {
    /// Returns when the step should be repeated.
    ///
    /// # Errors
    /// Returns `fault` if the call should end with it.
    pub(super) async fn bear(&mut self, caller: &Caller, fault: Fault) -> Result<(), Fault> {
        let is_asked_for = caller.requires_leader() && fault.status() == Fault::NoLeader.status();
        if fault.status().0 != Code::Unavailable || is_asked_for || caller.is_given_up() {
            return Err(fault);
        }
        match self.since {
            None => self.since = Some(Instant::now()),
            Some(since) if since.elapsed() < OUTAGE_MAX => sleep(REFUSED_PAUSE).await,
            Some(_) => return Err(fault),
        }
        Ok(())
    }
}

/// Makes a unary call that may run more than once.
pub(super) async fn repeat<A: Message + Default>(
    caller: &Caller,
    method: Method,
    request: &impl Message,
) -> Result<A, Fault> {
    let mut outage = Outage::default();
    loop {
        match caller.unary(method, request).await {
            Ok(answer) => return Ok(answer),
            Err(fault) => outage.bear(caller, fault).await?,
        }
    }
}
