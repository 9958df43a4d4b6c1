//! Small calls travel in batches, and writes go to the leader.

use futures_util::future::join_all;

use super::*;

fn calls(server: &Server, method: &str) -> f64 {
    let (metrics, label) = (get(server.port, "/metrics").body, format!("grpc_method=\"{method}\""));
    let line = metrics.lines().find(|line| line.starts_with("grpc_server_started_total") && line.contains(&label));
    line.unwrap().rsplit(' ').next().unwrap().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_of_any_size_get_their_own_answers_and_writes_skip_the_fanout() {
    let tier = Tier::start(&[""]);
    let kv = tier.gateway.kv().await;
    let sizes = [1, 1000, 20_000, 65_500, 65_536, 300_000].repeat(20);
    join_all(sizes.iter().enumerate().map(async |(at, size)| {
        let (mut kv, key, value) = (kv.clone(), format!("k{at}"), "v".repeat(*size));
        kv.put(put(&key, &value)).await.unwrap();
        let read = pb::RangeRequest { key: key.clone().into(), serializable: true, ..Default::default() };
        let found = kv.range(read).await.unwrap().into_inner().kvs.remove(0);
        assert!(found.key == key && found.value == value);
        let replaced = kv.put(pb::PutRequest { prev_kv: true, ..put(&key, "") }).await.unwrap().into_inner();
        assert_eq!(replaced.prev_kv, Some(found));
        assert_eq!(kv.put(pb::PutRequest { lease: 7, ..put(&key, "") }).await.unwrap_err().code(), Code::NotFound);
    }))
    .await;
    assert_eq!(
        [calls(&tier.member, "Put"), calls(&tier.fanouts[0], "Put"), calls(&tier.member, "Range")],
        [360.0, 0.0, 0.0]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_call_of_a_batch_has_only_its_own_rights() {
    let tier = Tier::start(&[""]);
    let token = with_auth(&tier.member).await;
    let mut codes = Vec::new();
    for server in [&tier.member, &tier.gateway] {
        let kv = server.kv().await;
        let cases = [(&*token, "/a/1"), (&token, "/b/1"), ("", "/a/1"), ("tw1.AAAA.AAAA", "/a/1")].repeat(10);
        codes.push(
            join_all(cases.into_iter().map(async |(token, key)| {
                let read =
                    kv.clone().range(by(token, pb::RangeRequest { key: key.into(), ..Default::default() })).await;
                [read.err(), kv.clone().put(by(token, put(key, "v"))).await.err()]
                    .map(|error| error.map(|it| it.code()))
            }))
            .await,
        );
    }
    assert_eq!((codes[0][0][0], codes[0][1]), (None, [Some(Code::PermissionDenied); 2]));
    assert_eq!(codes[0], codes[1]);
}
