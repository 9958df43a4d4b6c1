//! The watch on which a Lock, Campaign or Observe call waits. It resumes when its stream ends, as a client's would.

use tailwater_api::etcdserverpb as pb;
use tailwater_rpc::answers::Answers;
use tailwater_rpc::methods::Method;
use tailwater_rpc::status::{Code, Fault};

use super::outage::Outage;
use crate::caller::Caller;

/// A watch opened on a client's behalf.
pub(crate) struct Watching {
    caller: Caller,
    /// The request that resumes after the last event.
    create: pb::WatchCreateRequest,
    answers: Answers,
    outage: Outage,
    compacted: Option<i64>,
}

impl Watching {
    pub(crate) async fn open(caller: &Caller, key: Vec<u8>, range_end: Vec<u8>, from: i64) -> Result<Self, Fault> {
        let create = pb::WatchCreateRequest {
            key: key.into(),
            range_end: range_end.into(),
            start_revision: from,
            ..Default::default()
        };
        let mut outage = Outage::default();
        let answers = open_stream(caller, &create, &mut outage).await?;
        Ok(Self { caller: caller.clone(), create, answers, outage, compacted: None })
    }

    /// Returns the oldest revision that can still be read, if the watch has ended as compacted.
    pub(crate) fn compacted(&self) -> Option<i64> {
        self.compacted
    }

    /// Returns the next response that contains events.
    pub(crate) async fn next(&mut self) -> Result<pb::WatchResponse, Fault> {
        loop {
            let response: pb::WatchResponse = match self.answers.decoded().await {
                Ok(Some(response)) => response,
                Ok(None) => return Err(Fault::Other(Code::Unknown, "lost watcher waiting for delete".to_owned())),
                Err(end) if is_interrupted(&end) => return Err(end),
                Err(end) => {
                    self.outage.bear(&self.caller, end).await?;
                    self.answers = open_stream(&self.caller, &self.create, &mut self.outage).await?;
                    continue;
                }
            };
            self.outage = Outage::default();
            if response.compact_revision != 0 {
                self.compacted = Some(response.compact_revision);
                return Err(Fault::Compacted);
            }
            if response.canceled {
                return Err(Fault::Other(Code::Unknown, response.cancel_reason));
            }
            if let Some(last) = response.events.last().and_then(|event| event.kv.as_ref()) {
                self.create.start_revision = last.mod_revision + 1;
                return Ok(response);
            }
        }
    }
}

async fn open_stream(caller: &Caller, create: &pb::WatchCreateRequest, outage: &mut Outage) -> Result<Answers, Fault> {
    let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create.clone()));
    let request = pb::WatchRequest { request_union };
    loop {
        match caller.stream(Method::Watch, &request).await {
            Err(fault) if !is_interrupted(&fault) => outage.bear(caller, fault).await?,
            opened => return opened,
        }
    }
}

/// Whether a watch has ended as it does when its keys move to another cell. The caller can read them and watch again.
pub(crate) fn is_interrupted(fault: &Fault) -> bool {
    *fault == Fault::Compacted || *fault == Fault::other_cell()
}
