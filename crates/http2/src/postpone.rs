//! Keeps a new client waiting, and then makes it connect again without a pause.
//!
//! A gRPC client sends no calls until it has the server's SETTINGS. It counts a connection that ends before them as a
//! failure, and waits longer after each. SETTINGS and a GOAWAY together count as a success, and end that backoff.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::frame::{HEAD_BYTES, Head, PAYLOAD_MAX, kind};

/// How long the client has to read the GOAWAY. Closing a socket that has unread bytes could discard it.
const LINGER: Duration = Duration::from_secs(1);
/// A client that waits for the handshake sends only a few frames.
const FRAMES_MAX: usize = 16;

/// Answers nothing until `until` resolves, and then sends the client away. A client that makes a call without waiting
/// for the handshake is disconnected at once, so that it can try another server. The client's preface must already have
/// been read from `io`.
///
/// # Errors
/// Fails if the socket does, or the client closes it.
pub async fn postpone<IO>(mut io: IO, until: impl Future<Output = ()>) -> io::Result<()>
where
    IO: AsyncRead + AsyncWrite + Unpin,
{
    tokio::select! {
        called = await_call(&mut io) => return called,
        () = until => {}
    }
    let head = |kind, len| Head { len, kind, flags: 0, stream: 0 }.to_bytes();
    // The GOAWAY's zeros say that no stream was processed, and that there is no error.
    io.write_all(&[&head(kind::SETTINGS, 0)[..], &head(kind::GOAWAY, 8), &[0; 8]].concat()).await?;
    io.flush().await?;
    let mut rest = [0; 256];
    let closed = async {
        while io.read(&mut rest).await? > 0 {}
        Ok(())
    };
    tokio::time::timeout(LINGER, closed).await.unwrap_or(Ok(()))
}

/// Skips frames until the client opens a stream, or sends more than a waiting client would.
async fn await_call(io: &mut (impl AsyncRead + Unpin)) -> io::Result<()> {
    for _ in 0..FRAMES_MAX {
        let mut head = [0; HEAD_BYTES];
        io.read_exact(&mut head).await?;
        let head = Head::parse(head);
        if head.kind == kind::HEADERS || head.len > PAYLOAD_MAX {
            break;
        }
        io.read_exact(&mut vec![0; head.len]).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    /// Returns what a client gets that sends an empty frame of this kind, and after how long.
    async fn answer_to(kind: u8) -> (Vec<u8>, Duration) {
        let (mut client, server) = tokio::io::duplex(1024);
        client.write_all(&Head { len: 0, kind, flags: 0, stream: 0 }.to_bytes()).await.expect("there is room");
        let (began, mut answer) = (Instant::now(), Vec::new());
        let (served, read) = tokio::join!(postpone(server, sleep(3 * LINGER)), client.read_to_end(&mut answer));
        served.and(read).expect("nothing fails");
        (answer, began.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_waits_is_sent_away_after_a_whole_handshake() {
        let frames = [&[0, 0, 0, 4, 0, 0, 0, 0, 0][..], &[0, 0, 8, 7, 0, 0, 0, 0, 0], &[0; 8]].concat();
        assert_eq!(answer_to(kind::SETTINGS).await, (frames, 4 * LINGER));
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_does_not_wait_is_disconnected_at_once() {
        assert_eq!(answer_to(kind::HEADERS).await, (Vec::new(), Duration::ZERO));
    }
}
