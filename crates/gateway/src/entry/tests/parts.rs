//! The parts of a node that knows no leader.

use std::sync::Arc;
use std::time::Duration;

use tailwater_api::write::command::Command;
use tailwater_eventlog::{EventLog, EventLogConfig, LocalSource};
use tailwater_fanout::{Fanout, FanoutConfig};
use tailwater_model::{Cursor, Fact, HistoryId, Position, Revision, Tail, TailConfig};
use tailwater_plane::{ConsensusStatus, Plane, Proposal, ProposeError, Reply, Request, Response};
use tailwater_rpc::cors::AccessControl;
use tailwater_service::auth::AuthConfig;
use tailwater_service::config::{ApiServerConfig, AutoCompaction};
use tailwater_state::Applied;

/// A write plane that confirms position 0, and does nothing else.
pub(super) struct Leaderless;

impl Plane for Leaderless {
    fn propose<'a>(&'a self, _: Proposal<'a>) -> Reply<'a, Applied> {
        Box::pin(async {
            tokio::task::yield_now().await;
            Err(ProposeError::NoLeader)
        })
    }

    fn ask_leader(&self, request: Request) -> Reply<'_, Response> {
        Box::pin(std::future::ready(match request {
            Request::Barrier => Ok(Response::Barrier(Position(0))),
            _ => Err(ProposeError::NoLeader),
        }))
    }

    fn alarm_instead_of(&self, _: &Command) -> Option<Command> {
        None
    }

    fn status(&self) -> ConsensusStatus {
        ConsensusStatus::default()
    }
}

pub(super) fn config() -> ApiServerConfig {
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

/// Starts a fanout at position 10. The directory must outlive it.
pub(super) async fn fanout_with_facts(facts: Vec<Fact>) -> (Fanout, tempfile::TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let log = open_log(&dir);
    let begin = Cursor { history: HistoryId(1), revision: Revision(1), position: Position(10), ..Cursor::default() };
    let tail = Tail::new(TailConfig { hot_bytes_max: 1 << 20 }, begin, facts);
    let fanout = Fanout::start(FanoutConfig::default(), Arc::new(LocalSource::new(log, tail)));
    fanout.ready().await;
    (fanout, dir)
}
