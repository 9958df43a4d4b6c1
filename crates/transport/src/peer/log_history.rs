//! Compares two members' log histories before they exchange raft messages.

use std::time::Duration;

use tailwater_api::peer;
use tailwater_api::peer::comparison_client::ComparisonClient;
use tailwater_api::peer::comparison_server::{Comparison, ComparisonServer};
use tailwater_consensus::{LogHistory, Rank};
use tailwater_model::{MemberId, Position, Term};
use tonic::{Code, Request, Response, Status};

use super::{Inner, Peers};
use crate::Channel;
use crate::guard::Refused;

/// Maximum size of a backup's digest.
const DIGEST_BYTES_MAX: usize = 64;
/// Maximum request size. A request holds a few numbers and the sender's URLs.
const QUESTION_BYTES_MAX: usize = 64 << 10;
/// Polling interval while waiting for the replica to be attached.
const SINK_PAUSE: Duration = Duration::from_millis(5);

/// Compares log histories with a peer and returns `false` if they have diverged. Fails if its release is too old.
pub(super) async fn ask(inner: &Inner, channel: Channel, to: MemberId) -> Result<bool, Status> {
    // Links start while the replica is still being created, so wait for it to be attached.
    let sink = loop {
        match inner.sink() {
            Some(sink) => break sink,
            None => tokio::time::sleep(SINK_PAUSE).await,
        }
    };
    let question = peer::LogHistory { hello: Some(inner.greeter.hello(to)), ..message(&sink.log_history()) };
    let answer = ComparisonClient::new(channel.clone()).compare(question).await?.into_inner();
    inner.check_callee(answer.hello.as_ref(), channel).await?;
    Ok(sink.compare(to, &log_history(&answer)?, answer.is_other))
}

/// Serves `tailwater.peer.v1.Comparison`.
#[derive(Clone)]
pub struct ComparisonService {
    peers: Peers,
}

impl ComparisonService {
    pub(super) fn new(peers: Peers) -> Self {
        Self { peers }
    }

    /// Returns the service for the peer port.
    #[must_use]
    pub fn into_server(self) -> ComparisonServer<Self> {
        ComparisonServer::new(self).max_decoding_message_size(QUESTION_BYTES_MAX)
    }
}

#[tonic::async_trait]
impl Comparison for ComparisonService {
    async fn compare(&self, request: Request<peer::LogHistory>) -> Result<Response<peer::LogHistory>, Status> {
        let remote = request.remote_addr();
        let refused = request.extensions().get::<Refused>().cloned();
        let question = request.into_inner();
        let inner = &self.peers.inner;
        let answer = answer(inner, &question, refused).await;
        if let Err(refusal) = &answer
            && refusal.code() == Code::FailedPrecondition
        {
            inner.log_refusal(question.hello.as_ref(), remote, refusal);
        }
        answer.map(Response::new)
    }
}

async fn answer(
    inner: &Inner,
    question: &peer::LogHistory,
    refused: Option<Refused>,
) -> Result<peer::LogHistory, Status> {
    let from = inner.check_hello(question.hello.as_ref())?;
    if let Some(Refused(refusal)) = refused {
        inner.check_removed(from)?;
        return Err(refusal);
    }
    if let Some(hello) = &question.hello {
        inner.check_caller(hello).await?;
    }
    let Some(sink) = inner.sink() else {
        return Err(Status::unavailable("this member has not started yet"));
    };
    let is_other = !sink.compare(from, &log_history(question)?, false);
    Ok(peer::LogHistory { hello: Some(inner.greeter.hello(from)), is_other, ..message(&sink.log_history()) })
}

fn message(log_history: &LogHistory) -> peer::LogHistory {
    peer::LogHistory {
        restored: log_history.restored.clone(),
        committed: log_history.committed.0,
        committed_term: log_history.term.0,
        voters: log_history.rank.voters,
        leader_term: log_history.rank.term.0,
        left_behind: log_history.left_behind.iter().map(|member| member.0).collect(),
        ..Default::default()
    }
}

fn log_history(message: &peer::LogHistory) -> Result<LogHistory, Status> {
    if message.restored.len() > DIGEST_BYTES_MAX {
        return Err(Status::invalid_argument("invalid peer request: the backup digest is too long"));
    }
    Ok(LogHistory {
        restored: message.restored.clone(),
        committed: Position(message.committed),
        term: Term(message.committed_term),
        rank: Rank { voters: message.voters, term: Term(message.leader_term) },
        left_behind: message.left_behind.iter().copied().map(MemberId).collect(),
    })
}
