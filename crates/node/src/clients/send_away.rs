//! Sends the clients of a node that stays cut off to a ready node, with a GOAWAY.
//!
//! A load balancer takes an unready node away only from new connections, and gRPC repeats its calls on the one that it
//! has. But if no node is ready, the load balancer refuses the client, which then backs off for up to two minutes and
//! can't be told anything. So connections stay open unless a neighbor is seen to be ready.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tailwater_config::Config;
use tailwater_report::rounds::next_round;
use tailwater_transport::{LinkConfig, TextClient};
use tokio::sync::watch;

use crate::clients::front::Front;
use crate::neighbors::{CUT_OFF, ask_if_ready};

/// The times below are in election timeouts, and count from when the node has turned unready. Neighbors are asked from
/// this time on.
const ASK_AFTER: u32 = 2;
/// By then, load balancers have dropped the node. The chart's probe needs up to 4 s.
const SEND_AFTER: u32 = 6;
/// A neighbor must have been ready for this long. After an outage of all members, this node is soon ready too.
const READY_FOR: u32 = 3;
/// Connections end at random times within this period. That is well before watches are told "no leader".
const SPREAD: u32 = 3;
const PERIOD: Duration = Duration::from_secs(1);

/// Tells connections when to end. Clones share their state.
#[derive(Clone, Default)]
pub(super) struct SendAway {
    /// While clients are sent away, holds the period over which their connections end.
    spread: watch::Sender<Option<Duration>>,
}

/// Decides when to send the clients away. It does no IO.
#[derive(Default)]
struct Outage {
    /// Since when some neighbor was ready in every round.
    ready_since: Option<Instant>,
    has_sent: bool,
}

impl Outage {
    fn must_ask(&self, length: Duration, timeout: Duration) -> bool {
        !self.has_sent && length >= timeout * ASK_AFTER
    }

    /// Returns whether to send the clients away now.
    fn on_answers(&mut self, is_any_ready: bool, length: Duration, timeout: Duration, now: Instant) -> bool {
        self.ready_since = is_any_ready.then(|| self.ready_since.unwrap_or(now));
        let has_neighbor = self.ready_since.is_some_and(|since| now - since >= timeout * READY_FOR);
        self.has_sent = has_neighbor && length >= timeout * SEND_AFTER;
        self.has_sent
    }
}

impl Front {
    /// Sends the clients to a ready neighbor whenever this node stays cut off. Runs until dropped.
    pub(crate) async fn send_away_when_cut_off(&self, config: &Config, cluster_id: u64) {
        self.admission.opened().await;
        loop {
            while self.health.time_with(&CUT_OFF).is_none() {
                next_round(PERIOD).await;
            }
            self.bear_outage(config, cluster_id).await;
            self.send_away.spread.send_if_modified(|spread| spread.take().is_some());
        }
    }

    /// Returns when the node is ready again.
    async fn bear_outage(&self, config: &Config, cluster_id: u64) {
        let client = TextClient::new(&LinkConfig::for_client_urls(config.tls.client_dialer.clone()));
        let (mut outage, mut is_logged) = (Outage::default(), false);
        while let Some(length) = self.health.time_with(&CUT_OFF) {
            let timeout = self.inheritance.election_timeout();
            if outage.must_ask(length, timeout) {
                let neighbor = find_ready(&client, self.inheritance.neighbors.urls(), cluster_id).await;
                let length = self.health.time_with(&CUT_OFF).unwrap_or_default();
                if outage.on_answers(neighbor.is_some(), length, timeout, Instant::now()) {
                    tracing::warn!(neighbor, "closing the clients' connections, because another node is ready");
                    self.send_away.spread.send_replace(Some(timeout * SPREAD));
                } else if neighbor.is_none()
                    && length >= timeout * SEND_AFTER
                    && !std::mem::replace(&mut is_logged, true)
                {
                    let neighbors = self.inheritance.neighbors.urls().join(",");
                    tracing::warn!(
                        neighbors,
                        "keeping the clients' connections, because no other node is seen to be ready"
                    );
                }
            }
            next_round(PERIOD.min(timeout)).await;
        }
    }
}

impl SendAway {
    /// Resolves when a connection must end. Only those that are open when the node decides are ended, since a later one
    /// shows that its client has no other place to go. `turn` chooses this connection's part of the period.
    pub(super) async fn turn(&self, turn: impl Fn(Duration) -> Duration) {
        let mut spread = self.spread.subscribe();
        while spread.changed().await.is_ok() {
            let Some(wait) = spread.borrow_and_update().map(&turn) else { continue };
            Box::pin(tokio::time::sleep(wait)).await;
            if !spread.has_changed().unwrap_or(true) {
                return;
            }
        }
    }
}

/// Returns the first of `urls` at which a ready node of this cluster answers.
async fn find_ready(client: &TextClient, urls: Vec<String>, cluster_id: u64) -> Option<String> {
    let ask = async |url: String| ask_if_ready(client, &url, cluster_id).await.ok().map(|_| url);
    join_all(urls.into_iter().map(ask)).await.into_iter().flatten().next()
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Returns the seconds of an outage at which clients are sent away.
    fn sent_at(timeout: Duration, is_ready: impl Fn(u32) -> bool) -> Vec<u32> {
        let (mut outage, began) = (Outage::default(), Instant::now());
        let sends = |second: &u32| {
            let length = *second * SECOND;
            outage.must_ask(length, timeout) && outage.on_answers(is_ready(*second), length, timeout, began + length)
        };
        (0..100).filter(sends).collect()
    }

    #[test]
    fn clients_are_sent_away_once_and_only_to_a_neighbor_that_stays_ready() {
        assert_eq!(sent_at(SECOND, |_| true), [6]);
        assert_eq!(sent_at(5 * SECOND, |_| true), [30]);
        assert_eq!(sent_at(SECOND, |second| second >= 60), [63]);
        assert!(sent_at(SECOND, |_| false).is_empty() && sent_at(SECOND, |second| second % 3 > 0).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_stays_if_it_comes_later_or_the_node_recovers_before_its_turn() {
        let send_away = SendAway::default();
        let connect = |part| Box::pin(send_away.turn(move |spread| spread / 4 * part));
        let mut connections = vec![connect(1), connect(3)];
        assert!(connections.iter_mut().all(|connection| connection.now_or_never().is_none()));
        send_away.spread.send_replace(Some(4 * SECOND));
        connections.push(connect(1));
        assert!(connections.iter_mut().all(|connection| connection.now_or_never().is_none()));
        tokio::time::sleep(2 * SECOND).await;
        assert!(connections.remove(0).now_or_never().is_some());
        send_away.spread.send_replace(None);
        tokio::time::sleep(60 * SECOND).await;
        assert!(connections.iter_mut().all(|connection| connection.now_or_never().is_none()));
    }
}
