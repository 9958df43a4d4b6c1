//! Closes a connection without losing the end of its output.
//!
//! A client sends window updates and pings while it reads. If one arrives at a closed socket, the kernel resets the
//! connection and discards what it hasn't delivered (RFC 9293, §3.6.1). So only the writing side is shut down, and the
//! socket stays open until the client closes it.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};

use super::{ConnectionError, ROUNDS_MAX, SCRATCH};
use crate::out::Out;

/// How long a client has to read its last response. Megabytes of it may still be in the buffers of a slow link.
const GRACEFUL_MAX: Duration = Duration::from_secs(30);
/// How long a client has to read the GOAWAY of a failed connection.
const FAILED_MAX: Duration = Duration::from_secs(1);

/// The last phase of a connection.
pub(super) struct Closing {
    error: Option<ConnectionError>,
    deadline: Pin<Box<Sleep>>,
    is_shut_down: bool,
}

impl Closing {
    pub(super) fn graceful() -> Self {
        Self { error: None, deadline: Box::pin(sleep(GRACEFUL_MAX)), is_shut_down: false }
    }

    pub(super) fn failed(error: ConnectionError) -> Self {
        Self { error: Some(error), deadline: Box::pin(sleep(FAILED_MAX)), is_shut_down: false }
    }

    /// Returns the connection's result once the client has closed it, the socket has failed, or the time is up.
    pub(super) fn poll(
        &mut self,
        io: &mut (impl AsyncRead + AsyncWrite + Unpin),
        out: &mut Out,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), ConnectionError>> {
        if self.poll_closed(io, out, cx).is_pending() {
            ready!(self.deadline.as_mut().poll(cx));
        }
        Poll::Ready(self.error.take().map_or(Ok(()), Err))
    }

    fn poll_closed(
        &mut self,
        io: &mut (impl AsyncRead + AsyncWrite + Unpin),
        out: &mut Out,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.is_shut_down {
            ready!(out.poll_write(io, cx))?;
            ready!(Pin::new(&mut *io).poll_shutdown(cx))?;
            self.is_shut_down = true;
        }
        SCRATCH.with_borrow_mut(|scratch| {
            for _ in 0..ROUNDS_MAX {
                let mut discarded = ReadBuf::new(scratch);
                ready!(Pin::new(&mut *io).poll_read(cx, &mut discarded))?;
                if discarded.filled().is_empty() {
                    return Poll::Ready(Ok(()));
                }
            }
            cx.waker().wake_by_ref();
            Poll::Pending
        })
    }
}
