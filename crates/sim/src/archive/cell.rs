//! The archive writers that run in the members' processes.

use std::rc::{Rc, Weak};
use std::sync::Arc;

use async_trait::async_trait;
use tailwater_api::archive::{JournalRequest, JournalResponse};
use tailwater_archive::{Feed, Writer, WriterConfig};
use tailwater_consensus::Consensus;
use tailwater_model::Source;
use tailwater_plane::{Plane as _, Request};
use tokio::time::sleep;

use super::World;
use crate::member::Running;
use crate::processes::Hooks;
use crate::violation::Violation;

/// The world's start time, in Unix milliseconds.
const BEGAN_MS: u64 = 1_790_000_000_000;

/// Runs the members and their tasks until one of them fails.
pub(super) async fn run(world: &Rc<World>) -> Violation {
    world.processes.run(world, world).await
}

impl Hooks for Rc<World> {
    fn seconds(&self, member: usize) -> u64 {
        self.clock_ms(member) / 1000
    }

    fn on_ready(&self, member: usize, running: &Running) {
        self.start_writer(member, running);
    }

    fn on_poll(&self, member: usize) {
        self.store.set_caller(member);
    }
}

impl World {
    pub(super) fn crash(&self, member: usize) {
        self.processes.crash(self, member);
    }

    fn clock_ms(&self, member: usize) -> u64 {
        let now_ms = BEGAN_MS + u64::try_from(self.begun.elapsed().as_millis()).expect("a short time");
        now_ms.saturating_add_signed(self.clock_errors[member].get())
    }

    pub(super) async fn ask_leader<T: 'static>(&self, work: impl AsyncFnOnce(Consensus) -> T + 'static) -> Option<T> {
        self.processes.ask_leader(self, work).await
    }

    /// Starts a writer that reads either the member's event log or its fanout.
    fn start_writer(self: &Rc<Self>, member: usize, running: &Running) {
        let (Some(log), Some((fanout, _))) = (&running.source, &running.fanout) else { return };
        let is_member = self.chance(500);
        let source = if is_member { Arc::new(log.clone()) } else { fanout.source() };
        let config = WriterConfig {
            id: self.random.lock().any(),
            is_member,
            queue_bytes_max: self.queue_bytes_max,
            base_after_bytes: self.base_after_bytes,
            retention_ms: Some(self.retention.age.map_or(0, |age| age.as_secs() * 1000)),
            retention_bytes: self.retention.bytes,
        };
        let writer =
            Writer::new(self.archive.clone(), Box::new(Node { world: Rc::downgrade(self), member, source }), config);
        self.processes.spawn(member, async { match Box::pin(writer.run()).await {} });
    }
}

struct Node {
    world: Weak<World>,
    member: usize,
    source: Arc<dyn Source>,
}

impl Node {
    fn world(&self) -> Rc<World> {
        self.world.upgrade().expect("the world outlives its tasks")
    }
}

#[async_trait(?Send)]
impl Feed for Node {
    async fn journal(&self, request: JournalRequest) -> Result<JournalResponse, String> {
        let answer =
            self.world().ask_leader(async |leader| leader.ask_leader(Request::Journal(request.into())).await).await;
        answer
            .ok_or("no leader answers")?
            .and_then(Box::<JournalResponse>::try_from)
            .map(|it| *it)
            .map_err(|error| error.to_string())
    }

    fn source(&self) -> Option<Arc<dyn Source>> {
        Some(self.source.clone())
    }

    async fn run(&self, call: Box<dyn FnOnce() + Send>) {
        // Let writes happen between two reads.
        sleep(self.world().millis(0, 30)).await;
        call();
    }

    async fn stop_writes(&self) -> Result<(), String> {
        Err("no other cluster exists in this world".into())
    }

    fn now_ms(&self) -> u64 {
        self.world().clock_ms(self.member)
    }

    fn show_problem(&self, problem: Option<String>) {
        self.world().trace(|| format!("member {} shows {problem:?}", self.member));
        self.world().problems.borrow_mut()[self.member] = problem;
    }
}
