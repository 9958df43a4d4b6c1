//! Metrics for a member that serves no clients, or for a mirror that is waiting for its first copy.

use metrics::gauge;
use tailwater_api::tail::StoreLoad;
use tailwater_config::Config;
use tailwater_consensus::Consensus;
use tailwater_eventlog::LocalSource;
use tailwater_model::{Fact, Source as _};

use crate::clients::front::Plain;

/// Derives gauges from the write plane only.
pub(crate) struct MemberFront {
    consensus: Consensus,
    source: LocalSource,
    reported_version: String,
    quota_bytes: u64,
}

impl MemberFront {
    pub(crate) fn new(config: &Config, consensus: &Consensus, source: &LocalSource) -> Self {
        let reported_version = config.reported_version.clone();
        Self { consensus: consensus.clone(), source: source.clone(), reported_version, quota_bytes: config.quota_bytes }
    }
}

impl Plain for MemberFront {
    fn unserved(&self) -> Option<&'static str> {
        Some(tailwater_api::errors::NO_CLIENTS)
    }

    fn store(&self) -> Option<StoreLoad> {
        Some(self.consensus.store_load())
    }

    fn is_without_auth(&self) -> bool {
        let has_auth = |fact: &Fact| matches!(fact, Fact::Auth(auth) if auth.enabled);
        self.source.transfer_begin().is_ok_and(|(_, facts)| !facts.iter().any(has_auth))
    }

    #[expect(clippy::cast_precision_loss, reason = "gauges are floating point; 2^53 is beyond what they show")]
    fn refresh_gauges(&self) {
        let status = self.consensus.status();
        let end = self.source.tail.end();
        let own = self.consensus.member_id();
        let flag = |is_set: bool| f64::from(u8::from(is_set));
        gauge!("etcd_server_has_leader").set(flag(status.leader.0 != 0));
        gauge!("etcd_server_is_leader").set(flag(status.leader == own));
        gauge!("etcd_server_is_learner").set(flag(status.is_learner));
        gauge!("etcd_server_proposals_committed_total").set(status.committed as f64);
        gauge!("etcd_server_proposals_applied_total").set(status.applied.0 as f64);
        gauge!("etcd_server_quota_backend_bytes").set(self.quota_bytes as f64);
        gauge!("etcd_mvcc_db_total_size_in_bytes").set(status.disk_bytes as f64);
        gauge!("etcd_mvcc_db_total_size_in_use_in_bytes").set(status.disk_bytes_in_use as f64);
        gauge!("etcd_debugging_mvcc_current_revision").set(end.revision.0 as f64);
        gauge!("etcd_server_version", "server_version" => self.reported_version.clone()).set(1.0);
        gauge!("etcd_server_id", "server_id" => format!("{:x}", own.0)).set(1.0);
    }
}
