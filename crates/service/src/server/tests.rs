#![allow(clippy::unwrap_used)]

use std::sync::atomic::AtomicU64;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use tailwater_api::write::command::Command;
use tailwater_eventlog::{EventLogConfig, LocalSource};
use tailwater_fanout::FanoutConfig;
use tailwater_model::{
    Fact, Frame, History, HistoryChunk, HistoryError, HistoryId, HistoryPoint, KeyRange, LiveChunk, Source,
    SourceError, StateChunk, StateQuery, Tail, TailConfig, TailError, Term,
};
use tailwater_plane::{ConsensusStatus, Proposal, Reply};
use tailwater_rpc::call::Answering;
use tailwater_rpc::cors::AccessControl;
use tailwater_state::Applied;

use super::*;
use crate::auth::AuthConfig;
use crate::config::AutoCompaction;

/// A write plane that confirms a position, and does nothing else.
pub(crate) struct Confirms(pub(crate) Arc<AtomicU64>);

pub(crate) fn no_leader<T: Send + 'static>() -> Reply<'static, T> {
    Box::pin(std::future::ready(Err(ProposeError::NoLeader)))
}

impl Plane for Confirms {
    fn propose<'a>(&'a self, _: Proposal<'a>) -> Reply<'a, Applied> {
        Box::pin(async {
            tokio::task::yield_now().await;
            no_leader().await
        })
    }

    fn ask_leader(&self, request: Request) -> Reply<'_, Response> {
        let Request::Barrier = request else { return no_leader() };
        Box::pin(std::future::ready(Ok(Response::Barrier(Position(self.0.load(Ordering::SeqCst))))))
    }

    fn alarm_instead_of(&self, _: &Command) -> Option<Command> {
        None
    }

    fn status(&self) -> ConsensusStatus {
        ConsensusStatus::default()
    }
}

fn config() -> ApiServerConfig {
    ApiServerConfig {
        cluster_id: 1,
        member_id: 1,
        request_bytes_max: 1 << 20,
        txn_ops_max: 128,
        request_timeout: Duration::from_secs(10),
        election_timeout: Duration::from_secs(1),
        slow_request: Duration::from_secs(1),
        reported_version: "3.6.0".into(),
        quota_bytes: 0,
        access: AccessControl::default(),
        json_gateway: false,
        extensive_metrics: false,
        auto_compaction: AutoCompaction::Off,
        auth: AuthConfig::default(),
    }
}

/// Opens a log that is never closed. A fanout's threads outlive their test, and RocksDB would abort if one of them
/// closed the log while the process exits.
fn open_log(dir: &tempfile::TempDir) -> EventLog {
    let log = EventLogConfig { path: dir.path().join("state"), memtable_bytes: 1 << 20, block_cache_bytes: 1 << 20 };
    let (log, _) = EventLog::open(&log).unwrap();
    Box::leak(Box::new(log)).clone()
}

/// These tests make no calls that enter the node again.
enum NoNode {}

impl Node for NoNode {
    fn answer(self: Arc<Self>, _: http::Request<Body>) -> Answering {
        match *self {}
    }

    fn is_draining(&self) -> bool {
        match *self {}
    }
}

impl OwnNode for NoNode {
    fn check_routes_to<'a>(&'a self, _: &'a str) -> BoxFuture<'a, Result<(), Fault>> {
        match *self {}
    }
}

fn server_over(write_plane: Arc<dyn Plane>, fanout: Fanout) -> ApiServer {
    let parts = ServerParts {
        write_plane,
        fanout,
        storage: None,
        members: Box::new(NoMembers),
        config: config(),
        forwarding_secret: ForwardingSecret::default(),
        render_metrics: Box::new(String::new),
    };
    ApiServer::new(parts, Weak::<NoNode>::new(), Arc::default())
}

/// Creates an API server with this write plane and a fanout at position 10. The directory must outlive the server.
pub(crate) async fn server(plane: Arc<dyn Plane>) -> (ApiServer, tempfile::TempDir) {
    let (server, _, dir) = server_with_tail(plane).await;
    (server, dir)
}

/// Like [`server`], with the tail that its fanout follows.
pub(crate) async fn server_with_tail(plane: Arc<dyn Plane>) -> (ApiServer, Tail, tempfile::TempDir) {
    let (fanout, tail, dir) = start_fanout().await;
    (server_over(plane, fanout), tail, dir)
}

/// Starts a fanout at position 10. The directory must outlive it.
async fn start_fanout() -> (Fanout, Tail, tempfile::TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let log = open_log(&dir);
    let begin = Cursor { history: HistoryId(1), revision: Revision(1), position: Position(10), ..Cursor::default() };
    let tail = Tail::new(TailConfig { hot_bytes_max: 1 << 20 }, begin, Vec::new());
    let fanout = Fanout::start(FanoutConfig::default(), Arc::new(LocalSource::new(log, tail.clone())));
    fanout.ready().await;
    (fanout, tail, dir)
}

#[tokio::test]
async fn a_node_that_is_ahead_of_the_leader_answers_no_linearizable_read() {
    let confirmed = Arc::new(AtomicU64::new(10));
    let (server, _dir) = server(Arc::new(Confirms(confirmed.clone()))).await;
    assert_eq!(server.settle(false).await, Ok(()));
    confirmed.store(9, Ordering::SeqCst);
    let refused = server.settle(false).await.unwrap_err();
    assert_eq!(refused.status().0, Code::Unavailable);
    assert_eq!(server.settle(true).await, Ok(()), "serializable reads need no leader");
    server.fanout().stop();
}

/// Members that the test can roll back to an earlier state.
struct Members {
    log: EventLog,
    log_histories: [Tail; 2],
    put_back: AtomicBool,
    refuses_transfers: AtomicBool,
}

impl Members {
    fn source(&self) -> LocalSource {
        let history_number = usize::from(self.put_back.load(Ordering::SeqCst));
        LocalSource::new(self.log.clone(), self.log_histories[history_number].clone())
    }
}

impl History for Members {
    fn read(
        &self,
        ranges: &[KeyRange],
        from: HistoryPoint,
        to: Revision,
        with_prev: bool,
        bytes_max: usize,
    ) -> Result<HistoryChunk, HistoryError> {
        self.source().read(ranges, from, to, with_prev, bytes_max)
    }

    fn state_at(&self, query: &StateQuery) -> Result<StateChunk, HistoryError> {
        self.source().state_at(query)
    }
}

impl Source for Members {
    fn transfer_begin(&self) -> Result<(Cursor, Vec<Fact>), SourceError> {
        if self.refuses_transfers.load(Ordering::SeqCst) {
            return Err(SourceError::Unavailable("not yet".into()));
        }
        self.source().transfer_begin()
    }

    fn transfer_end(&self) -> Revision {
        self.source().transfer_end()
    }

    fn transfer(&self, range: &KeyRange, after: Option<&Bytes>, bytes_max: usize) -> Result<LiveChunk, SourceError> {
        self.source().transfer(range, after, bytes_max)
    }

    fn follow(&self, cursor: Cursor, bytes_max: usize, timeout: Duration) -> Result<Vec<Arc<Frame>>, TailError> {
        self.source().follow(cursor, bytes_max, timeout.min(Duration::from_millis(5)))
    }
}

#[tokio::test]
async fn reads_do_not_wait_for_positions_from_a_discarded_log_history() {
    let dir = tempfile::tempdir().unwrap();
    let log = open_log(&dir);
    let tail = |position, term| {
        let end =
            Cursor { history: HistoryId(1), revision: Revision(1), position: Position(position), term: Term(term) };
        Tail::new(TailConfig { hot_bytes_max: 1 << 20 }, end, Vec::new())
    };
    let log_histories = [tail(255, 5), tail(60, 7)];
    let members = Arc::new(Members { log, log_histories, put_back: false.into(), refuses_transfers: false.into() });
    let fanout = Fanout::start(FanoutConfig::default(), members.clone());
    fanout.ready().await;
    let confirmed = Arc::new(AtomicU64::new(255));
    let server = server_over(Arc::new(Confirms(confirmed.clone())), fanout.clone());
    server.remember();
    assert_eq!(server.settle(false).await, Ok(()));
    let served = server.place();
    members.refuses_transfers.store(true, Ordering::SeqCst);
    members.put_back.store(true, Ordering::SeqCst);
    confirmed.store(60, Ordering::SeqCst);
    while fanout.snapshot().history_number == 0 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    // Calls go on between the two states.
    server.remember();
    assert_eq!(server.answered(), Position(0));
    assert!(!server.is_visible(Position(60)), "the discarded state passes no barrier");
    assert_eq!(server.reach_place(served, false).await, Err(Fault::Stopped));
    members.refuses_transfers.store(false, Ordering::SeqCst);
    while fanout.snapshot().cursor.position != Position(60) {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    for serializable in [true, false] {
        assert_eq!(server.settle(serializable).await, Ok(()));
    }
    fanout.stop();
}
