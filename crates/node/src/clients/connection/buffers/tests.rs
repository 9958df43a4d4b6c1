#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::timeout;

use super::*;

const BOUND: usize = 16 << 20;

async fn connect(memory: &SocketShare) -> (Tuned, TcpStream) {
    let (listener, client) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), TcpSocket::new_v4().unwrap());
    client.set_recv_buffer_size(128 << 10).unwrap();
    let client = client.connect(listener.local_addr().unwrap()).await.unwrap();
    let (server, _) = listener.accept().await.unwrap();
    let buffers = Buffers::new(&SockRef::from(&server), memory.sibling());
    (Tuned::new(Stream::Plain(server), buffers), client)
}

/// Loopback has nothing in flight, so unsent bytes stand in for those that a distant client hasn't acknowledged.
async fn connect_from_afar(memory: &SocketShare) -> (Tuned, TcpStream) {
    let (mut server, client) = connect(memory).await;
    socket(&server).set_tcp_notsent_lowat(1 << 30).unwrap();
    server.buffers.round_trip = Duration::from_secs(3600);
    (server, client)
}

fn socket(server: &Tuned) -> SockRef<'_> {
    tcp_socket(&server.stream).unwrap()
}

fn held(server: &Tuned) -> usize {
    queued(&socket(server)).unwrap().sending
}

/// Writes until the socket takes no more, and returns the number of bytes.
async fn fill(server: &mut Tuned) -> usize {
    let (bytes, mut sum) = (vec![0; 1 << 20], 0);
    while let Ok(written) = timeout(PERIOD / 10, server.write(&bytes)).await {
        sum += written.unwrap();
        // The kernel may exceed its limit by one packet.
        assert!(held(server) <= SMALL_BYTES + server.buffers.extra() + (66 << 10));
    }
    sum
}

async fn idle(server: &mut Tuned) {
    timeout(3 * PERIOD, server.read_u8()).await.unwrap_err();
}

fn is_unused(memory: &SocketShare) -> bool {
    memory.sibling().resize_urgently(BOUND / 2)
}

#[tokio::test(start_paused = true)]
async fn a_client_that_does_not_read_gets_no_more_memory() {
    let (mut server, _client) = connect(&SocketShare::standalone(BOUND)).await;
    fill(&mut server).await;
    idle(&mut server).await;
    assert!(held(&server) < SMALL_BYTES && server.buffers.extra() == 0);
}

#[tokio::test(start_paused = true)]
async fn a_full_send_buffer_grows_and_is_counted_until_it_has_drained() {
    let memory = SocketShare::standalone(BOUND);
    let (mut server, mut client) = connect_from_afar(&memory).await;
    let sent = fill(&mut server).await;
    assert!(socket(&server).send_buffer_size().unwrap() > SMALL_BYTES);
    idle(&mut server).await;
    assert!(SMALL_BYTES + server.buffers.extra() >= held(&server));
    client.read_exact(&mut vec![0; sent]).await.unwrap();
    idle(&mut server).await;
    assert_eq!(socket(&server).send_buffer_size().unwrap(), SMALL_BYTES);
    assert!(is_unused(&memory));
}

#[tokio::test(start_paused = true)]
async fn clients_that_vanish_stay_within_the_bound_even_after_their_connections_close() {
    let memory = SocketShare::standalone(BOUND);
    let (mut servers, mut clients) = (Vec::new(), Vec::new());
    for _ in 0..8 {
        let (mut server, client) = connect_from_afar(&memory).await;
        fill(&mut server).await;
        servers.push(server);
        clients.push(client);
    }
    assert!(servers.iter().map(held).sum::<usize>() <= BOUND / 2 + servers.len() * SMALL_BYTES);
    drop(servers);
    sleep(2 * PERIOD).await;
    assert!(!is_unused(&memory));
    sleep(Duration::from_secs(60)).await;
    assert!(is_unused(&memory));
    assert_eq!(clients[0].read_to_end(&mut Vec::new()).await.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn a_closed_connection_delivers_its_grown_buffer() {
    let (mut server, mut client) = connect_from_afar(&SocketShare::standalone(BOUND)).await;
    let sent = fill(&mut server).await;
    drop(server);
    assert_eq!(client.read_to_end(&mut Vec::new()).await.unwrap(), sent);
}

#[tokio::test(start_paused = true)]
async fn a_receive_buffer_grows_while_a_distant_client_sends_if_there_is_room() {
    for (round_trip, bound, grows) in [(PERIOD, BOUND, true), (PERIOD, BOUND / 4, false), (NEARBY / 2, BOUND, false)] {
        let (mut server, mut client) = connect(&SocketShare::standalone(bound)).await;
        server.buffers.round_trip = round_trip;
        let (sent, mut read) = (vec![0; STEP_BYTES], vec![0; STEP_BYTES]);
        tokio::try_join!(client.write_all(&sent), server.read_exact(&mut read)).unwrap();
        assert_eq!(socket(&server).recv_buffer_size().unwrap() > SMALL_BYTES, grows);
        idle(&mut server).await;
        assert_eq!((socket(&server).recv_buffer_size().unwrap(), server.buffers.extra()), (SMALL_BYTES, 0));
    }
}

/// An HTTP/1.1 client may still be sending the requests of a stream, or its next request.
#[tokio::test]
async fn output_arrives_whole_although_the_client_sends_after_the_shutdown() {
    let (mut server, mut client) = connect(&SocketShare::standalone(BOUND)).await;
    let sent = fill(&mut server).await;
    let closing = tokio::spawn(async move { server.shutdown().await });
    tokio::task::yield_now().await;
    client.write_all(b"more").await.unwrap();
    assert_eq!(client.read_to_end(&mut Vec::new()).await.unwrap(), sent);
    closing.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_waits_only_for_undelivered_output_and_not_for_ever() {
    let memory = SocketShare::standalone(BOUND);
    let ((mut unused, _client), (mut stalled, _other)) = (connect(&memory).await, connect(&memory).await);
    fill(&mut stalled).await;
    let begin = Instant::now();
    unused.shutdown().await.unwrap();
    assert_eq!(begin.elapsed(), Duration::ZERO);
    stalled.shutdown().await.unwrap();
    assert_eq!(begin.elapsed().as_secs(), DELIVERY_MAX.as_secs());
}
