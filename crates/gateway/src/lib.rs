//! Decides which node serves a call, and carries it there.
//!
//! This crate is part of the Tailwater server. Other programs should use `tailwater-client`.
//!
//! A member or fanout has an [`Entry`]. [`Entry::serve`] handles one HTTP request: a gRPC call, or a JSON, health,
//! version or metrics request on the same port. Most calls stay on the node, and go to the API server of
//! `tailwater-service`, which the entry owns.
//!
//! A *gateway* is a node without a store. It has only a [`Forwarder`], and [`Forwarder::call`] passes each call on to
//! another node.
//!
//! In a multi-cell cluster, [`Cells`] sends each call to the cells that hold its keys, and merges their responses.
//! Nothing here has state that must survive a restart.
//!
//! A call passes four layers, each of which uses only the layers below it:
//!
//! | layer | what it does |
//! |---|---|
//! | `entry` | reads a call's sender once, and chooses who serves it |
//! | `route` | sends it to a replica, or to several cells |
//! | [`tailwater_service`] | serves it on this node |
//! | [`tailwater_rpc`] | methods, errors and formats; `sender` lists the headers, and which ones a node believes |
//!
//! # From a put to the raft log
//! Open the file, which is below `crates/`, and search for the text in the last column: that is where the put goes
//! next. The code around it handles other calls, and failures. A test checks these tables against the code.
//!
//! **The node that has the client's connection** turns the request into a command:
//!
//! | file | function | does | goes on with |
//! |---|---|---|---|
//! | `node/src/clients/connection.rs` | `dispatch` | gets each HTTP request | `front.serve(` |
//! | `node/src/clients/front.rs` | `answer` | keeps `/status` and `/ui` | `entry.serve(` |
//! | `gateway/src/entry.rs` | `serve` | allocates the call's state | `self.route(` |
//! | `gateway/src/entry.rs` | `route` | decides that this node serves the call | `server.call_here(` |
//! | `service/src/methods.rs` | `call_here` | applies the deadline | `self.run_method(` |
//! | `service/src/methods.rs` | `run_method` | decodes the request | `self.put(` |
//! | `service/src/methods/kv.rs` | `put` | makes the command | `self.run_command(` |
//! | `service/src/server/writes.rs` | `run_command` | checks the user's rights | `self.send_to_leader(` |
//! | `service/src/server/writes.rs` | `send_to_leader` | calls the `Router`, as a `Plane` | `write_plane.propose(` |
//!
//! **The router** brings the command to the leader. Any other node sends it there with `ask_member`, and the leader's
//! `ask` in `transport/src/write/service.rs` calls the same `take_at`. A put normally gets a request ID here.
//!
//! | file | function | does | goes on with |
//! |---|---|---|---|
//! | `transport/src/write/router.rs` | `route_command` | checks this member's quota | `self.ask(&proposal)` |
//! | `transport/src/write/router/attempts.rs` | `ask` | finds the leader, and retries | `question.ask_here(` |
//! | `transport/src/write/router/questions.rs` | `ask_here` | borrows the command | `step.take_at(` |
//! | `plane/src/route.rs` | `take_at` | adds the ID, and calls `Consensus`, as a `Plane` | `member.propose(` |
//!
//! **The leader** puts the command into its driver's inbox:
//!
//! | file | function | does | goes on with |
//! |---|---|---|---|
//! | `consensus/src/handle/plane.rs` | `propose` | checks the ID, and waits if the cell may be detached | `self.execute(` |
//! | `consensus/src/handle/propose.rs` | `execute` | checks the quota, and awaits the answer | `enqueue(&self.shared` |
//! | `consensus/src/replica/enqueue.rs` | `enqueue` | encodes it, and starts the driver | `inbox.proposals.push(` |
//!
//! **The driver's** `step` calls `take_inputs` and then `perform`. Those make a raft entry for the log thread:
//!
//! | file | function | does | goes on with |
//! |---|---|---|---|
//! | `consensus/src/replica/driver.rs` | `take_inputs` | empties the inbox | `self.take_proposals(` |
//! | `consensus/src/replica/driver.rs` | `take_proposals` | fills the core's queue | `self.core.queue_command(` |
//! | `consensus/src/replica/driver.rs` | `perform` | passes the core's outputs to `carry_out` | `self.core.take_ready()` |
//! | `consensus/src/replica/core.rs` | `take_ready` | proposes, then calls `add_rafts_ready` | `self.release_queued()` |
//! | `consensus/src/replica/core/proposals.rs` | `release_queued` | waits for the previous sync | `self.append_batch()` |
//! | `consensus/src/replica/core/proposals.rs` | `append_batch` | makes one entry of the queue | `self.node.propose(` |
//! | `consensus/src/replica/core.rs` | `add_rafts_ready` | takes the entry from raft | `Some(Append {` |
//! | `consensus/src/replica/driver.rs` | `carry_out` | sends it to the log thread | `self.log.send(LogJob::Append` |
//! | `consensus/src/replica/log.rs` | `round` | appends it to the raft log, and syncs | `self.log.append(` |
//!
//! # Invariants
//! * A node never serves a state older than the highest position that its clients have seen, whichever replica
//!   answers.
//! * A write is only resent to a replica if the earlier attempt is known to have had no effect.
//! * A call is forwarded at most once, and only on a connection that is known to end at a replica of its cell.
//! * The term in an endpoint's response headers never decreases.

mod entry;
mod metrics;
mod route;

pub use entry::Entry;
pub use route::headers::HEADERS_BYTES_MAX;
pub use route::{Cells, ExpectedCell, Forwarder, ReplicaInfo, fuzzing};
