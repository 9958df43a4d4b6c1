//! Bounds the memory of histograms. The recorder keeps each sample until it is told to add them to their buckets. A
//! scrape does that too, but a node may never be scraped.

use metrics_exporter_prometheus::PrometheusHandle;

use crate::rounds::{SLOW_ROUND, next_round};

/// Never returns.
pub(crate) async fn aggregate(recorder: PrometheusHandle) {
    loop {
        next_round(SLOW_ROUND).await;
        recorder.run_upkeep();
    }
}

#[cfg(test)]
mod tests {
    use tailwater_testkit::command;
    use tokio::runtime::Handle;

    use super::*;
    use crate::metrics::process::resident_bytes;
    use crate::telemetry::start_metrics;

    const IS_ALONE: &str = "RUNS_ALONE";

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
        let histogram = metrics::histogram!("unscraped_seconds");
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
}
