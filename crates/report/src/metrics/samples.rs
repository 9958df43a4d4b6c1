//! The samples of one histogram or summary.

use std::fmt::Display;

use metrics::HistogramFn;
use metrics_exporter_prometheus::Distribution;
use metrics_util::storage::AtomicBucket;
use parking_lot::Mutex;
use quanta::Instant;

use super::line::{Line, Number};

pub(super) struct Samples {
    /// The samples that aren't aggregated yet. Adding one takes no lock.
    recent: AtomicBucket<(f64, Instant)>,
    aggregated: Mutex<Distribution>,
}

impl Samples {
    /// Calibrates the clock of all samples, so that the first sample doesn't wait for that.
    pub(super) fn start_clock() {
        let _now = Instant::now();
    }

    pub(super) fn new(distribution: Distribution) -> Self {
        Self { recent: AtomicBucket::new(), aggregated: Mutex::new(distribution) }
    }

    /// Adds the recent samples to the buckets or quantiles, and frees their memory.
    pub(super) fn aggregate(&self) {
        let mut aggregated = self.aggregated.lock();
        self.recent.clear_with(|samples| aggregated.record_samples(samples));
    }

    /// Passes a line for each bucket or quantile to `visit`, and then the sum and the count.
    pub(super) fn read(&self, name: &str, labels: &str, visit: &mut dyn FnMut(Line<'_>)) {
        self.aggregate();
        let (sum, count) = match &*self.aggregated.lock() {
            Distribution::Histogram(histogram) => {
                let name = &format!("{name}_bucket");
                for (bound, count) in histogram.buckets() {
                    visit(Line { name, labels: &with_label(labels, "le", bound), value: Number::Count(count) });
                }
                let count = histogram.count();
                visit(Line { name, labels: &with_label(labels, "le", "+Inf"), value: Number::Count(count) });
                (histogram.sum(), count)
            }
            Distribution::Summary(summary, quantiles, sum) => {
                let snapshot = summary.snapshot(Instant::now());
                for quantile in quantiles.as_slice() {
                    let value = Number::Float(snapshot.quantile(quantile.value()).unwrap_or(0.0));
                    visit(Line { name, labels: &with_label(labels, "quantile", quantile.value()), value });
                }
                (*sum, summary.count() as u64)
            }
            Distribution::NativeHistogram(_) => unreachable!("no metric is set up as a native histogram"),
        };
        visit(Line { name: &format!("{name}_sum"), labels, value: Number::Float(sum) });
        visit(Line { name: &format!("{name}_count"), labels, value: Number::Count(count) });
    }
}

impl HistogramFn for Samples {
    fn record(&self, value: f64) {
        self.recent.push((value, Instant::now()));
    }
}

/// Adds a label after the others.
fn with_label(labels: &str, name: &str, value: impl Display) -> String {
    let comma = if labels.is_empty() { "" } else { "," };
    format!("{labels}{comma}{name}=\"{value}\"")
}
