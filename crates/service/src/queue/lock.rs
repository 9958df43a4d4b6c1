//! The Lock service. Each client has a key in a [queue](crate::queue).

use tailwater_api::etcdserverpb as pb;
use tailwater_api::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use tailwater_rpc::methods::Method;
use tailwater_rpc::status::Fault;

use crate::caller::Caller;
use crate::queue::{Purpose, Queue, Waiter, session};

/// `Lock.Lock`: waits until the lock is acquired. If the client gives up first, it leaves the queue.
pub(super) async fn lock(caller: &Caller, request: LockRequest) -> Result<LockResponse, Fault> {
    let lease = session(caller, request.lease).await?;
    let held = Waiter::new(Queue::new(caller, &request.name), lease, Purpose::Lock).acquire().await?;
    Ok(LockResponse { header: held.header, key: held.key })
}

/// `Lock.Unlock`: deletes the key, even if someone else holds it.
pub(super) async fn unlock(caller: &Caller, request: UnlockRequest) -> Result<UnlockResponse, Fault> {
    let delete = pb::DeleteRangeRequest { key: request.key.into(), ..Default::default() };
    let deleted: pb::DeleteRangeResponse = caller.unary(Method::DeleteRange, &delete).await?;
    Ok(UnlockResponse { header: deleted.header })
}
