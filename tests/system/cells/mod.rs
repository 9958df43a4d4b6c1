//! Several cells behind one endpoint, as processes and with their real revisions. `CELLS=1` runs the suites that compare
//! with etcd on three cells.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod calls;
mod catch_up;
mod faults;
mod guards;
mod order;
mod rounds;
mod snapshots;
pub(crate) mod support;
mod table;
