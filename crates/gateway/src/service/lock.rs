//! The Lock service. Each client has a key in a [queue](crate::service::queue).

use http::request::Parts;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};

use crate::Gateway;
use crate::service::caller::Caller;
use crate::service::queue::{Purpose, Queue, Waiter, as_client, session};
use crate::wire::methods::Method;
use crate::wire::status::Fault;

impl Gateway {
    /// `Lock.Lock`: waits until the lock is acquired. If the client gives up first, it leaves the queue.
    pub(crate) async fn lock(&self, head: &Parts, request: LockRequest) -> Result<LockResponse, Fault> {
        let caller = Caller::of(self, head);
        let lock = async {
            let lease = session(&caller, request.lease).await?;
            Waiter::new(Queue::new(&caller, &request.name), lease, Purpose::Lock).acquire().await
        };
        let held = lock.await.map_err(as_client)?;
        Ok(LockResponse { header: held.header, key: held.key })
    }

    /// `Lock.Unlock`: deletes the key, even if someone else holds it.
    pub(crate) async fn unlock(&self, head: &Parts, request: UnlockRequest) -> Result<UnlockResponse, Fault> {
        let delete = pb::DeleteRangeRequest { key: request.key.into(), ..Default::default() };
        let deleted = Caller::of(self, head).unary::<pb::DeleteRangeResponse>(Method::DeleteRange, &delete).await;
        Ok(UnlockResponse { header: deleted.map_err(as_client)?.header })
    }
}
