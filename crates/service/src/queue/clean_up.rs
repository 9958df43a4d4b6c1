//! Takes the key of a call that has failed, or whose client has given up, out of its queue.
//!
//! A key that stays gets the lock in its turn, and keeps it for as long as the client renews the lease. So the clean-up
//! outlasts what has made the call fail: an outage, or the loss of the user's permission.

use std::time::Duration;

use tailwater_api::etcdserverpb as pb;
use tailwater_rpc::methods::Method;
use tailwater_rpc::status::{Code, Fault};
use tokio::time::{Instant, sleep};

use crate::caller::Caller;

/// How long a clean-up is repeated, and the pause between its attempts.
const ATTEMPTS_TIME_MAX: Duration = Duration::from_hours(1);
const PAUSE: Duration = Duration::from_millis(500);

/// A guard that sends its txn, if it has one, when it is dropped. The txn must be safe to apply at any later time.
pub(super) struct CleanUp {
    pub(super) caller: Caller,
    pub(super) txn: Option<pb::TxnRequest>,
}

impl Drop for CleanUp {
    fn drop(&mut self) {
        let (Some(txn), Ok(runtime)) = (self.txn.take(), tokio::runtime::Handle::try_current()) else { return };
        let caller = self.caller.clone();
        runtime.spawn(async move {
            let sent = match send(&caller, &txn).await {
                Err(fault) if is_denial(&fault) => send(&caller.as_root(), &txn).await,
                sent => sent,
            };
            // The key is then deleted when its lease expires or is revoked.
            if let Err(fault) = sent {
                tracing::debug!(reason = fault.status().1, "failed to delete an abandoned lock or election key");
            }
        });
    }
}

async fn send(caller: &Caller, txn: &pb::TxnRequest) -> Result<(), Fault> {
    let deadline = Instant::now() + ATTEMPTS_TIME_MAX;
    loop {
        match caller.unary::<pb::TxnResponse>(Method::Txn, txn).await {
            Err(fault) if may_pass(&fault) && !caller.is_draining() && Instant::now() < deadline => sleep(PAUSE).await,
            sent => return sent.map(drop),
        }
    }
}

fn may_pass(fault: &Fault) -> bool {
    matches!(fault.status().0, Code::Unavailable | Code::ResourceExhausted)
}

fn is_denial(fault: &Fault) -> bool {
    let denials = [Fault::PermissionDenied, Fault::UserEmpty, Fault::InvalidAuthToken, Fault::AuthOldRevision];
    denials.iter().any(|denial| denial.status() == fault.status())
}
