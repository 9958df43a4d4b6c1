//! Time limits with slow names, slow handshakes and silent nodes.

use tailwater_tls::{Door, ServerTls, TlsConfig};
use tokio::net::{TcpListener, TcpStream};

use super::*;
use crate::{Asker, DescribeFailed, Directory, PeerPort, PortInfo, ask_standing, fetch_report, fetch_text, send_claim};

const LIMIT: Duration = Duration::from_secs(1);
const TOO_LONG: Duration = Duration::from_millis(1500);

async fn listen() -> (TcpListener, u16) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let port = listener.local_addr().expect("bound").port();
    (listener, port)
}

/// Starts a peer port without services.
async fn serve() -> u16 {
    let (listener, port) = listen().await;
    let info = PortInfo { directory: Arc::new(Directory::new(1)), version: Arc::new(String::new) };
    tokio::spawn(PeerPort::new(info).into_server().serve(listener.into_std().expect("a socket"), Door::plain()));
    port
}

fn with_tls() -> (LinkConfig, Door, tempfile::TempDir) {
    let dir = tempfile::tempdir().expect("a directory");
    let (cert, key) = tailwater_tls::self_signed(dir.path(), &["127.0.0.1".into()], 1).expect("a certificate");
    let tls = TlsConfig { cert_file: Some(cert), key_file: Some(key), is_self_signed: true, ..TlsConfig::default() };
    let door = Door::secure(ServerTls::new(&tls).expect("usable"));
    (LinkConfig { tls: Some(ClientTls::new(tls)), ..LinkConfig::default() }, door, dir)
}

async fn assert_answers(url: &str, link: &LinkConfig) {
    let asker = Asker::default();
    let answers = tokio::join!(
        fetch_report(url, 0, LIMIT, link),
        ask_standing(&asker, url, LIMIT, link),
        send_claim(Default::default(), url, LIMIT, link)
    );
    let (Err(DescribeFailed::ClientUrl(_)), Err(DescribeFailed::Failed(standing)), Err(DescribeFailed::Failed(claim))) =
        &answers
    else {
        panic!("{answers:?}");
    };
    assert_eq!([standing.code(), claim.code()], [tonic::Code::Unimplemented; 2], "the port has neither service");
}

#[test]
fn a_slow_name_lookup_does_not_count_against_the_node() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().max_blocking_threads(1).build();
    runtime.expect("a runtime").block_on(async {
        let (url, link) = (format!("http://localhost:{}", serve().await), LinkConfig::default());
        // Lookups wait for this thread.
        tokio::task::spawn_blocking(|| std::thread::sleep(TOO_LONG));
        tokio::join!(assert_answers(&url, &link), fetch_text(&url, "/version", LIMIT, &link)).1.expect("a version");
    });
}

#[tokio::test]
async fn a_node_may_take_long_to_check_our_certificate() {
    let ((link, door, _dir), (listener, port), plain) = (with_tls(), listen().await, serve().await);
    tokio::spawn(async move {
        while let Ok((stream, remote)) = listener.accept().await {
            let mut near = door.accept(stream, remote).await.expect("a handshake").stream;
            tokio::spawn(async move {
                tokio::time::sleep(TOO_LONG).await;
                tokio::io::copy_bidirectional(&mut near, &mut TcpStream::connect(("127.0.0.1", plain)).await?).await
            });
        }
    });
    Box::pin(assert_answers(&format!("https://127.0.0.1:{port}"), &link)).await;
}

#[tokio::test(start_paused = true)]
async fn a_frozen_node_is_given_up_at_its_first_silent_step() {
    let ((link, _, _dir), (_frozen, port)) = (with_tls(), listen().await);
    for scheme in ["http", "https"] {
        let begun = tokio::time::Instant::now();
        let failed =
            fetch_report(&format!("{scheme}://127.0.0.1:{port}"), 0, LIMIT, &link).await.expect_err("no answer");
        assert!(
            matches!(failed, DescribeFailed::Silent | DescribeFailed::Connect(ConnectError::Silent { .. })),
            "{failed}"
        );
        // The paused clock also skips ahead while TCP connects.
        assert!(begun.elapsed() < 3 * LIMIT);
    }
}
