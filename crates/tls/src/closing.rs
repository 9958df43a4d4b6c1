//! Closes connections from outside of their tasks. A websocket outlives the task that accepted it, so the stream itself
//! has to fail.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use futures_util::task::AtomicWaker;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Links one connection to the lists of [`OpenConnections`] that it is on.
#[derive(Debug, Default)]
pub struct Closer(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    is_closed: AtomicBool,
    reader: AtomicWaker,
}

/// A stream whose reads and writes fail once [`OpenConnections::close_if`] has chosen it.
#[derive(Debug)]
pub struct Closable<S> {
    stream: S,
    shared: Arc<Shared>,
}

/// Connections, each with what is known about it. A connection leaves the list when its stream is dropped.
#[derive(Debug, Default)]
pub struct OpenConnections<T>(Vec<(Weak<Shared>, T)>);

impl Closer {
    /// Returns the stream that the connection must be served on.
    pub fn wrap<S>(self, stream: S) -> Closable<S> {
        Closable { stream, shared: self.0 }
    }
}

impl<S: Unpin> Closable<S> {
    fn open(self: Pin<&mut Self>) -> io::Result<Pin<&mut S>> {
        if self.shared.is_closed.load(Ordering::Acquire) {
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, "this connection is no longer admitted"));
        }
        Ok(Pin::new(&mut self.get_mut().stream))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Closable<S> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.shared.reader.register(context.waker());
        self.open()?.poll_read(context, into)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Closable<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.open()?.poll_write(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.open()?.poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.open()?.poll_shutdown(context)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.open()?.poll_write_vectored(context, bytes)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

impl<T> OpenConnections<T> {
    /// Adds the connection of `closer`.
    pub fn add(&mut self, closer: &Closer, known: T) {
        if self.0.len() == self.0.capacity() {
            self.0.retain(|(shared, _)| shared.strong_count() > 0);
            // Otherwise a list that stays nearly full would be searched for each new connection.
            self.0.reserve(self.0.len());
        }
        self.0.push((Arc::downgrade(&closer.0), known));
    }

    /// Closes the connections that `is_refused` chooses, and returns their number.
    pub fn close_if(&mut self, is_refused: impl Fn(&T) -> bool) -> usize {
        let refused = self.0.extract_if(.., |(_, known)| is_refused(known));
        let open: Vec<_> = refused.filter_map(|(shared, _)| shared.upgrade()).collect();
        for shared in &open {
            shared.is_closed.store(true, Ordering::Release);
            shared.reader.wake();
        }
        open.len()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    #[tokio::test]
    async fn a_waiting_read_fails_and_other_connections_go_on() {
        let mut open = OpenConnections::default();
        let [(mut refused, _far), (mut kept, _other)] = ["refused", "kept"].map(|name| {
            let (closer, (near, far)) = (Closer::default(), duplex(8));
            open.add(&closer, name);
            (closer.wrap(near), far)
        });
        let reading = tokio::spawn(async move { (refused.read_u8().await, refused.write_u8(1).await) });
        tokio::task::yield_now().await;
        assert_eq!(open.close_if(|name| *name == "refused"), 1);
        assert!(matches!(reading.await.expect("no panic"), (Err(_), Err(_))));
        kept.write_u8(1).await.expect("it is open");
    }

    #[test]
    fn ended_connections_take_no_room() {
        let mut open = OpenConnections::default();
        for _ in 0..1000 {
            open.add(&Closer::default(), ());
        }
        assert!(open.0.capacity() < 10);
        assert_eq!(open.close_if(|()| true), 0);
    }
}
