//! Runs the archive writer on a dedicated thread, so that it never delays clients or heartbeats.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use async_trait::async_trait;
use tailwater_api::archive::{JournalRequest, JournalResponse};
use tailwater_api::etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction};
use tailwater_api::write::command::Command;
use tailwater_archive::{Feed, MemberPolicies, Writer, record_mount};
use tailwater_config::{Archiving, Config};
use tailwater_model::Source;
use tailwater_plane::{Plane, Proposal, Request};
use tailwater_report::health::{Condition, Health, Specifics};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;

use super::checks::WHOLE_CLUSTER;
use crate::clients::shared::Shared;
use crate::host::now_ms;
use crate::settings::Inheritance;

/// Maximum number of threads for the object store's blocking calls: file IO and DNS lookups.
const STORE_THREADS_MAX: usize = 4;
/// Number of threads that read this node's state: one for segments and one for a base. They form a separate pool, so
/// that a hung object store can't stop the writer from collecting changes before they are compacted.
const READ_THREADS_MAX: usize = 2;
const CHECK_PAUSE: Duration = Duration::from_secs(1);
/// How long a new writer waits for members that haven't told it how they keep the archive, and how often it looks.
const ANSWERS_WAIT: Duration = Duration::from_secs(3);
const ANSWERS_PAUSE: Duration = Duration::from_millis(50);

/// Stops the writer when dropped.
pub(super) struct Running {
    _stop: oneshot::Sender<()>,
}

/// Starts the writer, if the node has an archive.
///
/// # Errors
/// Fails if the data directory can't be written, or a thread can't be spawned.
pub(super) fn start(
    config: &Config,
    Shared { health, inheritance, .. }: &Shared,
    write_plane: Arc<dyn Plane>,
    source: Arc<dyn Source>,
) -> anyhow::Result<Option<Running>> {
    let Some(archiving) = config.archiving.clone() else { return Ok(None) };
    if let Some(record) = &archiving.mount_record {
        record_mount(&archiving.url, record).with_context(|| format!("cannot write {}", record.display()))?;
    }
    let runtime = runtime_with(STORE_THREADS_MAX)?;
    let reads = runtime_with(READ_THREADS_MAX)?;
    let node = Node {
        write_plane,
        source,
        reads: reads.handle().clone(),
        archiving: archiving.clone(),
        health: health.clone(),
        inheritance: inheritance.clone(),
        started: Instant::now(),
    };
    let (stop, stopped) = oneshot::channel();
    std::thread::Builder::new().name("archive".into()).spawn(move || {
        let writer = Writer::new(archiving.archive, Box::new(node), archiving.writer).with_interval(archiving.interval);
        runtime.block_on(async {
            tokio::select! {
                never = Box::pin(writer.run()) => match never {},
                _ = stopped => {}
            }
        });
        reads.shutdown_background();
    })?;
    Ok(Some(Running { _stop: stop }))
}

/// Fails if the cluster was restored to a revision lower than the archive's. Keeps retrying while the object store is
/// unreachable.
pub(super) async fn check_revisions(
    config: &Config,
    health: &Health,
    inheritance: &Arc<Inheritance>,
    write_plane: Arc<dyn Plane>,
    source: Arc<dyn Source>,
) -> anyhow::Result<()> {
    let Some(archiving) = &config.archiving else { return Ok(()) };
    let node = Node {
        write_plane,
        source,
        reads: Handle::current(),
        archiving: archiving.clone(),
        health: health.clone(),
        inheritance: inheritance.clone(),
        started: Instant::now(),
    };
    loop {
        match archiving.archive.revision_above(&node).await {
            Ok(None) => return Ok(()),
            Ok(Some((highest, own))) => anyhow::bail!(
                "this member was restored to revision {own}, but according to the archive {}, clients have seen \
                 revision {highest} and would miss writes. Restore again with the same --archive, and without \
                 --bump-revision. If this cluster is meant to be a copy, use a different --archive or omit the flag",
                archiving.url
            ),
            // The archive writer already reports object store errors.
            Err(_) => tokio::time::sleep(CHECK_PAUSE).await,
        }
    }
}

/// Returns a runtime that uses at most `threads_max` threads for blocking calls.
///
/// Without a limit, tokio adds a thread whenever none is idle, and stops a thread only after 10 s without work. It
/// wakes idle threads in turn, so the writer's steady calls would keep alive every thread that a burst has added.
fn runtime_with(threads_max: usize) -> std::io::Result<Runtime> {
    Builder::new_current_thread().thread_name("archive").max_blocking_threads(threads_max).enable_all().build()
}

struct Node {
    write_plane: Arc<dyn Plane>,
    source: Arc<dyn Source>,
    /// Runs the calls to `source`.
    reads: Handle,
    archiving: Archiving,
    health: Health,
    inheritance: Arc<Inheritance>,
    started: Instant,
}

#[async_trait(?Send)]
impl Feed for Node {
    async fn journal(&self, request: JournalRequest) -> Result<JournalResponse, String> {
        let request = JournalRequest { url: self.archiving.url.clone(), ..request };
        let response = self.write_plane.ask_leader(Request::Journal(request.into())).await;
        response.and_then(Box::<JournalResponse>::try_from).map(|journal| *journal).map_err(|error| error.to_string())
    }

    fn source(&self) -> Option<Arc<dyn Source>> {
        Some(self.source.clone())
    }

    async fn run(&self, call: Box<dyn FnOnce() + Send>) {
        // If the call panics, the writer notices that its result is missing.
        self.reads.spawn_blocking(call).await.ok();
    }

    async fn stop_writes(&self) -> Result<(), String> {
        let action = AlarmAction::Activate.into();
        let alarm = AlarmType::Corrupt.into();
        let alarm = AlarmRequest { action, alarm, member_id: WHOLE_CLUSTER.0 };
        self.write_plane
            .propose(Proposal::internal(Command::Alarm(alarm)))
            .await
            .map(drop)
            .map_err(|error| error.to_string())
    }

    fn now_ms(&self) -> u64 {
        now_ms()
    }

    async fn members(&self) -> MemberPolicies {
        loop {
            match self.inheritance.archive_policies() {
                Some((policies, have_all_answered)) if have_all_answered || self.started.elapsed() >= ANSWERS_WAIT => {
                    return policies;
                }
                _ => tokio::time::sleep(ANSWERS_PAUSE).await,
            }
        }
    }

    fn refusal_to_begin(&self) -> Option<String> {
        self.archiving.refusal_to_begin.clone()
    }

    fn is_directory(&self) -> bool {
        self.archiving.url.starts_with("file://")
    }

    fn show_problem(&self, problem: Option<String>) {
        self.health.report(Condition::Archive, problem.map(|problem| Specifics::default().detail(problem)));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn a_burst_of_blocking_calls_shares_a_few_threads() {
        let runtime = runtime_with(STORE_THREADS_MAX).expect("a runtime");
        let call = || {
            std::thread::sleep(Duration::from_millis(5));
            std::thread::current().id()
        };
        let calls: Vec<_> = (0..32).map(|_| runtime.spawn_blocking(call)).collect();
        let threads: HashSet<_> = calls.into_iter().map(|call| runtime.block_on(call).expect("no panic")).collect();
        assert!(threads.len() <= STORE_THREADS_MAX, "{}", threads.len());
    }
}
