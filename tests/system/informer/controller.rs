//! Runs the client crate's `controller` example as a separate process.

use std::process::Stdio;
use std::time::Instant;

use tailwater_client::Client;
use tailwater_client::api::{DeleteRangeRequest, PutRequest, RangeRequest};
use tailwater_testkit::{PATIENCE, Process, built};
use tailwater_tests::{Options, Server};

use crate::informer::kinds;
use crate::informer::support::{client, put};

fn start(url: &str) -> Process {
    let mut command = tailwater_testkit::command(built("examples/controller").unwrap());
    Process::spawn(command.arg(url).stdin(Stdio::null()).stderr(Stdio::null())).unwrap()
}

async fn value(client: &Client, key: &str) -> Option<String> {
    let answer = client.range(RangeRequest { key: key.to_owned().into(), ..Default::default() }).await.unwrap();
    answer.kvs.first().map(|kv| String::from_utf8(kv.value.to_vec()).unwrap())
}

/// Waits until `key` has the value `wanted`. `None` waits for its deletion.
async fn becomes(client: &Client, key: &str, wanted: Option<String>) {
    let until = Instant::now() + PATIENCE;
    loop {
        let value = value(client, key).await;
        if value == wanted {
            return;
        }
        assert!(Instant::now() < until, "{key} is {value:?}, not {wanted:?}");
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
}

async fn delete(client: &Client, key: &str) {
    client.delete_range(DeleteRangeRequest { key: key.to_owned().into(), ..Default::default() }).await.unwrap();
}

#[tokio::test]
async fn the_example_reconciles_statuses_with_specs() {
    for kind in kinds("the client's example on etcd") {
        let server = Server::start(kind, &Options::default()).await.unwrap();
        let client = client(server.url());
        let status = |revision, replicas| Some(format!(r#"{{"observed_revision":{revision},"replicas":{replicas}}}"#));
        let a = put(&client, "spec/a", r#"{"replicas": 3}"#).await;
        put(&client, "status/gone", r#"{"observed_revision": 1, "replicas": 1}"#).await;
        let controller = start(server.url());
        becomes(&client, "status/a", status(a, 3)).await;
        becomes(&client, "status/gone", None).await;
        let b = put(&client, "spec/b", r#"{"replicas": 1}"#).await;
        becomes(&client, "status/b", status(b, 1)).await;
        // The controller corrects another client's write.
        put(&client, "status/b", r#"{"observed_revision": 0, "replicas": 9}"#).await;
        becomes(&client, "status/b", status(b, 1)).await;
        // An undecodable spec counts as deleted until it is fixed.
        put(&client, "spec/b", "three").await;
        becomes(&client, "status/b", None).await;
        drop(controller);
        // Make changes while the controller is down.
        delete(&client, "spec/a").await;
        let b = put(&client, "spec/b", r#"{"replicas": 2}"#).await;
        let _controller = start(server.url());
        becomes(&client, "status/a", None).await;
        becomes(&client, "status/b", status(b, 2)).await;
        let put = PutRequest { key: "spec/b".into(), ..Default::default() };
        assert!(client.compare_and_put(put, b - 1).await.unwrap().is_none(), "it has changed since");
    }
}
