//! Reserves memory for the lists of keys that a write can return.
//!
//! A txn that writes may also read ranges, and a delete can return the deleted keys. Members read these lists while
//! applying the command. All members must get the same result, so none may reject a list for lack of memory.
//!
//! Instead, the node that received the request checks that there is enough memory before it proposes the command. It
//! measures the lists at the current revision, and reserves their share of `--list-memory-bytes` until the response has
//! been sent. A read also sees the txn's earlier puts, so their size is added to the reservation.
//!
//! Single-key results share one reservation. Kubernetes txns return at most one value, and only if their comparison
//! fails. They skip the check, unless the keys in memory indicate that the comparison will fail and that the value may
//! be large.

use std::sync::Arc;

use tailwater_api::etcdserverpb as pb;
use tailwater_api::etcdserverpb::compare::CompareTarget;
use tailwater_api::etcdserverpb::request_op::Request;
use tailwater_api::write::command::Command;
use tailwater_model::{Event, Revision};
use tailwater_plane::route::Step;
use tailwater_rpc::status::{Code, Fault};

use crate::answer::check_len;
use crate::answer::write_lists::{ListSizes, WriteLists};
use crate::auth::Credentials;
use crate::server::ApiServer;
use crate::txn::{deleted, holds_for, list, operations, returns_list, revision_of, values_max};

/// A single value up to this size needs no reservation.
const SMALL_VALUE_BYTES_MAX: usize = 64 << 10;

impl ApiServer {
    /// Reserves memory for the lists in the response to `command`.
    ///
    /// # Errors
    /// Fails if the caller isn't authorized for the command, other responses hold too much memory, or the lists exceed
    /// gRPC's message size limit. A txn also fails if its own lists exceed `--list-memory-bytes`.
    pub(crate) async fn admit_lists(&self, credentials: &Credentials, command: &Command) -> Result<WriteLists, Fault> {
        // Settling runs no command, and its answer never has stored values.
        if matches!(credentials.step.as_deref(), Some(Step::Settle(_))) {
            return Ok(WriteLists::default());
        }
        let has_lists = match command {
            Command::Txn(request) => match values_max(request) {
                1 if self.may_return_large_value(request) => {
                    return Box::pin(self.reserve_value(credentials, command)).await;
                }
                values => values > 1,
            },
            Command::DeleteRange(request) => returns_list(request),
            _ => false,
        };
        if has_lists { Box::pin(self.reserve_lists(credentials, command)).await } else { Ok(WriteLists::default()) }
    }

    /// Predicts from the keys in memory whether a txn may return a large value. The keys may change before the txn is
    /// applied; the leader accounts for that case.
    fn may_return_large_value(&self, txn: &pb::TxnRequest) -> bool {
        let is_large = |event: Arc<Event>| event.whole_len() > SMALL_VALUE_BYTES_MAX;
        let may_return = |op: &pb::RequestOp| match &op.request {
            Some(Request::RequestTxn(inner)) => self.may_return_large_value(inner),
            Some(Request::RequestRange(range)) => {
                range.revision > 0 || self.fanout().newest(&range.key).is_some_and(is_large)
            }
            // Writes are ignored here, because a write that returns a value also replaces it.
            _ => false,
        };
        for compare in &txn.compare {
            if !compare.range_end.is_empty() || compare.target == CompareTarget::Value as i32 {
                return operations(txn).any(may_return);
            }
            if !holds_for(compare, self.fanout().newest(&compare.key).iter().map(|event| event.compared())) {
                return txn.failure.iter().any(may_return);
            }
        }
        txn.success.iter().any(may_return)
    }

    async fn reserve_value(&self, credentials: &Credentials, command: &Command) -> Result<WriteLists, Fault> {
        self.authorize_command(credentials, command).await?;
        let turn = self.turn_for_large_value(credentials).await?;
        let lists = self.reserve_lists(credentials, command).await?;
        Ok(WriteLists { _turn: (lists.bytes() > 0).then_some(turn), ..lists })
    }

    async fn reserve_lists(&self, credentials: &Credentials, command: &Command) -> Result<WriteLists, Fault> {
        let mut sizes = ListSizes::default();
        self.authorize_command(credentials, command).await?;
        let now = self.fanout().snapshot().cursor.revision;
        match command {
            Command::Txn(request) => self.measure_txn(credentials, request, now, &mut sizes).await?,
            Command::DeleteRange(request) => self.measure_list(credentials, deleted(request), now, &mut sizes).await?,
            _ => {}
        }
        let bytes = sizes.bytes;
        drop(sizes);
        // A standalone read may exceed the limit, but a txn may not, because all other writes wait while its lists are
        // copied.
        let bytes_max = self.fanout().list_memory_bytes_max();
        if matches!(command, Command::Txn(_)) && bytes > bytes_max.max(SMALL_VALUE_BYTES_MAX) {
            let text =
                format!("tailwater: a txn that writes may return at most {bytes_max} bytes (--list-memory-bytes)");
            return Err(Fault::Other(Code::ResourceExhausted, text));
        }
        let permit = self.reserve_in_turn(credentials, bytes).await?;
        Ok(WriteLists { permit: Some(permit), _turn: None })
    }

    async fn measure_txn(
        &self,
        credentials: &Credentials,
        request: &pb::TxnRequest,
        now: Revision,
        sizes: &mut ListSizes,
    ) -> Result<(), Fault> {
        let Ok((_, branch)) = self.branch(credentials, request, now).await else { return Ok(()) };
        for op in branch {
            match &op.request {
                Some(Request::RequestTxn(request)) => {
                    Box::pin(self.measure_txn(credentials, request, now, sizes)).await?
                }
                Some(request) => {
                    self.measure_list(credentials, list(request), now, sizes).await?;
                    if let Request::RequestPut(put) = request {
                        sizes.puts.insert(put.key.clone(), put.value.len());
                    }
                }
                None => {}
            }
        }
        Ok(())
    }

    async fn measure_list(
        &self,
        credentials: &Credentials,
        request: Option<pb::RangeRequest>,
        now: Revision,
        sizes: &mut ListSizes,
    ) -> Result<(), Fault> {
        let Some(request) = request else { return Ok(()) };
        if request.revision <= 0 {
            sizes.add_own_puts(&request, self.fanout().list_memory_bytes_max());
        }
        match self.measure(credentials, &request, revision_of(&request, now), 0).await {
            Ok((keys, bytes)) => sizes.add(keys, bytes),
            Err(fault) if fault.status().0 == Code::ResourceExhausted => return Err(fault),
            // Ignore other errors. Either the members will report the same error when they apply the command, or the
            // read only failed because this node doesn't hold these keys.
            Err(_) => {}
        }
        check_len(sizes.bytes)
    }
}
