//! The watch on which a Lock, Campaign or Observe call waits. It resumes when its stream ends, as a client's would.

use std::time::Duration;

use tailwater_api::etcdserverpb as pb;

use crate::service::caller::Caller;
use crate::wire::answers::Answers;
use crate::wire::methods::Method;
use crate::wire::status::{Code, Fault};

/// The pause after a stream that has ended without any response, so that a lasting refusal doesn't take a whole core.
const REFUSED_PAUSE: Duration = Duration::from_millis(100);

/// A watch opened on a client's behalf.
pub(crate) struct Watching {
    caller: Caller,
    /// The request that resumes after the last event.
    create: pb::WatchCreateRequest,
    answers: Answers,
    has_answered: bool,
}

impl Watching {
    pub(crate) async fn open(caller: &Caller, key: Vec<u8>, range_end: Vec<u8>, from: i64) -> Result<Self, Fault> {
        let create = pb::WatchCreateRequest {
            key: key.into(),
            range_end: range_end.into(),
            start_revision: from,
            ..Default::default()
        };
        Self::create(caller.clone(), create).await
    }

    async fn create(caller: Caller, create: pb::WatchCreateRequest) -> Result<Self, Fault> {
        let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create.clone()));
        let answers = caller.stream(Method::Watch, &pb::WatchRequest { request_union }).await?;
        Ok(Self { caller, create, answers, has_answered: false })
    }

    /// Returns the next response that contains events.
    pub(crate) async fn next(&mut self) -> Result<pb::WatchResponse, Fault> {
        loop {
            let response: pb::WatchResponse = match self.answers.decoded().await {
                Ok(Some(response)) => response,
                Ok(None) => return Err(Fault::Other(Code::Unknown, "lost watcher waiting for delete".to_owned())),
                Err(end) => {
                    self.resume(end).await?;
                    continue;
                }
            };
            self.has_answered = true;
            if response.compact_revision != 0 {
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

    /// Opens the watch again, or returns `end`.
    async fn resume(&mut self, end: Fault) -> Result<(), Fault> {
        // Only a client that has asked for it gets "no leader".
        let is_final = end.status().0 != Code::Unavailable || end.status() == Fault::NoLeader.status();
        if is_final || is_interrupted(&end) || self.caller.is_draining() {
            return Err(end);
        }
        if !self.has_answered {
            tokio::time::sleep(REFUSED_PAUSE).await;
        }
        *self = Self::create(self.caller.clone(), self.create.clone()).await?;
        Ok(())
    }
}

/// Whether a watch has ended as it does when its keys move to another cell. The caller can read them and watch again.
pub(crate) fn is_interrupted(fault: &Fault) -> bool {
    *fault == Fault::Compacted || *fault == Fault::other_cell()
}
