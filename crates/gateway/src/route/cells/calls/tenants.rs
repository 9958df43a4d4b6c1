//! Routes the calls that save and restore some of the keys.

use std::time::Duration;

use axum::body::Body;
use http::Response;
use prost::Message;
use tailwater_api::cells::Span;
use tailwater_api::tenants::{ExportRequest, ExportResponse, RestoreRequest, RestoreResponse};
use tailwater_model::{KeyRange, Slot, Slots};
use tailwater_rpc::status::Fault;
use tokio::time::timeout;

use super::{Call, reply};

/// How long to wait for a home whose answer isn't needed.
const HOME_PATIENCE: Duration = Duration::from_secs(1);

impl Call<'_> {
    pub(super) async fn export(&self, request: ExportRequest) -> Result<Response<Body>, Fault> {
        let (mut all, others) = self.ask_in_turn::<ExportResponse>(&request.spans, &request, true).await?;
        let quotas = others.into_iter().filter_map(|part| part.settings).flat_map(|settings| settings.quotas);
        all.settings.get_or_insert_default().quotas.extend(quotas);
        Ok(reply(&all))
    }

    pub(super) async fn restore(&self, request: RestoreRequest) -> Result<Response<Body>, Fault> {
        let is_in_home = self.owners_of(&request.spans).iter().any(|slot| slot == Slot::HOME);
        // The keys of other cells can be put back while the home is away.
        let needs_home = is_in_home || request.foreign_revision != 0 || request.settings.is_some();
        let (mut all, others) = self.ask_in_turn::<RestoreResponse>(&request.spans, &request, needs_home).await?;
        if !is_in_home {
            all.room_bytes = None;
            all.put_bytes_max = u64::MAX;
        }
        for part in others {
            all.quotas.extend(part.quotas);
            all.obstacle = all.obstacle.max(part.obstacle);
            all.room_bytes = all.room_bytes.into_iter().chain(part.room_bytes).min();
            all.put_bytes_max = all.put_bytes_max.min(part.put_bytes_max);
        }
        if !request.is_check && request.settings.is_some_and(|settings| !settings.users.is_empty()) {
            self.spread(true).await?;
        }
        Ok(reply(&all))
    }

    /// Returns the answers of the home, and of the other cells that hold any of the keys. The home comes first, because
    /// it compacts for all cells, and so must know of a jump before it follows it.
    async fn ask_in_turn<A: Message + Default>(
        &self,
        spans: &[Span],
        request: &impl Message,
        needs_home: bool,
    ) -> Result<(A, Vec<A>), Fault> {
        let client = self.client()?;
        let of_home = client.unary(Slot::HOME, self.method, request, &[]);
        let of_home = if needs_home {
            of_home.await?
        } else {
            timeout(HOME_PATIENCE, of_home).await.ok().and_then(Result::ok).unwrap_or_default()
        };
        let mut others = Vec::new();
        for slot in self.owners_of(spans).without(Slot::HOME).iter() {
            others.push(client.unary(slot, self.method, request, &[]).await?);
        }
        Ok((of_home, others))
    }

    fn owners_of(&self, spans: &[Span]) -> Slots {
        let ranges = spans.iter().map(|span| KeyRange::from(span).to_etcd());
        ranges.fold(Slots::default(), |all, (key, range_end)| all.and(self.routes.table.owners(&key, &range_end)))
    }
}
