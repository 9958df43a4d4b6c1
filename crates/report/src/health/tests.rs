use std::io::Write;

use futures_util::FutureExt as _;
use http_body_util::BodyExt as _;
use metrics_exporter_prometheus::PrometheusBuilder;
use tailwater_transport::{ClusterReport, NodeReport};
use tracing::field::{Field, Visit};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};

use super::*;
use crate::cluster_status::{ClusterStatus, ListedNode, table};
use crate::runbook::{anchor, see};
use crate::status::{self, Status};

/// Collects the fields of all log lines.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl Visit for Log {
    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        write!(self.0.lock(), "{field}={value:?} ").expect("memory");
    }
}

impl<S: tracing::Subscriber> Layer<S> for Log {
    fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
        event.record(&mut self.clone());
    }
}

impl Log {
    fn start() -> (Self, tracing::subscriber::DefaultGuard) {
        let log = Self::default();
        (log.clone(), tracing::subscriber::set_default(tracing_subscriber::registry().with(log)))
    }

    fn take(&self) -> String {
        String::from_utf8(std::mem::take(&mut *self.0.lock())).expect("text")
    }
}

fn status_of(health: &Health) -> Status {
    let node =
        NodeReport { name: "one".into(), ready: true, problems: health.current().problems(), ..Default::default() };
    ClusterReport { node, ..Default::default() }.into()
}

fn cluster_of(status: Status) -> ClusterStatus {
    let nodes = vec![ListedNode { node: status.node, answered: true, ..Default::default() }];
    ClusterStatus { nodes, leader: "0".into(), ..Default::default() }
}

/// Returns the texts of `/status`, `tailwater status`, `/ui` and the service manager.
fn views(health: &Health) -> [String; 4] {
    let cluster = cluster_of(status_of(health));
    let page = String::from_utf8(crate::ui::Frame::new(&cluster, "one", Duration::ZERO, false).encode().into());
    let manager = service_manager::status(None, &health.current());
    [status::json(&status_of(health)), table::render(&cluster), page.expect("text"), manager]
}

/// Returns the series of the metric that are 1.
fn metric(health: &Health) -> Vec<String> {
    let recorder = PrometheusBuilder::new().build_recorder();
    metrics::with_local_recorder(&recorder, || health.current().export());
    recorder.handle().render().lines().filter(|line| line.ends_with(" 1")).map(str::to_owned).collect()
}

/// Returns the reason for which a probe fails on a node without a store.
fn probe(health: &Health, uri: &'static str) -> Option<String> {
    let answer =
        tailwater_service::probe::answer_probe(&http::Uri::from_static(uri), || health.current().probe_failures());
    let is_failed = !answer.status().is_success();
    let body = answer.into_body().collect().now_or_never().expect("in memory").expect("a body").to_bytes();
    let text = String::from_utf8_lossy(&body);
    let reason = match serde_json::from_str::<serde_json::Value>(&text) {
        Ok(json) => json["reason"].as_str().expect("a reason").to_owned(),
        Err(_) => text.trim_start_matches("[-]serving failed: ").trim_end().to_owned(),
    };
    is_failed.then_some(reason)
}

#[test]
fn a_probe_skips_only_what_its_parameters_exclude() {
    for (condition, failing, passing) in [
        (Condition::NoSpace, "/health?exclude=CORRUPT&serializable=true", "/health?exclude=NOSPACE"),
        (Condition::Corrupt, "/health?exclude=NOSPACE", "/health?exclude=CORRUPT"),
        (Condition::Corrupt, "/readyz?exclude=linearizable_read", "/readyz?exclude=data_corruption"),
        (Condition::NoLeader, "/health?exclude=NOSPACE", "/health?serializable=true"),
        (Condition::NoLeader, "/readyz?exclude=data_corruption", "/readyz?exclude=linearizable_read"),
    ] {
        let health = Health::default();
        health.set(condition, true);
        assert!(probe(&health, failing).is_some() && probe(&health, passing).is_none(), "{failing} {passing}");
        health.set(Condition::Stopping, true);
        assert_eq!(probe(&health, passing).as_deref(), Some("server stopping"));
    }
}

#[test]
fn each_condition_comes_and_goes_in_every_view() {
    let (log, _logging) = Log::start();
    let health = Health::default();
    let well = views(&health);
    for condition in Condition::ALL.iter().copied() {
        let row = condition.row();
        health.set(condition, true);
        health.run_round(Instant::now() + LOG_PATIENCE);
        let [json, table, page, manager] = views(&health);
        for view in [&json, &table, &page, &manager, &log.take()] {
            assert!(view.contains(row.summary), "{}: {view}", row.kind);
        }
        assert!(table.contains(&see(row.section)), "{table}");
        assert!(page.contains(&format!("\"anchor\":\"{}\"", anchor(row.section))), "{page}");
        assert_eq!(metric(&health), [format!("tailwater_condition{{kind=\"{}\"}} 1", row.kind)]);
        let now = health.current();
        let answers = [probe(&health, "/health"), probe(&health, "/readyz"), now.refusal().map(str::to_owned)];
        assert_eq!((&answers[1], probe(&health, "/livez")), (&now.unready(), None));
        let expected = match row.effect {
            Effect::Warns => [None; 3],
            Effect::Unhealthy => [Some("ALARM NOSPACE"), None, None],
            Effect::Unready(reason) => [Some(reason), Some(reason), None],
            Effect::RefusesCalls(reason) => [Some(reason); 3],
        };
        assert_eq!(answers.each_ref().map(Option::as_deref), expected);

        health.set(condition, false);
        assert_eq!((&views(&health), metric(&health), probe(&health, "/health")), (&well, Vec::new(), None));
        assert_eq!(log.take(), format!("message=a condition has ended condition={:?} ", row.kind));
    }
}

#[test]
fn each_kind_of_rejection_has_a_section_of_the_runbook() {
    for section in crate::rejected::KINDS.map(crate::rejected::section) {
        assert!(crate::runbook::split_reference(&see(section)).is_some(), "{section}");
    }
}

#[test]
fn each_condition_has_its_own_kind() {
    for condition in Condition::ALL.iter().copied() {
        assert_eq!(Condition::of_kind(condition.row().kind), Some(condition));
    }
}

/// `UPDATE=1` writes the table, which is the end of the runbook.
#[test]
fn the_runbook_has_the_table_of_conditions() {
    const HEAD: &str = "| kind | meaning | effect | see |\n|---|---|---|---|\n";
    let line = |condition: &Condition| {
        let row = condition.row();
        let effect = match row.effect {
            Effect::Warns => "warning",
            Effect::Unhealthy => "unhealthy",
            Effect::Unready(_) => "not ready",
            Effect::RefusesCalls(_) => "refuses calls",
        };
        let (section, id) = (row.section, anchor(row.section));
        format!("| `{}` | {} | {effect} | [{section}](#{id}) |\n", row.kind, row.summary)
    };
    let mut lines: Vec<_> = Condition::ALL.iter().map(line).collect();
    lines.sort();
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/operating/runbook.md");
    let runbook = std::fs::read_to_string(path).expect("the runbook");
    let (before, table) = runbook.split_once(HEAD).expect("the head of the table");
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(path, [before, HEAD, &lines.concat()].concat()).expect("the runbook can be written");
    } else {
        assert_eq!(table, lines.concat(), "UPDATE=1 make test CRATE=node writes the table");
    }
}

#[test]
fn details_are_hidden_from_callers_without_rights() {
    let health = Health::default();
    health.report(Condition::KeptData, Some(Specifics::default().detail("/secret/path")));
    let [json, table, page, manager] = views(&health);
    assert!(json.contains("/secret") && table.contains("/secret"));
    let hidden = table::render(&cluster_of(status_of(&health).without_keys()));
    for view in [&page, &manager, &hidden] {
        assert!(!view.contains("/secret"), "{view}");
    }
    assert!(hidden.contains("look for kept-*") && page.contains("look for kept-*"));
}

#[test]
fn a_short_election_is_not_logged_and_progress_only_once() {
    let (log, _logging) = Log::start();
    let health = Health::default();
    health.set(Condition::NoLeader, true);
    health.run_round(Instant::now());
    health.set(Condition::NoLeader, false);
    assert_eq!(log.take(), "");
    for percent in 0..3 {
        health.report(Condition::Transfer, Some(Specifics::default().summary(format!("{percent}%"))));
        health.run_round(Instant::now() + ERROR_INTERVAL);
    }
    assert_eq!(log.take(), "message=0% condition=\"transfer\" ");
}

#[test]
fn a_name_cannot_add_an_assignment_for_the_service_manager() {
    let health = Health::default();
    health.report(Condition::NoSpace, Some(Specifics::default().summary("a\nMAINPID=1")));
    assert_eq!(service_manager::status(None, &health.current()), "STATUS=a\\u000aMAINPID=1");
}

#[tokio::test]
async fn a_panic_in_a_check_is_noticed() {
    let health = Health::default();
    let monitor = Monitor::start(&health, &tokio::runtime::Handle::current());
    health.check(|_| panic!("on purpose"));
    assert!(monitor.failed().await.to_string().starts_with("internal error"));
}
