#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use http::{Request, Response};
use http_body::Frame;
use tokio::io::{AsyncWriteExt as _, DuplexStream, duplex};

use super::*;
use crate::Call;
use crate::body::Incoming;
use crate::frame::{Head, flag};

const CONFIG: Config = Config {
    stream_window_bytes: 1 << 16,
    connection_window_bytes: 1 << 16,
    streams_max: u32::MAX,
    headers_bytes_max: 1 << 14,
    pings_apart: Duration::ZERO,
    keepalive_interval: Duration::ZERO,
    keepalive_timeout: Duration::ZERO,
};

/// A body that never ends.
struct Endless;

impl Body for Endless {
    type Data = Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        Poll::Ready(Some(Ok(Frame::data(Bytes::from_static(&[7; 1000])))))
    }
}

fn answer(_: Request<Incoming>) -> Call<Endless> {
    Box::pin(async { Response::new(Endless) })
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let head = Head { len: payload.len(), kind, flags, stream };
    [&head.to_bytes()[..], payload].concat()
}

type Tested = Connection<DuplexStream, fn(Request<Incoming>) -> Call<Endless>, Endless>;

/// Creates a connection with endless responses. The client grants `window` extra bytes and has a socket buffer of
/// `socket` bytes.
async fn stalled(streams: u32, window: u32, socket: usize) -> (DuplexStream, Tested) {
    let (mut client, server) = duplex(socket);
    let mut connection: Tested = Connection::new(server, CONFIG, answer);
    let mut sent = frame(kind::SETTINGS, 0, 0, &[0, 4, 0x7f, 0xff, 0xff, 0xff]);
    if window > 0 {
        sent.extend(frame(kind::WINDOW_UPDATE, 0, 0, &window.to_be_bytes()));
    }
    for stream in 0..streams {
        sent.extend(frame(kind::HEADERS, flag::END_HEADERS | flag::END_STREAM, 2 * stream + 1, &[0x83, 0x86, 0x84]));
    }
    client.write_all(&sent).await.unwrap();
    let mut cx = Context::from_waker(Waker::noop());
    for _ in 0..20 {
        assert!(Pin::new(&mut connection).poll(&mut cx).is_pending());
    }
    (client, connection)
}

#[tokio::test]
async fn a_busy_connection_lets_new_requests_in_after_little_output() {
    let (client, connection) = stalled(200, 1 << 30, 1 << 30).await;
    let (mut caller, callee) = tokio::net::UnixStream::pair().unwrap();
    let window = connection.sending.window;
    let mut connection = Box::pin(connection);
    // The runtime learns of this byte only when it looks at its sockets.
    caller.writable().await.unwrap();
    let called = tokio::spawn(async move { callee.readable().await });
    caller.write_all(b"x").await.unwrap();
    let busy = tokio::spawn(poll_fn(move |cx| {
        if called.is_finished() {
            return Poll::Ready(window - connection.sending.window);
        }
        connection.as_mut().poll(cx).map(|end| panic!("{end:?}"))
    }));
    let sent = usize::try_from(busy.await.unwrap()).unwrap();
    assert!(sent <= 8 * GATHER_BYTES, "{sent} bytes went first");
    drop(client);
}

#[tokio::test]
async fn a_blocked_stream_joins_the_wait_list_only_once() {
    let mut cx = Context::from_waker(Waker::noop());
    // Either the connection's window is exhausted or the socket is full.
    for (window, socket) in [(0, 1 << 20), (1 << 30, 1 << 12)] {
        let (_client, mut connection) = stalled(5, window, socket).await;
        let waiting = |connection: &Tested| (connection.waiting_for_window.len(), connection.waiting_for_room.len());
        let before = waiting(&connection);
        assert_eq!(before, if window == 0 { (5, 0) } else { (0, 5) });
        for _ in 0..100 {
            connection.slots.iter().for_each(|slot| slot.task.wake_by_ref());
            assert!(Pin::new(&mut connection).poll(&mut cx).is_pending());
        }
        assert_eq!(waiting(&connection), before);
    }
}

#[tokio::test]
async fn calls_start_in_order_although_a_reused_slot_is_still_queued() {
    let open = |stream, name| frame(kind::HEADERS, flag::END_HEADERS, stream, &[0x83, 0x86, 0x04, 2, b'/', name]);
    let reset = |stream| frame(kind::RST_STREAM, 0, stream, &[0; 4]);
    // The freed slot has been woken in the first case, and is in the connection's own queue in the second.
    for packet in [
        [reset(1), open(3, b'b'), open(5, b'c')].concat(),
        [open(3, b'x'), open(5, b'b'), reset(3), open(7, b'c')].concat(),
    ] {
        let started = RefCell::new(String::new());
        let service = |request: Request<Incoming>| -> Call<Endless> {
            started.borrow_mut().push_str(request.uri().path());
            Box::pin(std::future::pending())
        };
        let (mut client, server) = duplex(1 << 12);
        let mut connection = Connection::new(server, CONFIG, service);
        for packet in [[frame(kind::SETTINGS, 0, 0, &[]), open(1, b'a')].concat(), packet] {
            client.write_all(&packet).await.unwrap();
            assert!(Pin::new(&mut connection).poll(&mut Context::from_waker(Waker::noop())).is_pending());
            connection.slots[0].task.wake_by_ref();
        }
        assert_eq!(*started.borrow(), "/a/b/c");
    }
}
