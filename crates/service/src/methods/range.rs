//! `KV.Range`: a validated request becomes a query of the fanout.

use std::sync::Arc;
use std::time::Instant;

use tailwater_api::etcdserverpb as pb;
use tailwater_api::etcdserverpb::range_request::{SortOrder, SortTarget};
use tailwater_api::write::Caller;
use tailwater_fanout::{RangeAnswer, RangeQuery, SortBy};
use tailwater_model::{Event, KeyRange, Keys, Revision, Stage};
use tailwater_rpc::checks;
use tailwater_rpc::status::Fault;
use tailwater_state::{Auth, Right};

use crate::answer::range::{RangeChunks, RangeMessage};
use crate::auth::Credentials;
use crate::server::ApiServer;

impl ApiServer {
    /// `KV.Range`.
    pub(crate) async fn range(
        &self,
        credentials: &Credentials,
        request: pb::RangeRequest,
    ) -> Result<RangeChunks, Fault> {
        checks::range(&request)?;
        let start = Instant::now();
        let message = self.list(credentials, &request).await;
        let end = Instant::now();
        credentials.stages.mark(Stage::Walk, end);
        self.calls().range(end - start, message.is_ok());
        message?.into_chunks()
    }

    /// `KV.RangeStream` with a sort target but no sort order, which etcd accepts. The result is a single message,
    /// sorted like a `KV.Range` response. (etcd sorts each of its messages separately.)
    pub(crate) async fn sorted_range_stream(
        &self,
        credentials: &Credentials,
        request: pb::RangeRequest,
    ) -> Result<RangeChunks, Fault> {
        checks::range_stream(&request)?;
        let start = Instant::now();
        let message = self.list(credentials, &request).await;
        let end = Instant::now();
        credentials.stages.mark(Stage::Walk, end);
        self.calls().range(end - start, message.is_ok());
        message?.into_wrapped_chunks()
    }

    async fn list(&self, credentials: &Credentials, request: &pb::RangeRequest) -> Result<RangeMessage, Fault> {
        let keys = Keys::Range(&request.key, &request.range_end);
        let settled = self.settle_keys(request.serializable, request.revision, keys).await;
        credentials.stages.mark(Stage::Barrier, Instant::now());
        settled?;
        let may =
            |rules: &Auth, caller: &Caller| rules.check_range(caller, Right::Read, &request.key, &request.range_end);
        let (_, view) = self.authorize_settled(credentials, may).await?;
        let revision = (request.revision > 0).then_some(Revision(request.revision));
        let answer = self.read(credentials, request, revision, 0).await?;
        self.recheck(&view, credentials, may)?;
        self.check_cell(keys, Some(answer.header_revision))?;
        self.remember();
        let header = self.header(answer.header_revision);
        Ok(RangeMessage::new(header, answer, request.keys_only))
    }

    /// Runs `request` at `revision`. `beside` is the memory, in bytes, held by other range results in the same
    /// response.
    pub(crate) async fn read(
        &self,
        by: &Credentials,
        request: &pb::RangeRequest,
        revision: Option<Revision>,
        beside: usize,
    ) -> Result<RangeAnswer, Fault> {
        let plan = Plan::of(request);
        let query = || RangeQuery {
            range: KeyRange::from_etcd(request.key.clone(), request.range_end.clone()),
            revision,
            limit: if plan.sort_after.is_some() { plan.limit + 1 } else { plan.limit },
            sort: plan.sort,
            count_only: request.count_only,
            keys_only: request.keys_only && plan.sort_after != Some(SortBy::Value),
            revision_bounds: (
                request.min_mod_revision,
                request.max_mod_revision,
                request.min_create_revision,
                request.max_create_revision,
            ),
        };
        let mut answer = self.range_in_turn(by, query, beside).await?;
        self.check_not_moved(request)?;
        if let Some(by) = plan.sort_after {
            sort(&mut answer.events, by);
            answer.more = answer.events.len() > plan.limit;
            answer.events.truncate(plan.limit);
        }
        Ok(answer)
    }
}

/// How a request's limit and sort order are applied.
#[derive(Debug, PartialEq, Eq)]
pub struct Plan {
    /// The maximum number of keys, or 0 for all.
    pub limit: usize,
    /// The field to sort by, and whether the order is descending.
    pub sort: Option<(SortBy, bool)>,
    /// Set if there is a sort target but no sort order. etcd then reads the lowest `limit + 1` *keys* and sorts only
    /// those.
    pub sort_after: Option<SortBy>,
}

impl Plan {
    /// Reads the limit and the sort order as etcd does.
    pub fn of(request: &pb::RangeRequest) -> Self {
        let limit = usize::try_from(request.limit).unwrap_or(0);
        let by = match SortTarget::try_from(request.sort_target) {
            Ok(SortTarget::Version) => SortBy::Version,
            Ok(SortTarget::Create) => SortBy::Create,
            Ok(SortTarget::Mod) => SortBy::Mod,
            Ok(SortTarget::Value) => SortBy::Value,
            Ok(SortTarget::Key) | Err(_) => SortBy::Key,
        };
        let bounded = request.min_mod_revision != 0
            || request.max_mod_revision != 0
            || request.min_create_revision != 0
            || request.max_create_revision != 0;
        let (sort, sort_after) = match (SortOrder::try_from(request.sort_order), by) {
            (Ok(SortOrder::Descend), by) => (Some((by, true)), None),
            (_, SortBy::Key) => (None, None),
            (Ok(SortOrder::Ascend), by) => (Some((by, false)), None),
            (_, by) if limit == 0 || bounded || request.count_only => (Some((by, false)), None),
            (_, by) => (None, Some(by)),
        };
        Self { limit, sort, sort_after }
    }
}

/// Sorts by one field in ascending order. Ties stay in key order.
fn sort(events: &mut [Arc<Event>], by: SortBy) {
    match by {
        SortBy::Key => {}
        SortBy::Version => events.sort_by_key(|event| event.envelope().version),
        SortBy::Create => events.sort_by_key(|event| event.envelope().create_revision),
        SortBy::Mod => events.sort_by_key(|event| event.revision()),
        SortBy::Value => events.sort_by(|one, other| one.value().cmp(other.value())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sort_target_without_an_order_sorts_after_the_limit() {
        let mut request = pb::RangeRequest { limit: 3, sort_target: SortTarget::Mod as i32, ..Default::default() };
        assert_eq!(Plan::of(&request), Plan { limit: 3, sort: None, sort_after: Some(SortBy::Mod) });
        request.max_mod_revision = 9;
        assert_eq!(Plan::of(&request), Plan { limit: 3, sort: Some((SortBy::Mod, false)), sort_after: None });
        request.sort_order = SortOrder::Descend as i32;
        assert_eq!(Plan::of(&request), Plan { limit: 3, sort: Some((SortBy::Mod, true)), sort_after: None });
        let request = pb::RangeRequest { limit: -1, sort_order: SortOrder::Ascend as i32, ..Default::default() };
        assert_eq!(Plan::of(&request), Plan { limit: 0, sort: None, sort_after: None });
    }
}
