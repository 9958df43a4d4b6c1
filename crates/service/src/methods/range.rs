//! `KV.Range`: a validated request becomes a query of the fanout.

use std::time::Instant;

use tailwater_api::etcdserverpb as pb;
use tailwater_api::write::Caller;
use tailwater_fanout::{RangeAnswer, RangeQuery};
use tailwater_model::{KeyRange, Keys, Revision, Selection, Stage};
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
        let query = || RangeQuery {
            range: KeyRange::from_etcd(request.key.clone(), request.range_end.clone()),
            revision,
            selection: Selection::of(request),
            count_only: request.count_only,
            keys_only: request.keys_only,
        };
        let answer = self.range_in_turn(by, query, beside).await?;
        self.check_not_moved(request)?;
        Ok(answer)
    }

    /// Like [`ApiServer::read`], but only returns the number of keys in the answer, and their bytes. That needs no
    /// values, except to sort by them.
    pub(crate) async fn measure(
        &self,
        by: &Credentials,
        request: &pb::RangeRequest,
        revision: Revision,
        beside: usize,
    ) -> Result<(usize, usize), Fault> {
        let keys = pb::RangeRequest { keys_only: true, ..request.clone() };
        let events = self.read(by, &keys, Some(revision), beside).await?.events;
        let sizes = events.iter().map(|event| if request.keys_only { event.key().len() } else { event.whole_len() });
        Ok((events.len(), sizes.sum()))
    }
}
