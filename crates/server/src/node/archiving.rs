//! Runs the archive's writer on a thread of its own, so that neither clients nor heartbeats wait for it.

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use async_trait::async_trait;
use tailwater_api::archive::{NotesRequest, NotesResponse};
use tailwater_api::etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction};
use tailwater_api::write::command::Command;
use tailwater_archive::{Feed, Writer};
use tailwater_consensus::plane::{Plane, Proposal, Request};
use tailwater_model::Source;
use tokio::runtime::Builder;
use tokio::sync::oneshot;

use crate::config::Config;
use crate::problems::Problems;

/// Stops the writer when it is dropped.
pub(super) struct Running {
    _stop: oneshot::Sender<()>,
}

/// Starts the writer, if the node has an archive.
///
/// # Errors
/// Fails if no thread can be started.
pub(super) fn start(
    config: &Config,
    write_plane: Arc<dyn Plane>,
    source: Arc<dyn Source>,
) -> anyhow::Result<Option<Running>> {
    let Some(archiving) = config.archiving.clone() else { return Ok(None) };
    if !archiving.archive.is_encrypted() {
        tracing::warn!(
            "the archive isn't encrypted, so anyone who can read it can read all values; see --archive-key-file"
        );
    }
    let runtime = Builder::new_current_thread().thread_name("archive").enable_all().build()?;
    let node = Node { write_plane, source, url: archiving.url.clone(), problems: config.problems.clone() };
    let (stop, stopped) = oneshot::channel();
    std::thread::Builder::new().name("archive".into()).spawn(move || {
        let writer = Writer::new(archiving.archive, Box::new(node), archiving.writer).with_interval(archiving.interval);
        runtime.block_on(async {
            tokio::select! {
                never = Box::pin(writer.run()) => match never {},
                _ = stopped => {}
            }
        });
    })?;
    Ok(Some(Running { _stop: stop }))
}

/// Returns the time in Unix milliseconds.
pub(crate) fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis().try_into().unwrap_or(u64::MAX)
}

struct Node {
    write_plane: Arc<dyn Plane>,
    source: Arc<dyn Source>,
    url: String,
    problems: Problems,
}

#[async_trait(?Send)]
impl Feed for Node {
    async fn notes(&self, request: NotesRequest) -> Result<NotesResponse, String> {
        let request = NotesRequest { url: self.url.clone(), ..request };
        let response = self.write_plane.ask_leader(Request::Journal(request.into())).await;
        response.and_then(Box::<NotesResponse>::try_from).map(|journal| *journal).map_err(|error| error.to_string())
    }

    fn source(&self) -> Option<Arc<dyn Source>> {
        Some(self.source.clone())
    }

    async fn run(&self, call: Box<dyn FnOnce() + Send>) {
        // After a panic, the writer finds that the call has no result.
        tokio::task::spawn_blocking(call).await.ok();
    }

    async fn stop_writes(&self) -> Result<(), String> {
        let (action, alarm) = (AlarmAction::Activate.into(), AlarmType::Corrupt.into());
        let alarm = AlarmRequest { action, alarm, member_id: self.write_plane.status().leader.0 };
        self.write_plane
            .propose(Proposal::internal(Command::Alarm(alarm)))
            .await
            .map(drop)
            .map_err(|error| error.to_string())
    }

    fn now_ms(&self) -> u64 {
        now_ms()
    }

    fn show_problem(&self, problem: Option<String>) {
        self.problems.set("archive", "the archive has a problem", problem);
    }
}
