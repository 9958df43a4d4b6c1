//! The replica side of a multi-cell cluster: a node serves only its cell's keys, and raises the cell's revision before
//! responding at a higher one. The other side is the gateway crate's `Cells`, which routes calls to the cells.

use std::sync::atomic::{AtomicI64, Ordering};

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared, WeakShared, try_join};
use parking_lot::Mutex;
use tailwater_api::cells::step::Change;
use tailwater_api::cells::{self, leader_request};
use tailwater_api::etcdserverpb::request_op::Request;
use tailwater_api::etcdserverpb::{RangeRequest, TxnRequest};
use tailwater_api::write::command::Command;
use tailwater_fanout::ReadSnapshot;
use tailwater_model::{CellTable, KeyRange, Keys, Position, Revision, Slot, Slots};
use tailwater_plane as plane;
use tailwater_rpc::methods::Method;
use tailwater_rpc::status::{Code, Fault};

use crate::server::ApiServer;

/// The highest revision that a node has sent to a client or received from any cell. It is the floor of the node's
/// requests, and stays 0 in a standalone cell.
#[derive(Debug, Default)]
pub struct Seen(AtomicI64);

impl Seen {
    /// Returns the revision.
    pub fn get(&self) -> Revision {
        Revision(self.0.load(Ordering::Acquire))
    }

    /// Records a revision. A lower one changes nothing.
    pub fn raise(&self, revision: i64) {
        // All threads share this value, so only write it when it increases.
        if revision > self.get().0 {
            self.0.fetch_max(revision, Ordering::AcqRel);
        }
    }
}

type Close = BoxFuture<'static, Result<(), Fault>>;

/// A node's in-flight command to close a revision. Every waiter polls it. A lock wouldn't work: a watch stream is only
/// polled while its client is reading, so it could hold the lock and block all other calls.
#[derive(Default)]
pub(crate) struct Closing(Mutex<Option<WeakShared<Close>>>);

impl ApiServer {
    /// See [`cells::Table::changes`].
    pub fn table_changes(&self) -> usize {
        self.fanout().peek().cells.as_ref().map_or(0, |table| table.message().changes())
    }

    /// Fails unless this node's cell serves all of a request's keys. After a read, pass the newest revision of the
    /// state that was read, because the keys may have moved here since.
    pub(crate) fn check_cell(&self, keys: Keys<'_>, read: Option<Revision>) -> Result<(), Fault> {
        let snapshot = self.fanout().peek();
        let Some(table) = &snapshot.cells else { return Ok(()) };
        let own = table.slot_of(self.config().cluster_id);
        if table.serves(own, read.unwrap_or(snapshot.cursor.revision), keys) {
            Ok(())
        } else {
            Err(Fault::other_cell())
        }
    }

    /// Fails if a request names a revision from before its keys last moved. Call this after the read.
    pub(crate) fn check_not_moved(&self, request: &RangeRequest) -> Result<(), Fault> {
        let range = || KeyRange::from_etcd(request.key.clone(), request.range_end.clone());
        let is_compacted = request.revision > 0 && request.revision < self.fanout().peek().moved_at(&range()).0;
        if is_compacted { Err(Fault::Compacted) } else { Ok(()) }
    }

    /// Returns an error if a delete or a writing txn touches several cells.
    pub(crate) fn refusal_over_cells(&self, command: &Command) -> Option<Fault> {
        let snapshot = self.fanout().peek();
        let table = snapshot.cells.as_ref()?;
        let owners = match command {
            Command::DeleteRange(delete) => table.owners(&delete.key, &delete.range_end),
            Command::Txn(txn) if crate::txn::writes(txn) => table.owners_of_txn(txn),
            _ => return None,
        };
        owners.sole().is_none().then(|| over_two_cells(table, owners))
    }

    /// Like [`ApiServer::settle`], but for key reads. A linearizable read must not return a lower revision than this
    /// node has seen in any cell, and every read must wait for the revision that it specifies (`named`). Call
    /// [`ApiServer::check_cell`] again after the read.
    pub(crate) async fn settle_keys(&self, serializable: bool, named: i64, keys: Keys<'_>) -> Result<(), Fault> {
        let seen = self.seen().get();
        let floor = if serializable { seen.min(Revision(named)) } else { seen };
        if floor <= self.fanout().peek().cursor.revision {
            self.settle(serializable).await?;
        } else {
            Box::pin(try_join(self.settle(serializable), self.raise(floor))).await?;
        }
        if serializable {
            self.catch_up(Revision(named)).await?;
        }
        self.check_cell(keys, None)
    }

    /// Waits until this node has reached the revision `floor`. If no write gets it there, asks the cell to close that
    /// revision. A node has at most one closing command in flight.
    pub(crate) async fn raise(&self, floor: Revision) -> Result<(), Fault> {
        let raising = async {
            // This reference keeps the closing command in flight while other entries are applied.
            let mut _held = None;
            loop {
                let snapshot = self.fanout().snapshot();
                if snapshot.cells.is_none() || snapshot.cursor.revision >= floor {
                    return Ok(());
                }
                let (closing, is_own) = self.close(floor);
                _held = Some(closing.clone());
                tokio::select! {
                    biased;
                    closed = closing => if is_own { closed? },
                    reached = self.fanout().reach(Position(snapshot.cursor.position.0 + 1)) => reached?,
                }
            }
        };
        tokio::time::timeout(self.config().request_timeout(), raising).await.unwrap_or(Err(Fault::Timeout))
    }

    /// Returns the in-flight closing command, or starts one if there is none. Also returns whether the command is new.
    fn close(&self, floor: Revision) -> (Shared<Close>, bool) {
        let mut closing = self.closing().0.lock();
        if let Some(known) = closing.as_ref().and_then(WeakShared::upgrade).filter(|known| known.peek().is_none()) {
            return (known, false);
        }
        let server = self.clone();
        let close = async move {
            let floor = floor.max(server.seen().get());
            let close = plane::Proposal::internal(step(Change::Close(cells::Close {})));
            let applied = server.write_plane().propose(plane::Proposal { floor, ..close }).await?;
            server.reach(applied.position).await
        };
        let new = close.boxed().shared();
        *closing = new.downgrade();
        (new, true)
    }

    /// Returns the leases that a command refers to, if this cell may have to fetch them from the home cell.
    pub(crate) fn leases_of_home(&self, snapshot: &ReadSnapshot, command: &Command) -> Vec<i64> {
        let mut leases = Vec::new();
        if snapshot.cells.as_ref().is_some_and(|table| table.slot_of(self.config().cluster_id) != Some(Slot::HOME)) {
            match command {
                Command::Put(put) if put.lease != 0 => leases.push(put.lease),
                Command::Txn(txn) => add_leases(txn, &mut leases),
                _ => {}
            }
        }
        leases
    }

    /// Fails if this node hasn't yet learned that its cell has joined a home cell. The home cell may then have a lease
    /// that this cell lacks.
    pub(crate) async fn check_alone(&self) -> Result<(), Fault> {
        self.settle(false).await?;
        if self.fanout().peek().cells.is_some() { Err(Fault::other_cell()) } else { Ok(()) }
    }

    /// Makes the cell apply the current home state, and waits until the result is visible on this node.
    pub(crate) async fn hear_home(&self, leases: Vec<i64>) -> Result<(), Fault> {
        let heard = self.ask_of_cells(leader_request::Request::Hear(cells::Hear { leases })).await?;
        self.reach(Position(heard.position)).await
    }

    pub(crate) async fn ask_of_cells(
        &self,
        request: leader_request::Request,
    ) -> Result<Box<cells::LeaderResponse>, Fault> {
        Ok(self.ask_leader(plane::Request::Cells(cells::LeaderRequest { request: Some(request) }.into())).await?)
    }
}

/// Returns the reason that this node's cell isn't serving keys, or `None` if it is serving them.
#[inline]
pub(crate) fn detached(snapshot: &ReadSnapshot) -> Option<&'static str> {
    snapshot.cells.as_ref()?.message().detached().refusal()
}

/// Fails if this node's cell is detached, and so doesn't serve the method.
#[inline]
pub(crate) fn check_attached(snapshot: &ReadSnapshot, method: Method) -> Result<(), Fault> {
    match detached(snapshot) {
        Some(reason) if !method.is_served_detached() => Err(Fault::Other(Code::Unavailable, reason.to_owned())),
        _ => Ok(()),
    }
}

/// The error for a write that touches several cells, which are listed in `owners`.
pub fn over_two_cells(table: &CellTable, owners: Slots) -> Fault {
    let names: Vec<_> = owners.iter().take(2).map(|slot| &*table[slot].name).collect();
    let text = format!("tailwater: a write may touch only one cell, and this one touches {}", names.join(" and "));
    Fault::Other(Code::FailedPrecondition, text)
}

/// The error for a client that calls `Cells.Consult`.
pub fn only_for_nodes() -> Fault {
    Fault::Other(Code::PermissionDenied, "tailwater: only the nodes of a cluster may call this method".to_owned())
}

pub(crate) fn step(change: Change) -> Command {
    Command::Cells(Box::new(cells::Step { change: Some(change) }))
}

fn add_leases(txn: &TxnRequest, leases: &mut Vec<i64>) {
    for op in txn.success.iter().chain(&txn.failure) {
        match &op.request {
            Some(Request::RequestPut(put)) if put.lease != 0 => leases.push(put.lease),
            Some(Request::RequestTxn(inner)) => add_leases(inner, leases),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests;
