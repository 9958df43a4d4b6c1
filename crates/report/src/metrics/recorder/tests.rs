use metrics::{counter, gauge, histogram, with_local_recorder};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder};
use tailwater_testkit::command;
use tokio::runtime::Handle;

use super::*;
use crate::metrics::process::resident_bytes;
use crate::telemetry::start_metrics;

const IS_ALONE: &str = "RUNS_ALONE";

/// Runs `record`, and renders all series except those of the process.
fn rendered_after(recorder: &Recorder, record: impl FnOnce()) -> String {
    with_local_recorder(recorder, record);
    text_of(&recorder.families())
}

#[test]
fn families_series_and_labels_are_sorted_also_if_they_come_after_a_scrape() {
    let recorder = Recorder::new();
    rendered_after(&recorder, || {
        gauge!("c").set(1e3);
        counter!("b", "type" => "x", "code" => "2").increment(1);
    });
    let text = rendered_after(&recorder, || {
        counter!("b", "code" => "2", "type" => "x").increment(u64::MAX - 1);
        counter!("b", "type" => "y,\"}\n", "code" => "1").increment(0);
        gauge!("a").set(-0.5);
    });
    let expected = r#"# TYPE a gauge
a -0.5
# TYPE b counter
b{code="1",type="y,\"}\n"} 0
b{code="2",type="x"} 18446744073709551615
# TYPE c gauge
c 1000
"#;
    assert_eq!(text, expected);
}

#[test]
fn the_metrics_of_the_process_are_sorted_among_the_others() {
    let recorder = Recorder::new();
    with_local_recorder(&recorder, || {
        gauge!("a").set(1.0);
        gauge!("z").set(1.0);
    });
    let text = recorder.render();
    let types: Vec<_> = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")).collect();
    assert!(types.is_sorted() && types.contains(&"process_cpu_seconds_total counter"), "{text}");
}

#[test]
fn histograms_and_summaries_have_the_text_of_the_library() {
    let records: [fn(); 4] = [
        || drop(histogram!("unused_seconds")),
        || drop(histogram!("unused_sizes")),
        || {
            for seconds in [0.001, 0.25, 100.0] {
                histogram!("took_seconds", "To" => "a", "success" => "true").record(seconds);
            }
        },
        || {
            for size in 1..100 {
                histogram!("sizes", "To" => "a").record(f64::from(size));
            }
        },
    ];
    let buckets: Vec<_> = (0..14).map(|exponent| 0.001 * f64::from(1 << exponent)).collect();
    for record in records {
        let builder = PrometheusBuilder::new().set_buckets_for_metric(Matcher::Suffix("_seconds".into()), &buckets);
        let library = builder.expect("there are buckets").build_recorder();
        with_local_recorder(&library, record);
        assert_eq!(rendered_after(&Recorder::new(), record) + "\n", library.handle().render());
    }
}

#[test]
fn the_parts_of_a_histogram_that_is_aggregated_elsewhere_become_one_family() {
    let name = "tailwater_fanout_delivery_seconds";
    let text = rendered_after(&Recorder::new(), || {
        for (bound, count) in [("0.1", 1), ("+Inf", 2)] {
            counter!(format!("{name}_bucket"), "le" => bound).absolute(count);
        }
        counter!(format!("{name}_count")).absolute(2);
        gauge!(format!("{name}_sum")).set(0.5);
    });
    let expected = r#"# HELP NAME Time from local apply to a live watcher's connection, in seconds
# TYPE NAME histogram
NAME_bucket{le="0.1"} 1
NAME_bucket{le="+Inf"} 2
NAME_count 2
NAME_sum 0.5
"#;
    assert_eq!(text, expected.replace("NAME", name));
}

/// The memory and the recorder belong to the whole process, so this test runs itself again in a process of its own.
#[test]
fn samples_do_not_pile_up_without_scrapes() {
    if std::env::var_os(IS_ALONE).is_some() {
        return record_without_scrapes();
    }
    let mut again = command(std::env::current_exe().expect("the test has a program"));
    let output = again.arg("samples_do_not_pile_up").env(IS_ALONE, "1").output().expect("the program starts");
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(printed.contains("ok. 1 passed"), "{printed}");
}

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn record_without_scrapes() {
    let recorder = start_metrics(&Handle::current()).expect("no other test installs a recorder");
    let histogram = histogram!("unscraped_seconds");
    let before = resident_bytes();
    // These samples would take over 64 MiB.
    for _ in 0..80 {
        histogram.record_many(0.5, 100_000);
        tokio::time::sleep(SLOW_ROUND).await;
    }
    let grown = resident_bytes().saturating_sub(before);
    assert!(grown < 32 << 20, "the process grew by {} MiB", grown >> 20);
    assert!(recorder.render().contains("unscraped_seconds_count 8000000\n"));
}
