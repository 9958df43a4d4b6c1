//! Reads a watch stream's requests while its client isn't reading the responses.
//!
//! A stream handles requests only while it has room for responses. But etcd's Go client doesn't read while it sends. If
//! it cancels more watchers at once than the HTTP/2 windows hold, each side would wait for the other. So a stream with
//! many watchers gets a task that buffers requests, with room for one cancel request per watcher.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use futures_util::task::AtomicWaker;
use http_body::{Body as _, Frame};
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use crate::when_woken::WhenWoken;

/// The cancel requests of fewer watchers fit into the transport's own buffers.
const WATCHERS_MIN: usize = 1024;
/// The size of a cancel request with the longest watch ID, including its gRPC prefix.
const CANCEL_BYTES_MAX: usize = 18;

/// The request body of a watch stream.
pub struct ReadAhead {
    source: Source,
    watchers: usize,
}

enum Source {
    Direct(Body, WhenWoken),
    Buffered(Arc<Mutex<Buffer>>, Arc<Readers>, JoinHandle<()>),
}

struct Buffer {
    body: Body,
    bytes: BytesMut,
    bytes_max: usize,
    /// How the body has ended, once it has.
    end: Option<Result<(), axum::Error>>,
}

/// The waker of the body. It wakes both of its readers.
#[derive(Default)]
struct Readers {
    stream: AtomicWaker,
    task: AtomicWaker,
}

impl ReadAhead {
    /// Wraps a body that has no watchers yet.
    pub fn new(body: Body) -> Self {
        Self { source: Source::Direct(body, WhenWoken::default()), watchers: 0 }
    }

    /// Makes room for the cancel requests of this many watchers.
    pub fn set_watchers(&mut self, watchers: usize) {
        if std::mem::replace(&mut self.watchers, watchers) != watchers
            && let Source::Buffered(buffer, readers, _) = &self.source
        {
            let mut buffer = buffer.lock();
            if buffer.is_full() {
                readers.task.wake();
            }
            buffer.bytes_max = watchers * CANCEL_BYTES_MAX;
        }
    }
}

impl http_body::Body for ReadAhead {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let Self { source, watchers } = self.get_mut();
        loop {
            match source {
                Source::Direct(body, woken) if *watchers < WATCHERS_MIN => {
                    return woken.poll(cx, |cx| Pin::new(body).poll_frame(cx));
                }
                Source::Direct(body, _) => {
                    *source = Source::buffered(std::mem::take(body), *watchers * CANCEL_BYTES_MAX)
                }
                Source::Buffered(buffer, readers, _) => {
                    readers.stream.register(cx.waker());
                    return buffer.lock().poll_take(readers);
                }
            }
        }
    }
}

impl Drop for ReadAhead {
    fn drop(&mut self) {
        if let Source::Buffered(.., task) = &self.source {
            task.abort();
        }
    }
}

impl Source {
    fn buffered(body: Body, bytes_max: usize) -> Self {
        let buffer = Arc::new(Mutex::new(Buffer { body, bytes: BytesMut::new(), bytes_max, end: None }));
        let readers = Arc::new(Readers::default());
        let (its_buffer, its_readers) = (buffer.clone(), readers.clone());
        let task = tokio::spawn(std::future::poll_fn(move |cx| {
            its_readers.task.register(cx.waker());
            its_buffer.lock().fill(&its_readers);
            Poll::Pending
        }));
        Self::Buffered(buffer, readers, task)
    }
}

impl Buffer {
    /// An empty buffer is never full, so that a stream without watchers still gets requests.
    fn is_full(&self) -> bool {
        self.bytes.len() > self.bytes_max
    }

    fn fill(&mut self, readers: &Arc<Readers>) {
        let waker = Waker::from(readers.clone());
        while self.end.is_none() && !self.is_full() {
            match Pin::new(&mut self.body).poll_frame(&mut Context::from_waker(&waker)) {
                Poll::Pending => return,
                Poll::Ready(Some(Ok(frame))) => self.bytes.extend_from_slice(&frame.into_data().unwrap_or_default()),
                Poll::Ready(Some(Err(error))) => self.end = Some(Err(error)),
                Poll::Ready(None) => self.end = Some(Ok(())),
            }
        }
    }

    /// Takes everything that has arrived, without waiting for the task to read it.
    fn poll_take(&mut self, readers: &Arc<Readers>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        self.fill(readers);
        if self.is_full() {
            readers.task.wake();
        }
        if !self.bytes.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut self.bytes).freeze()))));
        }
        match &mut self.end {
            Some(end) => Poll::Ready(std::mem::replace(end, Ok(())).err().map(Err)),
            None => Poll::Pending,
        }
    }
}

impl Wake for Readers {
    fn wake(self: Arc<Self>) {
        self.stream.wake();
        self.task.wake();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use http_body_util::BodyExt as _;
    use tokio::sync::mpsc;
    use tokio_stream::wrappers::ReceiverStream;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_unpolled_stream_buffers_one_cancel_request_per_watcher() {
        for (watchers, buffered) in [(WATCHERS_MIN - 1, 0), (2000, 2001)] {
            let (client, requests) = mpsc::channel::<Result<Vec<u8>, axum::Error>>(1);
            let mut body = ReadAhead::new(Body::from_stream(ReceiverStream::new(requests)));
            body.set_watchers(watchers);
            assert!(body.frame().now_or_never().is_none());
            let (mut sent, patience) = (Vec::new(), std::time::Duration::from_secs(1));
            for request in (0..=u8::MAX).cycle().map(|byte| vec![byte; CANCEL_BYTES_MAX]) {
                if client.send_timeout(Ok(request.clone()), patience).await.is_err() {
                    break;
                }
                sent.extend(request);
            }
            assert_eq!(sent.len() / CANCEL_BYTES_MAX, buffered + client.max_capacity());
            drop(client);
            assert_eq!(body.collect().await.expect("the body ends well").to_bytes(), sent);
        }
    }
}
