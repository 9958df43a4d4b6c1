//! Runs a stream on its own thread, because reading the source blocks and the reader may be slow. A follower that keeps
//! up only needs data from memory, so it is served by an async task instead.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tailwater_model::{Background, Cursor, Event, EventKind, KeyRange};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit, mpsc, watch};
use tokio_util::task::task_tracker::TaskTrackerToken;
use tonic::Status;

use super::metrics;
use super::rate::ByteRate;

/// Capacity of the channel between a stream's thread and its connection.
const MESSAGES_MAX: usize = 1;
/// The same for a transfer or a copy. Its connection keeps sending these while the thread reads from the disk.
const BULK_MESSAGES_MAX: usize = 8;

/// The stream has ended: the reader has either disconnected or already been told why.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Gone;

/// The messages for a reader.
pub(super) type Messages<T> = tokio_stream::wrappers::ReceiverStream<Result<T, Status>>;

/// The serving side of a stream.
pub(super) struct Sink<T> {
    messages: mpsc::Sender<Result<T, Status>>,
    runtime: Handle,
    stopping: watch::Receiver<bool>,
    rate: Option<Arc<ByteRate>>,
    /// Abort the stream if the reader stalls for this long. `None` waits forever.
    stall_max: Option<Duration>,
    kind: &'static str,
    _permit: OwnedSemaphorePermit,
    /// Must be dropped after everything that holds the source.
    _served: TaskTrackerToken,
}

/// Settings and resources for one stream.
pub(super) struct Serving {
    pub(super) kind: &'static str,
    /// Set if the thread should run at a lower priority than the write plane.
    pub(super) background: Option<Background>,
    pub(super) permit: OwnedSemaphorePermit,
    /// Lets the service wait for the stream to end.
    pub(super) thread: TaskTrackerToken,
    pub(super) stopping: watch::Receiver<bool>,
    pub(super) rate: Option<Arc<ByteRate>>,
    pub(super) stall_max: Option<Duration>,
}

/// Runs `serve` on a new thread and returns the stream of messages that it sends.
pub(super) fn spawn<T: Send + 'static>(
    serving: Serving,
    serve: impl FnOnce(&mut Sink<T>) -> Result<(), Gone> + Send + 'static,
) -> Result<Messages<T>, Status> {
    let kind = serving.kind;
    let background = serving.background;
    let (mut sink, messages) = Sink::new(serving);
    let run = move || {
        if let Some(background) = background {
            background.lower_this_thread();
        }
        // There is nothing to report: the reader is gone or has already been sent the error.
        let _ = serve(&mut sink);
    };
    std::thread::Builder::new()
        .name(format!("tail-{kind}"))
        .spawn(run)
        .map_err(|error| Status::resource_exhausted(format!("failed to start a thread: {error}")))?;
    Ok(messages)
}

impl<T: Send> Sink<T> {
    /// Returns both sides of a new stream.
    pub(super) fn new(serving: Serving) -> (Self, Messages<T>) {
        let is_bulk = matches!(serving.background, Some(Background::Transfer));
        let (messages, receiver) = mpsc::channel(if is_bulk { BULK_MESSAGES_MAX } else { MESSAGES_MAX });
        let Serving { kind, permit, thread, stopping, rate, stall_max, .. } = serving;
        ::metrics::gauge!(metrics::STREAMS, "kind" => kind).increment(1.0);
        let runtime = Handle::current();
        (Self { messages, runtime, stopping, rate, stall_max, kind, _permit: permit, _served: thread }, receiver.into())
    }

    /// Waits for a permit from `turns`, or until the stream ends.
    pub(super) fn turn<'a>(&mut self, turns: &'a Semaphore) -> Result<SemaphorePermit<'a>, Gone> {
        let Self { messages, runtime, stopping, .. } = self;
        runtime.block_on(async {
            tokio::select! {
                turn = turns.acquire() => turn.map_err(|_| Gone),
                () = messages.closed() => Err(Gone),
                () = stopped(stopping) => Err(Gone),
            }
        })
    }

    /// Waits for buffer space, then sends a message.
    pub(super) fn send(&mut self, message: T) -> Result<(), Gone> {
        self.wait_for_room()?.send(Ok(message));
        Ok(())
    }

    /// Like [`Sink::send`], but counts `bytes` of rows and applies the stream's rate limit.
    pub(super) fn send_rows(&mut self, message: T, bytes: usize) -> Result<(), Gone> {
        let wait = self.rate.as_ref().map_or(Duration::ZERO, |rate| rate.take(bytes, Instant::now()));
        self.sleep(wait)?;
        ::metrics::counter!(metrics::SENT_BYTES, "kind" => self.kind).increment(bytes as u64);
        self.send(message)
    }

    /// Ends the stream with an error.
    pub(super) fn fail(&mut self, status: Status) -> Gone {
        // Don't send the error if the reader is gone.
        if let Ok(room) = self.wait_for_room() {
            room.send(Err(status));
        }
        Gone
    }

    /// Sleeps, but returns early if the stream ends.
    pub(super) fn sleep(&mut self, wait: Duration) -> Result<(), Gone> {
        if wait.is_zero() {
            return Ok(());
        }
        let Self { messages, runtime, stopping, .. } = self;
        runtime.block_on(async {
            tokio::select! {
                () = tokio::time::sleep(wait) => Ok(()),
                () = messages.closed() => Err(Gone),
                () = stopped(stopping) => Ok(()),
            }
        })
    }

    fn wait_for_room(&mut self) -> Result<mpsc::Permit<'_, Result<T, Status>>, Gone> {
        self.runtime.clone().block_on(self.room())
    }

    /// Waits until there is room for one message, and reserves it.
    pub(super) async fn room(&mut self) -> Result<mpsc::Permit<'_, Result<T, Status>>, Gone> {
        let Self { messages, stopping, stall_max, kind, .. } = self;
        let stalled = async {
            match stall_max {
                Some(stall_max) => tokio::time::sleep(*stall_max).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = stopped(stopping) => {
                // Ignore a failure to send, since the reader may already be gone.
                drop(messages.try_send(Err(Status::unavailable("the source is shutting down"))));
                Err(Gone)
            }
            room = messages.reserve() => room.map_err(|_| Gone),
            () = stalled => {
                tracing::warn!(kind, "disconnecting a node that has stopped reading its stream");
                Err(Gone)
            }
        }
    }

    /// Resolves when the reader is gone, or the service stops.
    pub(super) async fn ended(&mut self) {
        tokio::select! {
            () = self.messages.closed() => {}
            () = stopped(&mut self.stopping) => {}
        }
    }
}

impl<T> Drop for Sink<T> {
    fn drop(&mut self) {
        ::metrics::gauge!(metrics::STREAMS, "kind" => self.kind).decrement(1.0);
    }
}

/// Resolves when the service is stopped or dropped.
async fn stopped(stopping: &mut watch::Receiver<bool>) {
    drop(stopping.wait_for(|stopping| *stopping).await);
}

/// Returns the total size of the rows.
pub(super) fn bytes_of(rows: &[bytes::Bytes]) -> usize {
    rows.iter().map(bytes::Bytes::len).sum()
}

/// Returns the ranges still to be transferred once the key `after` has been sent, in sorted order.
pub(super) fn ranges_left(ranges: &[KeyRange], after: Option<&bytes::Bytes>) -> Vec<KeyRange> {
    let mut ranges = if ranges.is_empty() { vec![KeyRange::all()] } else { ranges.to_vec() };
    ranges.sort_unstable_by(|a, b| a.start().cmp(b.start()));
    ranges.retain(|range| after.is_none_or(|after| !range.ends_before(after)));
    ranges
}

/// Whether a transferred row is valid as the next one. Rows must be live keys in ascending order.
pub(super) fn is_next_row(event: &Event, after: Option<&[u8]>) -> bool {
    event.kind() == EventKind::Put && after.is_none_or(|after| after < event.key())
}

/// Returns the reader's cursor after these frames.
pub(super) fn behind(cursor: Cursor, frames: &[Arc<tailwater_model::Frame>]) -> Cursor {
    frames.iter().fold(cursor, |cursor, frame| cursor.after(frame))
}
