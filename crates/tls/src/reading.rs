//! Reads from a TLS connection with few system calls. By itself, rustls asks the socket for 4 KiB at a time.

use std::cell::RefCell;
use std::io::{self, BufRead as _};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use rustls::{ConnectionCommon, Reader};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::TlsStream;

/// Maximum number of bytes to read from the socket at once.
const READ_BYTES_MAX: usize = 64 << 10;
/// Callers with a buffer smaller than this don't benefit from large reads.
const READ_BYTES_MIN: usize = 8 << 10;

thread_local! {
    /// Shared by all connections on a thread. It holds no data between reads, so connections don't need their own
    /// buffers.
    static RECORDS: RefCell<Box<[u8]>> = RefCell::new(vec![0; READ_BYTES_MAX].into());
}

/// Like [`AsyncRead::poll_read`].
pub(crate) fn poll_read<IO: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut TlsStream<IO>,
    context: &mut Context<'_>,
    into: &mut ReadBuf<'_>,
) -> Poll<io::Result<()>> {
    let before = into.filled().len();
    match stream {
        TlsStream::Client(stream) => {
            let (socket, session) = stream.get_mut();
            ready!(poll_records(socket, session, context, into))?;
        }
        TlsStream::Server(stream) => {
            let (socket, session) = stream.get_mut();
            ready!(poll_records(socket, session, context, into))?;
        }
    }
    if into.filled().len() > before {
        return Poll::Ready(Ok(()));
    }
    // Let the library handle the end of the connection, and any data left over from an earlier read.
    Pin::new(stream).poll_read(context, into)
}

/// Reads and decrypts records until some data has been added to `into`. Gives up if progress requires anything other
/// than reading from the socket.
fn poll_records<Side>(
    socket: &mut (impl AsyncRead + AsyncWrite + Unpin),
    session: &mut ConnectionCommon<Side>,
    context: &mut Context<'_>,
    into: &mut ReadBuf<'_>,
) -> Poll<io::Result<()>> {
    let room = into.remaining();
    RECORDS.with_borrow_mut(|buffer| {
        while room >= READ_BYTES_MIN && into.remaining() == room && session.wants_read() && !session.is_handshaking() {
            // Read no more than fits in `into`, so that rustls is left with at most the one record that it had partly
            // received before.
            let mut records = ReadBuf::new(&mut buffer[..room.min(READ_BYTES_MAX)]);
            ready!(Pin::new(&mut *socket).poll_read(context, &mut records))?;
            if records.filled().is_empty() {
                break;
            }
            if let Err(error) = decrypt(session, records.filled(), into) {
                send_alert(socket, session, context);
                // A failed read must not return any data.
                into.set_filled(into.capacity() - room);
                return Poll::Ready(Err(error));
            }
        }
        Poll::Ready(Ok(()))
    })
}

fn decrypt<Side>(session: &mut ConnectionCommon<Side>, mut records: &[u8], into: &mut ReadBuf<'_>) -> io::Result<()> {
    // rustls accepts no more data once the other side has sent `close_notify`.
    while !records.is_empty() && session.read_tls(&mut records)? > 0 {
        session.process_new_packets().map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        take_text(session.reader(), into);
    }
    Ok(())
}

fn take_text(mut text: Reader<'_>, into: &mut ReadBuf<'_>) {
    while let Ok(chunk) = text.fill_buf()
        && let taken @ 1.. = chunk.len().min(into.remaining())
    {
        into.put_slice(&chunk[..taken]);
        text.consume(taken);
    }
}

/// Sends a TLS alert to the other side, if the socket's buffer has room.
fn send_alert<Side>(
    socket: &mut (impl AsyncWrite + Unpin),
    session: &mut ConnectionCommon<Side>,
    context: &mut Context<'_>,
) {
    let mut alert = Vec::new();
    if session.write_tls(&mut alert).is_ok() {
        let _ = Pin::new(socket).poll_write(context, &alert);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use std::future::poll_fn;
    use std::sync::Arc;

    use rustls::pki_types::PrivatePkcs8KeyDer;
    use rustls::{ClientConfig, RootCertStore, ServerConfig};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
    use tokio_rustls::{TlsAcceptor, TlsConnector};

    use super::*;

    /// Returns a client and its server. Each direction holds `buffer_bytes`.
    async fn connected(buffer_bytes: usize) -> [TlsStream<DuplexStream>; 2] {
        let made = rcgen::generate_simple_self_signed(["node".to_owned()]).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(made.cert.der().clone()).unwrap();
        let key = PrivatePkcs8KeyDer::from(made.signing_key.serialize_der());
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let server =
            ServerConfig::builder_with_provider(provider.clone()).with_safe_default_protocol_versions().unwrap();
        let server = server.with_no_client_auth().with_single_cert(vec![made.cert.into()], key.into());
        let client = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
        let client = client.with_root_certificates(roots).with_no_client_auth();
        let (near, far) = duplex(buffer_bytes);
        let connecting = TlsConnector::from(Arc::new(client)).connect("node".try_into().unwrap(), near);
        let accepting = TlsAcceptor::from(Arc::new(server.unwrap())).accept(far);
        let (client, server) = tokio::try_join!(connecting, accepting).unwrap();
        [client.into(), server.into()]
    }

    async fn read(stream: &mut TlsStream<DuplexStream>, room: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; room];
        let mut into = ReadBuf::new(&mut bytes);
        poll_fn(|context| poll_read(stream, context, &mut into)).await?;
        Ok(into.filled().to_vec())
    }

    #[tokio::test]
    async fn everything_arrives_in_order_however_records_and_reads_are_cut() {
        let sent: Vec<u8> = (0..251).cycle().take(500_000).collect();
        for buffer_bytes in [5_000, 20_000, 1 << 20] {
            let [mut client, mut server] = connected(buffer_bytes).await;
            let sending = async {
                for piece in sent.chunks(41_000) {
                    client.write_all(piece).await.unwrap();
                }
                client.shutdown().await.unwrap();
            };
            let receiving = async {
                let mut received = Vec::new();
                for room in [READ_BYTES_MIN, 100, 16_385, 200_000, READ_BYTES_MIN + 1].into_iter().cycle() {
                    match read(&mut server, room).await.unwrap() {
                        bytes if bytes.is_empty() => break,
                        bytes => received.extend(bytes),
                    }
                }
                received
            };
            assert!(tokio::join!(sending, receiving).1 == sent, "{buffer_bytes}");
        }
    }

    #[tokio::test]
    async fn one_read_takes_several_records() {
        let [mut client, mut server] = connected(1 << 20).await;
        client.write_all(&vec![7; 50_000]).await.unwrap();
        assert_eq!(read(&mut server, READ_BYTES_MAX).await.unwrap().len(), 50_000);
    }

    #[tokio::test]
    async fn a_forged_record_fails_both_sides() {
        let [mut client, mut server] = connected(1 << 20).await;
        client.get_mut().0.write_all(&[&[23, 3, 3, 0, 20][..], &[0; 20]].concat()).await.unwrap();
        assert_eq!(read(&mut server, READ_BYTES_MAX).await.unwrap_err().kind(), io::ErrorKind::InvalidData);
        assert!(client.read_u8().await.unwrap_err().to_string().contains("BadRecordMac"));
    }

    #[tokio::test]
    async fn an_end_that_is_not_announced_is_an_error() {
        let [client, mut server] = connected(1 << 20).await;
        drop(client);
        assert_eq!(read(&mut server, READ_BYTES_MAX).await.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }
}
