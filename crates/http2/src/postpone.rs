//! Keeps a new client waiting, and then makes it connect again without a pause.
//!
//! A gRPC client sends no calls until it has the server's SETTINGS. It counts a connection that ends before them as a
//! failure, and waits longer after each. SETTINGS and a GOAWAY together count as a success, and end that backoff.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::frame::{HEAD_BYTES, Head, kind};

/// How long the client has to read the GOAWAY. Closing a socket that has unread bytes could discard it.
const LINGER: Duration = Duration::from_secs(1);
/// A client that waits for the handshake sends only a few small frames.
const WAITING_BYTES_MAX: usize = 4096;

/// Answers nothing until `until` resolves. Returns earlier, with the bytes that it has read, if the client begins a
/// request without waiting for the handshake. The client's preface must already have been read from `io`.
///
/// # Errors
/// Fails if the socket does, or the client closes it.
pub async fn await_request(
    io: &mut (impl AsyncRead + Unpin),
    until: impl Future<Output = ()>,
) -> io::Result<Option<Vec<u8>>> {
    let reading = async {
        let mut read = Vec::new();
        while !has_request(&read) && read.len() <= WAITING_BYTES_MAX {
            if io.read_buf(&mut read).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(Some(read))
    };
    tokio::select! {
        read = reading => read,
        () = until => Ok(None),
    }
}

/// Makes a client that is waiting for the handshake connect again.
///
/// # Errors
/// Fails if the socket does.
pub async fn send_back(mut io: impl AsyncRead + AsyncWrite + Unpin) -> io::Result<()> {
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

fn has_request(mut frames: &[u8]) -> bool {
    while let Some(head) = frames.first_chunk().copied().map(Head::parse) {
        if head.kind == kind::HEADERS {
            return true;
        }
        frames = frames.get(HEAD_BYTES + head.len..).unwrap_or_default();
    }
    false
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    const SETTINGS: [u8; 15] = [0, 0, 6, 4, 0, 0, 0, 0, 0, 0, 1, 0, 1, 0, 0];
    const HEADERS: [u8; 9] = [0, 0, 0, 1, 0, 0, 0, 0, 1];

    #[tokio::test(start_paused = true)]
    async fn only_a_request_ends_the_wait_early() {
        let requesting = [&SETTINGS[..], &HEADERS].concat();
        for (sent, expected) in [(&SETTINGS[..], None), (&requesting, Some(&requesting))] {
            let (mut client, mut server) = tokio::io::duplex(1024);
            client.write_all(sent).await.expect("there is room");
            assert_eq!(await_request(&mut server, sleep(LINGER)).await.expect("it is open").as_ref(), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_is_sent_back_with_a_whole_handshake() {
        let ((mut client, server), mut answer) = (tokio::io::duplex(1024), Vec::new());
        let (served, read) = tokio::join!(send_back(server), client.read_to_end(&mut answer));
        served.and(read).expect("nothing fails");
        assert_eq!(answer, [&[0, 0, 0, 4, 0, 0, 0, 0, 0][..], &[0, 0, 8, 7, 0, 0, 0, 0, 0], &[0; 8]].concat());
    }
}
