//! Worlds in which a cell mirrors an etcd, takes over the etcd's writes, and hands them back.
//!
//! Three members (raft, the state machine and the event log) run production code, as does the whole mirror crate, down
//! to the encoded gRPC messages. The etcds ([`etcd`]) and the network are simulated, as is an operator who repeatedly
//! starts moves and undos.
//!
//! Members crash, pause and are cut off. An etcd restarts, drops connections, lets watches hang, and receives requests
//! sent long ago by processes that have since died. Clients bypass the mirror. In a third of the worlds there is no
//! move. Instead, the source is restored from an older backup, or compacts revisions that the cell doesn't have yet.
//! Some of the other worlds have a second mirror that moves at the same time as the first, and in the rest someone
//! disarms the fence. An unrelated, empty etcd responds at one of the listed addresses.
//!
//! No acknowledged write may be lost or applied twice, and no read may be stale. `MirrorBug` lists the planted bugs.

mod accidents;
mod clients;
mod etcd;
mod faults;
mod members;
mod network;
mod operator;
mod oracle;

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::sleep;

use self::etcd::Store;
use self::members::Member;
use self::oracle::Oracle;
use crate::stage::Stage;
use crate::{Sink, Violation};

/// The number of members.
const MEMBERS: usize = 3;
/// The index of the second mirror's only member.
const RIVAL: usize = MEMBERS;
/// The index of the empty etcd.
const STRANGER: usize = 1;
/// How long faults are injected, in virtual time.
const FAULTS_FOR: Duration = Duration::from_secs(30);
/// How long the clients keep running after the last fault.
const CALM_FOR: Duration = Duration::from_secs(12);

/// A way in which the simulated etcd or network breaks a guarantee that the move relies on. The oracle must detect each
/// one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MirrorBug {
    /// The fence doesn't block any writes.
    NoFence,
    /// The fence lets deletes through, as a NOSPACE alarm does.
    PartialFence,
    /// A linearizable read returns an older revision.
    EarlyRevision,
    /// A connection resends a write if the response is lost.
    RepeatedWrite,
    /// Disarming a fence has no effect.
    StuckFence,
    /// A renewal is acknowledged but doesn't extend the lease.
    LostRenewal,
}

impl MirrorBug {
    /// Every planted bug.
    pub const ALL: [Self; 6] = [
        Self::NoFence,
        Self::PartialFence,
        Self::EarlyRevision,
        Self::RepeatedWrite,
        Self::StuckFence,
        Self::LostRenewal,
    ];
}

/// The result of a mirror simulation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MirrorReport {
    /// The first guarantee that was violated.
    pub violation: Option<Violation>,
    /// Acknowledged writes.
    pub answered: u64,
    /// Attempts at a move or an undo, including abandoned ones.
    pub attempts: u64,
    /// Completed moves.
    pub moves: u64,
    /// Completed undos.
    pub returns: u64,
    /// Copies of the source.
    pub copies: u64,
    /// A checksum of the final history.
    pub history: u64,
}

/// The entire state of one world. No lock is held across an await, and only one thread takes the locks.
struct World {
    stage: Stage,
    bug: Option<MirrorBug>,
    has_rival: bool,
    members: Mutex<Vec<Member>>,
    /// The first is the original source, and the second is the unrelated, empty etcd. The others were created as
    /// standbys.
    etcds: Mutex<Vec<Store>>,
    oracle: Mutex<Oracle>,
}

/// Runs a world to completion. `sink` receives the lines of a readable trace.
///
/// # Errors
/// Fails if the temporary directory or the runtime can't be created.
pub fn run_mirror(seed: u64, bug: Option<MirrorBug>, sink: Option<Sink>) -> std::io::Result<MirrorReport> {
    Stage::run(seed, sink, async |stage| {
        let world = Arc::new(World {
            stage,
            bug,
            has_rival: seed % 6 == 5,
            members: Mutex::new((0..=RIVAL).map(|_| Member::new()).collect()),
            etcds: Mutex::new(vec![Store::new(100), Store::new(101)]),
            oracle: Mutex::default(),
        });
        world.executor.run(play(&world, seed.is_multiple_of(3))).await;
        // Break the reference cycle: the members' connections refer to the world.
        world.members.lock().clear();
        world.oracle.lock().report()
    })
}

async fn play(world: &Arc<World>, loses_history: bool) {
    world.executor.spawn(None, etcd::expire_leases(world.clone()));
    clients::start(world);
    // Make sure that the history already includes a compaction when it is first copied.
    sleep(Duration::from_millis(300)).await;
    for index in 0..MEMBERS + usize::from(world.has_rival) {
        members::start(world, index);
    }
    if !loses_history {
        world.executor.spawn(None, operator::run(world.clone()));
    }
    faults::run(world, loses_history).await;
    sleep((FAULTS_FOR + CALM_FOR).saturating_sub(world.begun.elapsed())).await;
    oracle::settle(world).await;
}

impl Deref for World {
    type Target = Stage;

    fn deref(&self) -> &Stage {
        &self.stage
    }
}

impl World {
    /// Whether faults and the operator are still active.
    fn is_stormy(&self) -> bool {
        self.begun.elapsed() < FAULTS_FOR
    }

    /// Whether clients are still issuing new requests.
    fn is_busy(&self) -> bool {
        self.begun.elapsed() < FAULTS_FOR + CALM_FOR
    }
}
