//! Copies another member's state.

use std::time::{Duration, Instant};

use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use tailwater_api::tail as wire;
use tailwater_api::tail::tail_client::TailClient;
use tailwater_eventlog::{CopyStep, Staged, Staging, StateRow};
use tailwater_model::{MemberId, Position, Revision, StorageError};
use tailwater_text::progress::Progress;
use tonic::body::Body;
use tonic::{Status, Streaming};
use tower::ServiceExt as _;

use super::codec::{ANSWER_BYTES_MAX, PROTOCOL_VERSION, numbers_in, point_in, point_out};
use super::metrics;
use super::serving::bytes_of;
use crate::endpoint::Received;
use crate::{Backoff, ConnectError, LinkConfig, connect};

/// Response chunks smaller than this don't count as progress, because they may merely start a copy or ask the reader to
/// wait.
const DATA_BYTES_MIN: usize = 256;

/// Settings for copying another member's state.
#[derive(Clone, Debug)]
pub struct CopyConfig {
    /// The local member's ID.
    pub reader_id: MemberId,
    /// The local member's cluster ID, which must match the source's. 0 disables the check.
    pub cluster_id: u64,
    /// An attempt fails if the source sends nothing for this long. Default 60 s.
    pub silence_max: Duration,
    /// The copy fails after this many attempts without progress. Default 20.
    pub attempts_max: usize,
    /// Interval between progress log lines. Default 5 s.
    pub report_interval: Duration,
    /// Connection settings.
    pub link: LinkConfig,
}

impl CopyConfig {
    /// Returns the default settings.
    #[must_use]
    pub fn new(reader_id: MemberId) -> Self {
        Self {
            reader_id,
            cluster_id: 0,
            silence_max: Duration::from_secs(60),
            attempts_max: 20,
            report_interval: Duration::from_secs(5),
            link: LinkConfig::default(),
        }
    }
}

/// Why a copy failed. The data received so far is kept, and the next copy resumes from it if possible.
#[derive(Debug, thiserror::Error)]
pub enum CopyFailed {
    /// No source could provide the copy. Holds the last error.
    #[error("no source can provide a copy of the state: {0}")]
    Unavailable(String),
    /// A local storage operation failed.
    #[error(transparent)]
    Storage(StorageError),
}

/// Why one attempt ended.
#[derive(Debug, thiserror::Error)]
enum Broken {
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("{0}")]
    Status(#[from] Status),
    #[error("the source is not responding")]
    Silent,
    #[error("the source sent invalid data: {0}")]
    Source(String),
    #[error(transparent)]
    Storage(StorageError),
}

/// Copies the state from one of the sources, up to at least `position`, and opens it for
/// [`EventLog::replace`](tailwater_eventlog::EventLog::replace). After a connection failure, the copy resumes where it
/// left off, trying the same source first and then the next one. Dropping the future cancels the copy. The next one
/// resumes after the rows that [`Staging`] has stored.
///
/// # Errors
/// See [`CopyFailed`].
pub async fn copy_member_state(
    urls: &[String],
    staging: Staging,
    position: Position,
    config: &CopyConfig,
) -> Result<Staged, CopyFailed> {
    copy_counting(urls, staging, position, config, Received::default(), &Mutex::default()).await
}

/// Like [`copy_member_state`], but also counts the data in `arrived` as it comes in. `progress` is set once
/// a source has answered.
pub(crate) async fn copy_counting(
    urls: &[String],
    staging: Staging,
    position: Position,
    config: &CopyConfig,
    arrived: Received,
    progress: &Mutex<Option<Progress>>,
) -> Result<Staged, CopyFailed> {
    let staging = Some(staging);
    let mut copy = Copy { staging, position, config, arrived, progress, received: 0, reported: Instant::now() };
    let mut backoff = Backoff::new(config.link.backoff.0, config.link.backoff.1);
    let mut reason = "none is known".to_owned();
    let mut failures = 0;
    // Try each source twice, because most failures are transient.
    for url in urls.iter().flat_map(|url| [url, url]).cycle() {
        let before = copy.received;
        match copy.attempt(url).await {
            Ok(()) => return copy.finish().await,
            Err(Broken::Storage(error)) => return Err(CopyFailed::Storage(error)),
            Err(broken) => {
                tracing::warn!(source = url, error = %broken, "the state copy was interrupted");
                reason = format!("{url}: {broken}");
            }
        }
        if copy.received > before {
            failures = 0;
            backoff.reset();
        }
        failures += 1;
        if failures >= config.attempts_max {
            break;
        }
        backoff.wait().await;
    }
    Err(CopyFailed::Unavailable(reason))
}

struct Copy<'a> {
    /// `None` only while a blocking task is using it.
    staging: Option<Staging>,
    position: Position,
    config: &'a CopyConfig,
    arrived: Received,
    progress: &'a Mutex<Option<Progress>>,
    /// Row bytes received.
    received: u64,
    reported: Instant,
}

impl Copy<'_> {
    /// Copies over one connection until the copy is complete or fails.
    async fn attempt(&mut self, url: &str) -> Result<(), Broken> {
        let channel = connect(url, &self.config.link).await?;
        let request = self.request();
        let arrived = self.arrived.clone();
        let channel = channel.map_response(move |answer| answer.map(|body| counted(body, arrived)));
        let mut client = TailClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX);
        let silence_max = self.config.silence_max;
        let answer = tokio::time::timeout(silence_max, client.copy(request)).await.map_err(|_| Broken::Silent)??;
        let mut messages = answer.into_inner();
        let first = self.next(&mut messages).await?;
        let begin = first.begin.as_ref().map(point_in).ok_or_else(|| Broken::Source("no beginning".into()))?;
        self.staged(move |staging| staging.begin(begin).map(drop)).await?;
        *self.progress.lock() = Some(Progress::new(self.staging().bytes(), first.bytes_in_all));
        loop {
            let message = self.next(&mut messages).await?;
            if message.done {
                return Ok(());
            }
            let state_bytes: usize = message.state.iter().map(|row| row.key.len() + row.value.len()).sum();
            let bytes = bytes_of(&message.base) + bytes_of(&message.log) + state_bytes;
            self.staged(move |staging| add(staging, message)).await?;
            self.count(url, bytes);
        }
    }

    fn request(&self) -> wire::CopyRequest {
        let staging = self.staging();
        let request = wire::CopyRequest {
            protocol_version: PROTOCOL_VERSION,
            reader_id: self.config.reader_id.0,
            cluster_id: self.config.cluster_id,
            position: self.position.0,
            point: Some(point_out(staging.point())),
            ..Default::default()
        };
        match staging.next_step() {
            CopyStep::Base { after } => wire::CopyRequest { base_after: after.unwrap_or_default(), ..request },
            CopyStep::Log { after: (Revision(log_revision), log_sub) } => {
                wire::CopyRequest { base_done: true, log_revision, log_sub, ..request }
            }
        }
    }

    async fn next(&self, messages: &mut Streaming<wire::CopyResponse>) -> Result<wire::CopyResponse, Broken> {
        let message = self.arrived.wait(self.config.silence_max, messages.message()).await;
        let message = message.ok_or(Broken::Silent)??;
        message.ok_or_else(|| Broken::Source("the copy ended early".into()))
    }

    fn staging(&self) -> &Staging {
        self.staging.as_ref().expect("no thread works on it")
    }

    /// Runs `work` on the staged copy in a blocking task.
    async fn staged(
        &mut self,
        work: impl FnOnce(&mut Staging) -> Result<(), StorageError> + Send + 'static,
    ) -> Result<(), Broken> {
        let mut staging = self.staging.take().expect("no thread works on it");
        let work = tokio::task::spawn_blocking(move || {
            let done = work(&mut staging);
            (staging, done)
        });
        let (staging, done) = match work.await {
            Ok(worked) => worked,
            Err(error) => std::panic::resume_unwind(error.into_panic()),
        };
        self.staging = Some(staging);
        done.map_err(|error| match error {
            // Rows are validated before they are written, so these errors are the source's fault.
            StorageError::Row { .. } | StorageError::Inconsistent(_) => Broken::Source(error.to_string()),
            StorageError::Engine(_) | StorageError::Format { .. } => Broken::Storage(error),
        })
    }

    fn count(&mut self, url: &str, bytes: usize) {
        self.received += bytes as u64;
        ::metrics::counter!(metrics::COPIED_BYTES).increment(bytes as u64);
        let mut shared = self.progress.lock();
        let progress = shared.as_mut().expect("it was set with the first message");
        progress.add(bytes as u64);
        let progress = progress.clone();
        drop(shared);
        if self.reported.elapsed() >= self.config.report_interval {
            self.reported = Instant::now();
            let bytes = self.received;
            let revision = self.staging().complete().0;
            tracing::info!(source = url, bytes, revision, %progress, "copying the state of another member");
        }
    }

    /// Opens the finished copy, which involves reading all of it.
    async fn finish(mut self) -> Result<Staged, CopyFailed> {
        let staging = self.staging.take().expect("no thread works on it");
        tracing::info!(bytes = self.received, "copied the state of another member; opening it");
        match tokio::task::spawn_blocking(move || staging.finish()).await {
            Ok(staged) => staged.map_err(CopyFailed::Storage),
            Err(error) => std::panic::resume_unwind(error.into_panic()),
        }
    }
}

fn counted(body: Body, arrived: Received) -> Body {
    Body::new(body.map_frame(move |frame| {
        arrived.add(frame.data_ref().filter(|data| data.len() >= DATA_BYTES_MIN).map_or(0, |data| data.len() as u64));
        frame
    }))
}

fn add(staging: &mut Staging, message: wire::CopyResponse) -> Result<(), StorageError> {
    if message.base_done || !message.base.is_empty() {
        staging.add_base(&message.base, message.base_done)?;
    }
    if message.complete > 0 {
        staging.add_log(&message.log, Revision(message.complete))?;
    }
    if let Some(numbers) = &message.numbers {
        let history = staging.point().history;
        staging.begin_state(numbers_in(history, numbers))?;
    }
    if let Some(deletes) = &message.deletes {
        staging.add_deletes(deletes)?;
    }
    let rows = message.state.into_iter();
    let rows: Vec<StateRow> = rows.map(|row| StateRow { key: row.key, value: row.value }).collect();
    if rows.is_empty() { Ok(()) } else { staging.add_state(&rows) }
}
