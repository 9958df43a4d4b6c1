//! Rows for the calls that operators and their tools make.

use tailwater_api::etcdserverpb::{self as pb, cluster_client::ClusterClient, maintenance_client::MaintenanceClient};

use super::{Row, repeated, row};
use crate::connection::Connection;
use crate::load::kv;
use crate::tier::features::stopwatch::Cost;
use crate::tier::features::store::{Size, Store};

pub(super) fn rows(size: Size) -> Vec<Row> {
    vec![
        repeated("Status", async |store| Ok(client(store).status(pb::StatusRequest {}).await?.get_ref().errors.len())),
        repeated("Alarm", async |store| {
            Ok(client(store).alarm(pb::AlarmRequest::default()).await?.get_ref().alarms.len())
        }),
        repeated("MemberList", async |store| {
            let request = pb::MemberListRequest { linearizable: true };
            Ok(ClusterClient::new(store.connection.clone()).member_list(request).await?.get_ref().members.len())
        }),
        repeated("HashKV", async |store| Ok(client(store).hash_kv(pb::HashKvRequest::default()).await.map(|_| 0)?)),
        repeated("Hash", async |store| Ok(client(store).hash(pb::HashRequest {}).await.map(|_| 0)?)),
        repeated("Snapshot", async |store| {
            let mut parts = client(store).snapshot(pb::SnapshotRequest {}).await?.into_inner();
            while parts.message().await?.is_some() {}
            Ok(0)
        }),
        row("Compact the first time", compact),
        row("Compact after n/2 updates", async move |store| {
            store.update_half(size).await?;
            compact(store).await
        }),
        row("Defragment", async |store| {
            store.cpu.once(async { Ok(client(store).defragment(pb::DefragmentRequest {}).await.map(|_| 0)?) }).await
        }),
    ]
}

fn client(store: &Store) -> MaintenanceClient<Connection> {
    MaintenanceClient::new(store.connection.clone())
}

async fn compact(store: &Store) -> anyhow::Result<Cost> {
    let request = pb::CompactionRequest { revision: store.revision().await?, physical: true };
    store.cpu.once(async { Ok(kv(&store.connection).compact(request).await.map(|_| 0)?) }).await
}
