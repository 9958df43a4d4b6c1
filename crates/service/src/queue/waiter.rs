//! One Lock or Campaign call in a queue, and its clean-up if the client gives up.
//!
//! A key is named after its lease, so a repeated call shares it with the abandoned one. Their steps can arrive in any
//! order, because a frozen node sends its own late.
//!
//! *Invariant*: no clean-up deletes a key for which any call has returned success.
//!
//! * Each call writes the key before it can succeed, and its clean-up applies only while that write is the last. This
//!   protects the calls that came later.
//! * A call that didn't create the key deletes it only while an older key is in the queue. This protects the calls that
//!   came earlier, since none of them can have succeeded yet.
//!
//! No branch that writes the key also reads one, because the next leader couldn't settle such a txn. A comparison tells
//! whether the key is the first.

use tailwater_api::etcdserverpb as pb;
use tailwater_api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use tailwater_api::etcdserverpb::request_op::Request;
use tailwater_api::etcdserverpb::response_op::Response;
use tailwater_rpc::methods::Method;
use tailwater_rpc::status::{Code, Fault};

use super::clean_up::CleanUp;
use super::{Queue, delete, found, is_created_at, put, range};

#[derive(Clone)]
pub(crate) enum Purpose {
    Lock,
    /// Holds the candidate's value.
    Campaign(Vec<u8>),
}

#[derive(Clone)]
pub(crate) struct Waiter {
    queue: Queue,
    key: Vec<u8>,
    lease: i64,
    purpose: Purpose,
}

/// A key that is the first of its queue.
pub(crate) struct Held {
    pub(crate) key: Vec<u8>,
    pub(crate) create_revision: i64,
    /// The header that etcd would return.
    pub(crate) header: Option<pb::ResponseHeader>,
}

/// The result of putting a key into the queue.
struct Joined {
    header: Option<pb::ResponseHeader>,
    create_revision: i64,
    is_known_first: bool,
    clean_up: CleanUp,
}

impl Waiter {
    pub(crate) fn new(queue: Queue, lease: i64, purpose: Purpose) -> Self {
        Self { key: queue.key(lease), queue, lease, purpose }
    }

    /// Waits until the key is the first. Leaves the queue on an error, or if the future is dropped.
    pub(crate) async fn acquire(mut self) -> Result<Held, Fault> {
        let Joined { mut header, create_revision, is_known_first, mut clean_up } = self.join().await?;
        self.queue.admit();
        let mut is_held = true;
        if !is_known_first {
            self.queue.wait_for_first(create_revision - 1).await?;
            let own = self.queue.get(&self.own_key()).await?;
            // A key that was deleted and created again is at the end of the queue.
            is_held = own.kvs.first().is_some_and(|own| own.create_revision == create_revision);
            if matches!(self.purpose, Purpose::Lock) {
                header = own.header;
            }
        }
        clean_up.txn = None;
        match self.purpose {
            _ if is_held => Ok(Held { key: self.key, create_revision, header }),
            Purpose::Lock => Err(Fault::Other(Code::Unknown, "mutex: session is expired".to_owned())),
            Purpose::Campaign(_) => Err(Fault::not_elected()),
        }
    }

    /// Creates the key, or takes it over. That is a second step, so that a call which is already cancelled when a node
    /// gets to it leaves an existing key alone.
    async fn join(&self) -> Result<Joined, Fault> {
        loop {
            let (done, clean_up) = self.write(self.create(), None).await?;
            let create_revision = found(&done, 0).map_or_else(|| revision_of(&done), |own| own.create_revision);
            if done.succeeded {
                let is_known_first = is_known_first(&done);
                return Ok(Joined { header: done.header, create_revision, is_known_first, clean_up });
            }
            let (taken, clean_up) = self.write(self.take_over(create_revision), Some(create_revision)).await?;
            if taken.succeeded {
                let is_known_first = is_known_first(&taken);
                let header = if is_known_first { taken.header } else { done.header };
                return Ok(Joined { header, create_revision, is_known_first, clean_up });
            }
        }
    }

    /// Sends a txn that writes the key if it succeeds. `existing` is the create revision of a key that it takes over.
    async fn write(&self, txn: pb::TxnRequest, existing: Option<i64>) -> Result<(pb::TxnResponse, CleanUp), Fault> {
        let waiter = self.clone();
        // The task outlives a client that gives up during the write. Its result is then dropped, and so cleans up.
        let writing = tokio::spawn(async move {
            let done: pb::TxnResponse = waiter.queue.caller.unary(Method::Txn, &txn).await?;
            let txn = done.succeeded.then(|| waiter.leave(revision_of(&done), existing));
            Ok((done, CleanUp { caller: waiter.queue.caller.admitted(), txn }))
        });
        writing.await.unwrap_or(Err(Fault::Stopped))
    }

    fn own_key(&self) -> pb::RangeRequest {
        pb::RangeRequest { key: self.key.clone().into(), ..Default::default() }
    }

    /// Builds the txn that creates the key or reads it.
    fn create(&self) -> pb::TxnRequest {
        let value = match &self.purpose {
            Purpose::Lock => &[][..],
            Purpose::Campaign(value) => value,
        };
        let is_empty =
            pb::Compare { range_end: self.queue.prefix_end().into(), ..is_created_at(&self.queue.prefix, 0) };
        pb::TxnRequest {
            compare: vec![is_created_at(&self.key, 0)],
            success: self.joining(is_empty, put(&self.key, value, self.lease)),
            failure: vec![range(self.own_key())],
        }
    }

    /// Builds the txn that writes an existing key again.
    fn take_over(&self, create_revision: i64) -> pb::TxnRequest {
        let write = match &self.purpose {
            Purpose::Lock => {
                let key = self.key.clone().into();
                let unchanged = pb::PutRequest { key, ignore_value: true, ignore_lease: true, ..Default::default() };
                pb::RequestOp { request: Some(Request::RequestPut(unchanged)) }
            }
            Purpose::Campaign(value) => put(&self.key, value, self.lease),
        };
        let compare = vec![is_created_at(&self.key, create_revision)];
        let success = self.joining(self.none_is_older(create_revision), write);
        pb::TxnRequest { compare, success, failure: Vec::new() }
    }

    /// Builds the branch that writes the key. As in etcd, a lock that is free takes no further step.
    fn joining(&self, is_first: pb::Compare, write: pb::RequestOp) -> Vec<pb::RequestOp> {
        match self.purpose {
            Purpose::Lock => vec![unless(is_first, Vec::new()), write],
            Purpose::Campaign(_) => vec![write],
        }
    }

    /// Builds the clean-up of a call that has written the key at the revision `written`.
    fn leave(&self, written: i64, existing: Option<i64>) -> pb::TxnRequest {
        let is_last_write = pb::Compare {
            result: CompareResult::Equal as i32,
            target: CompareTarget::Mod as i32,
            key: self.key.clone().into(),
            target_union: Some(TargetUnion::ModRevision(written)),
            ..Default::default()
        };
        let removal = match existing {
            Some(created) => unless(self.none_is_older(created), vec![delete(&self.key)]),
            None => delete(&self.key),
        };
        pb::TxnRequest { compare: vec![is_last_write], success: vec![removal], failure: Vec::new() }
    }

    fn none_is_older(&self, create_revision: i64) -> pb::Compare {
        pb::Compare {
            result: CompareResult::Greater as i32,
            target: CompareTarget::Create as i32,
            key: self.queue.prefix.clone().into(),
            range_end: self.queue.prefix_end().into(),
            target_union: Some(TargetUnion::CreateRevision(create_revision - 1)),
        }
    }
}

/// Builds a nested txn.
fn unless(compare: pb::Compare, failure: Vec<pb::RequestOp>) -> pb::RequestOp {
    let txn = pb::TxnRequest { compare: vec![compare], success: Vec::new(), failure };
    pb::RequestOp { request: Some(Request::RequestTxn(txn)) }
}

/// Whether the comparison that [`Waiter::joining`] has added holds.
fn is_known_first(done: &pb::TxnResponse) -> bool {
    let first = done.responses.first().and_then(|first| first.response.as_ref());
    matches!(first, Some(Response::ResponseTxn(compared)) if compared.succeeded)
}

fn revision_of(done: &pb::TxnResponse) -> i64 {
    done.header.as_ref().map_or(0, |header| header.revision)
}
