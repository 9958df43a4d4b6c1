//! Shared support for the system tests: server processes, a disk that loses unsynced data, a client that sends raw
//! bytes, and a proxy that plants a bug.
//!
//! * [`Server`] starts Tailwater or etcd on free loopback ports with a fresh data directory.
//! * [`Node`] is a Tailwater server that can be killed and restarted on the same directory.
//! * [`SyncedDisk`] tracks which data in that directory would survive a power cut.
//! * [`cluster`] starts several members and injects network, process and disk faults.
//! * [`cells`] puts three cells behind one endpoint, and shows their revisions as etcd would number them.
//! * [`s3`] runs an S3-compatible server that fails, hangs and loses answers.
//! * [`azurite`] and [`google`] stand in for the stores of Azure and Google.
//! * [`WallClock`] skews the time of day that a server sees.
//! * [`RawClient`] calls any method with arbitrary bytes, so tests can send malformed requests.
//! * [`proxy`] forwards every call and corrupts responses in one chosen way, to prove that a test can fail.

pub mod azurite;
pub mod cells;
pub mod cluster;
mod disk;
pub mod google;
mod methods;
mod metrics;
mod node;
mod preload;
mod process;
pub mod proxy;
mod raw;
pub mod s3;
mod wall_clock;

pub use disk::{Cut, SyncedDisk, written_end};
pub use methods::{Method, client_port_methods, methods};
pub use metrics::metric;
pub use node::{Node, copy_tree};
pub use process::{Kind, Options, Server, program, wait_until_serving};
pub use raw::{Failure, RawClient};
pub use wall_clock::WallClock;
