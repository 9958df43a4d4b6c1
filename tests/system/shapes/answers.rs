//! In every shape, the answers equal the leader's.

use std::collections::BTreeMap;

use tailwater_tests::{Failure, RawClient};

use super::assert_none;
use super::nodes::{Members, Nodes, Shape};
use super::rows::{Kind, Row, rows};
use super::run::{Clients, Run, log_in};
use super::transcript::{Conditions, Transcript};

/// Runs rows one at a time.
pub(super) struct Runner<'a> {
    nodes: &'a Nodes,
    members: Members,
    /// By slot and user.
    logins: BTreeMap<(usize, &'static str), Result<RawClient, Failure>>,
}

impl<'a> Runner<'a> {
    pub(super) async fn new(nodes: &'a Nodes) -> Self {
        Self { nodes, members: nodes.members().await, logins: BTreeMap::new() }
    }

    /// Returns the clients for a user of the node in `slot`.
    pub(super) async fn clients(&mut self, slot: usize, user: &'static str) -> Clients {
        let helper = self.login(self.members.follower, "root").await.unwrap();
        Clients { tested: self.login(slot, user).await, helper }
    }

    pub(super) fn members(&self) -> Members {
        self.members
    }

    /// Runs a row at the leader. That must end as the row expects, or equal failures in all shapes would pass.
    pub(super) async fn reference(&mut self, row: &Row, differences: &mut Vec<String>) -> Transcript {
        let transcript = self.run(row, self.members.leader, row.user).await;
        if !transcript.ends_with(row.refusal) {
            let expected = row.refusal.unwrap_or("success");
            differences.push(format!("{}, Leader: {}\n    the row: {expected}", row.name, transcript.last_line()));
        }
        transcript
    }

    async fn run(&mut self, row: &Row, slot: usize, user: &'static str) -> Transcript {
        let transcript = Run::alone(row, self.clients(slot, user).await).await;
        if row.kind == Kind::Alone {
            // The row may have outdated the tokens, or moved the leader.
            *self = Self::new(self.nodes).await;
        }
        transcript
    }

    async fn login(&mut self, slot: usize, user: &'static str) -> Result<RawClient, Failure> {
        if !self.logins.contains_key(&(slot, user)) {
            self.logins.insert((slot, user), log_in(&self.nodes.client(slot), user).await);
        }
        self.logins[&(slot, user)].clone()
    }

    async fn compare(&mut self, row: &Row, user: &'static str, leaders: &Transcript, differences: &mut Vec<String>) {
        for shape in Shape::ALL {
            let transcript = self.run(row, shape.slot(self.members), user).await;
            if let Some(difference) = difference(row, shape, &transcript, leaders, Conditions::Calm) {
                differences.push(format!("{}, {shape:?}, user {user}: {difference}", row.name));
            }
        }
    }
}

/// Describes how a shape's transcript differs from the leader's, if it does.
pub(super) fn difference(
    row: &Row,
    shape: Shape,
    transcript: &Transcript,
    leaders: &Transcript,
    conditions: Conditions,
) -> Option<String> {
    // This is etcd's rule, and the only answer that depends on the node.
    let is_for_leader = shape == Shape::Follower && row.method() == "Maintenance/MoveLeader";
    if is_for_leader && transcript.ends_with(Some("etcdserver: not leader")) {
        return None;
    }
    transcript.difference(leaders, conditions)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_shape_answers_as_the_leader_does() {
    let mut nodes = Nodes::start().await;
    // As in etcd, a member refuses to add another until its peers have been connected for 5 s.
    let healthy_at = tokio::time::Instant::now() + std::time::Duration::from_secs(6);
    nodes.start_front(true).await;
    let mut runner = Runner::new(&nodes).await;
    let mut differences = Vec::new();
    for row in rows() {
        if row.kind == Kind::Alone {
            tokio::time::sleep_until(healthy_at).await;
        }
        let leaders = runner.reference(&row, &mut differences).await;
        runner.compare(&row, row.user, &leaders, &mut differences).await;
        if row.kind != Kind::Alone {
            // This user has no right to the rows' keys.
            let leaders = runner.run(&row, runner.members.leader, "wrong").await;
            runner.compare(&row, "wrong", &leaders, &mut differences).await;
        }
    }
    assert_none(&differences);
    nodes.cluster.finish();
}
