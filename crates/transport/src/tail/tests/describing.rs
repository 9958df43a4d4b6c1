//! Repeated questions for a node's description.

use tailwater_testkit::PATIENCE;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot};

use super::*;
use crate::LinkConfig;

/// Passes connections on to a node. Returns its URL, and a switch for each connection. Sending on the switch makes the
/// connection silent, and dropping the switch closes the connection.
async fn relay(node: SocketAddr) -> (String, mpsc::Receiver<oneshot::Sender<()>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (url, (opened, switches)) = (format!("http://{}", listener.local_addr().unwrap()), mpsc::channel(16));
    tokio::spawn(async move {
        while let Ok((mut near, _)) = listener.accept().await {
            let (mut far, (switch, switched)) = (TcpStream::connect(node).await.unwrap(), oneshot::channel());
            opened.send(switch).await.unwrap();
            tokio::spawn(async move {
                tokio::select! {
                    biased;
                    silenced = switched => if silenced.is_ok() { std::future::pending().await },
                    _ = copy_bidirectional(&mut near, &mut far) => {}
                }
            });
        }
    });
    (url, switches)
}

#[tokio::test]
async fn a_connection_is_reused_until_it_breaks_goes_silent_or_is_old() {
    let writer = Writer::new();
    let node = Node::start(&writer, TailServiceConfig::default());
    node.own.describe_with(ClusterReport::default);
    let (url, mut switches) = relay(node.address).await;
    let client = DescribeClient::new(&LinkConfig::default());
    let mut ask_over_one_new_connection = async || {
        for _ in 0..3 {
            client.report(&url, 0, PATIENCE).await.unwrap();
        }
        assert_eq!(switches.len(), 1);
        switches.try_recv().unwrap()
    };
    drop(ask_over_one_new_connection().await);

    ask_over_one_new_connection().await.send(()).unwrap();
    assert!(matches!(client.report(&url, 0, Duration::from_millis(50)).await, Err(DescribeFailed::Silent)));

    let _open = ask_over_one_new_connection().await;
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(31)).await;
    tokio::time::resume();
    ask_over_one_new_connection().await;
}

#[test]
fn after_a_failure_a_slow_lookup_delays_no_question_but_serves_a_later_one() {
    let writer = Writer::new();
    let node = Node::start(&writer, TailServiceConfig::default());
    Builder::new_current_thread().enable_all().max_blocking_threads(1).build().unwrap().block_on(async {
        let (url, client) = (node.url().replace("127.0.0.1", "localhost"), DescribeClient::new(&LinkConfig::default()));
        client.report(&url, 0, PATIENCE).await.unwrap_err();
        node.own.describe_with(ClusterReport::default);
        let ask_without_lookups = async || {
            let (_hold, held) = oneshot::channel::<()>();
            tokio::task::spawn_blocking(|| held.blocking_recv());
            client.report(&url, 0, Duration::from_millis(500)).await
        };
        assert!(matches!(ask_without_lookups().await, Err(DescribeFailed::Silent)));
        tailwater_testkit::until("a late connection answers", async || ask_without_lookups().await.is_ok()).await;
    });
}
