//! Worlds in which a cell of three members is archived.
//!
//! The members, their fanouts, the archive writers and the whole restore path, down to the on-disk store, all run
//! production code. The network and the object store are simulated. Writers run on members and fanouts, and crash along
//! with them.
//!
//! During the fault phase (the *storm*), members crash and are cut off, and the object store fails, hangs, loses
//! responses and omits names from its listings. A model that is independent of the metadata journal tracks the client's
//! commands. Afterwards the oracle restores random revisions, whose keys, leases, users and roles must equal the
//! model's. Finally, it damages an object, which the restore must name. The worlds in `accidents` also lose objects and
//! shift clocks.

mod accidents;
mod cell;
mod model;
mod oracle;
mod store;

use std::cell::{Cell, RefCell};
use std::ops::Deref;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join;
use tailwater_archive::{Archive, Keys, Retention};
use tokio::time::sleep;

pub use self::accidents::run_archive_accidents;
use self::model::State;
use self::store::Store;
use crate::processes::{MEMBERS, Processes};
use crate::stage::Stage;
use crate::violation::Checked;
use crate::{Sink, Violation};

const STORM_FOR: Duration = Duration::from_secs(40);
/// The time allowed for the writers to catch up.
const CALM_FOR: Duration = Duration::from_secs(25);

/// The result of an archive simulation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ArchiveReport {
    /// The first guarantee that was violated.
    pub violation: Option<Violation>,
    /// The last revision.
    pub revisions: u64,
    /// Revisions that were restored to a store and compared with the model.
    pub restored: u64,
    /// How many of the restored revisions had both leases and users.
    pub with_leases_and_users: u64,
    /// Bases in the archive at the end.
    pub bases: u64,
    /// Gaps in the archive at the end.
    pub gaps: u64,
    /// Crashes, network partitions and object store outages.
    pub faults: u64,
}

struct World {
    stage: Stage,
    processes: Processes,
    /// How far ahead each member's wall clock is, in milliseconds.
    clock_errors: [Cell<i64>; MEMBERS],
    /// The problem that each member's writer reports to the operator.
    problems: RefCell<[Option<String>; MEMBERS]>,
    store: Arc<Store>,
    archive: Archive,
    keys: Keys,
    /// The settings that all writers share. Only their IDs and roles differ.
    retention: Retention,
    queue_bytes_max: usize,
    base_after_bytes: u64,
    /// Whether the client compacts, which may leave gaps.
    compacts: bool,
    is_stormy: Cell<bool>,
    /// The model's state after each command that has taken effect.
    history: RefCell<Vec<State>>,
    report: RefCell<ArchiveReport>,
}

/// Runs a world to completion. `sink` receives the lines of a readable trace.
///
/// # Errors
/// Fails if the temporary directory or the runtime can't be created.
pub fn run_archive(seed: u64, sink: Option<Sink>) -> std::io::Result<ArchiveReport> {
    Stage::run(seed, sink, async |stage| World::new(stage).run(play).await)
}

impl World {
    fn new(stage: Stage) -> Self {
        let store = Arc::new(Store::new(stage.random.lock().any()));
        let keys = if stage.chance(500) { Keys::parse(&"5a".repeat(32)).expect("a key") } else { Keys::default() };
        let retention = match stage.index(6) {
            0 => Retention { age: Some(Duration::from_secs(20)), bytes: None },
            1 => Retention { age: None, bytes: Some(40 << 10) },
            _ => Retention::default(),
        };
        let queue_bytes_max = [1, 4 << 10, 1 << 20][stage.index(3)];
        let base_after_bytes = [1 << 10, 8 << 10, 1 << 20][stage.index(3)];
        Self {
            processes: Processes::new(&stage, 0),
            clock_errors: Default::default(),
            problems: RefCell::default(),
            archive: Archive::new(store.clone(), keys.clone()),
            keys,
            store,
            retention,
            queue_bytes_max,
            base_after_bytes,
            compacts: stage.chance(400),
            is_stormy: Cell::new(true),
            history: RefCell::new(vec![State::new()]),
            report: RefCell::default(),
            stage,
        }
    }

    async fn run(self, play: impl AsyncFnOnce(&Rc<Self>) -> Checked) -> ArchiveReport {
        let world = Rc::new(self);
        let checked = tokio::task::unconstrained(Box::pin(play(&world))).await;
        for member in 0..MEMBERS {
            world.crash(member);
        }
        ArchiveReport { violation: checked.err(), ..world.report.take() }
    }
}

async fn play(world: &Rc<World>) -> Checked {
    let acts = async {
        join(storm(world), model::run_client(world)).await.1?;
        sleep(CALM_FOR).await;
        Ok(())
    };
    tokio::select! {
        biased;
        violation = cell::run(world) => return Err(violation),
        checked = acts => checked?,
    }
    for member in 0..MEMBERS {
        world.crash(member);
    }
    oracle::judge(world).await
}

async fn storm(world: &World) {
    while world.begun.elapsed() < STORM_FOR {
        sleep(world.millis(200, 5000)).await;
        let member = world.index(MEMBERS);
        let away = world.millis(10, 4000);
        let fault = ["crash", "crash of all", "cut", "outage of the store"][world.index(4)];
        world.trace(|| format!("{fault} for {away:?}; member {member}"));
        world.report.borrow_mut().faults += 1;
        match fault {
            "crash" => world.processes.keep_down(world, member, away),
            "crash of all" => {
                for member in 0..MEMBERS {
                    world.processes.keep_down(world, member, away / 8);
                }
            }
            "cut" => world.processes.cut(member, away),
            _ => world.store.fail_for(away),
        }
    }
    world.is_stormy.set(false);
    world.store.calm();
}

impl Deref for World {
    type Target = Stage;

    fn deref(&self) -> &Stage {
        &self.stage
    }
}
