//! Finds out whether a fanout's calls reach the leader. [`RouteHealth`] makes the decisions, and this file does the IO.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tailwater_model::MemberId;
use tailwater_plane::route_health::{RouteHealth, TailView};
use tailwater_report::health::{Condition, Health, Specifics};
use tailwater_report::rounds::next_round;
use tailwater_service::server::ApiServer;
use tailwater_transport::Followed;

use crate::peers::write_route::RouteKeeper;

/// How often the routers are asked how their calls fare.
const PERIOD: Duration = Duration::from_secs(1);
/// The shorter period while the route is in doubt or unknown.
const UNSURE_PERIOD: Duration = Duration::from_millis(125);

/// Judges the route, and tells the ranking of sources, the API server and the health. Runs until dropped.
pub(crate) async fn run(routes: &RouteKeeper, mut route: RouteHealth, api_server: &ApiServer, health: &Health) {
    let mut probes = FuturesUnordered::new();
    let mut unanswered = [BTreeSet::new(), BTreeSet::new()];
    loop {
        let now = Instant::now();
        let source = routes.remote.followed();
        let tail = tail_view(routes, source.as_ref(), now);
        route.on_tail(tail);
        read_calls(routes, &mut route, &mut unanswered);
        for node in route.take_probes(now) {
            probes.push(async move { (node, now, routes.router.probe(node).await) });
        }
        let verdict = route.verdict(now);
        if let Some(source) = &source {
            routes.remote.set_route(source, verdict);
            api_server.set_lacks_route(verdict.is_broken);
            health.report(Condition::NoRoute, verdict.is_broken.then(|| describe(routes, source, &tail)));
        }
        let is_sure = route.is_settled() && !verdict.is_broken && source.is_some();
        tokio::select! {
            () = next_round(if is_sure { PERIOD } else { UNSURE_PERIOD }) => {}
            Some((node, began, is_reached)) = probes.next() => {
                // The leader may have changed during the probe.
                route.on_tail(tail_view(routes, routes.remote.followed().as_ref(), Instant::now()));
                if is_reached { route.on_passed_probe(node) } else { route.on_failed_probe(node, began, Instant::now()) }
            }
        }
    }
}

fn tail_view(routes: &RouteKeeper, source: Option<&Followed>, now: Instant) -> TailView {
    let snapshot = routes.fanout.snapshot();
    let report = routes.remote.freshness().report(now);
    let relay = source.map(|source| source.id).filter(|id| snapshot.members.iter().all(|member| member.id != *id));
    let is_led = source.is_some() && routes.fanout.is_ready() && !report.is_leaderless;
    TailView {
        leader: snapshot.leader.filter(|_| is_led).map(|leader| (leader, snapshot.term)),
        confirmed_at: report.age.and_then(|age| now.checked_sub(age)),
        relay,
        is_relay_broken: relay.is_some_and(|relay| routes.remote.is_broken_relay(relay)),
    }
}

/// `unanswered` holds, for each router, the nodes for which calls were waiting at the end of the last round.
fn read_calls(routes: &RouteKeeper, route: &mut RouteHealth, unanswered: &mut [BTreeSet<MemberId>; 2]) {
    let reaches = [&routes.router, &routes.clients_router].map(tailwater_transport::Router::take_reach);
    for (reach, before) in reaches.iter().zip(unanswered) {
        let silent = reach.awaited.iter().filter(|node| before.contains(node) && reach.answered != Some(**node));
        silent.for_each(|node| route.on_doubt(*node));
        reach.failed.iter().for_each(|node| route.on_failure(*node));
        before.clone_from(&reach.awaited);
    }
    reaches.iter().filter_map(|reach| reach.answered).for_each(|node| route.on_answer(node));
}

/// Names the link that fails. Everyone can see such URLs in `/status`.
fn describe(routes: &RouteKeeper, source: &Followed, tail: &TailView) -> Specifics {
    let cause = match (tail.relay, tail.leader) {
        (Some(_), _) if tail.is_relay_broken => format!("its relay {} can't reach the leader", source.name),
        (None, Some((leader, _))) => {
            format!("it gets no answer from the leader at {}", routes.directory.peer_urls(leader).join(","))
        }
        _ => format!("it gets no answer from its relay on new connections to {}", source.url),
    };
    Specifics::default().summary(format!("{}: {cause}", Condition::NoRoute.row().summary))
}
