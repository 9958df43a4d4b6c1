//! The recorder behind the macros of the `metrics` crate.
//!
//! The recorder of `metrics-exporter-prometheus` copies and escapes every label in each scrape, and its order isn't
//! stable. This one puts a series into its place and formats its labels once, when the series is first used.

use std::collections::BTreeMap;
use std::sync::Arc;

use metrics::atomics::AtomicU64;
use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, SharedString, Unit};
use metrics_exporter_prometheus::DistributionBuilder;
use metrics_util::registry::{Registry, Storage};
use parking_lot::Mutex;

use super::family::{Family, Series, Value};
use super::line::Line;
use super::samples::Samples;
use super::{buckets, process};
use crate::rounds::{SLOW_ROUND, next_round};

/// Holds all series of a process. Clones share them.
#[derive(Clone)]
pub struct Recorder(Arc<Registry<Key, Families>>);

/// Creates the series that the registry lacks, and keeps them in order.
struct Families {
    /// Readers take references and release the lock, so a scrape never delays the first use of a series.
    by_name: Mutex<BTreeMap<String, Arc<Family>>>,
    distributions: DistributionBuilder,
}

impl Recorder {
    pub(crate) fn new() -> Self {
        Samples::start_clock();
        let families = Families { by_name: Mutex::default(), distributions: buckets::distributions() };
        Self(Arc::new(Registry::new(families)))
    }

    /// Renders the body of `/metrics`, with the families sorted by name.
    #[must_use]
    pub fn render(&self) -> String {
        let mut families = self.families();
        families.extend(process::families().into_iter().map(Arc::new));
        families.sort_by(|one, other| one.name.cmp(&other.name));
        text_of(&families)
    }

    /// Passes each line of one metric to `visit`. A histogram has a line for each bucket, its sum and its count.
    pub(crate) fn read(&self, name: &str, mut visit: impl FnMut(Line<'_>)) {
        let family = self.0.storage().by_name.lock().get(name).cloned();
        if let Some(family) = family {
            family.read(&mut visit);
        }
    }

    /// Bounds the memory of histograms, which keep each sample until it is added to their buckets. A scrape does that
    /// too, but a node may never be scraped. Never returns.
    pub(crate) async fn keep_aggregating(self) {
        loop {
            next_round(SLOW_ROUND).await;
            for family in self.families() {
                family.aggregate();
            }
        }
    }

    fn families(&self) -> Vec<Arc<Family>> {
        self.0.storage().by_name.lock().values().cloned().collect()
    }
}

/// Descriptions are ignored, because `help` has them all.
impl metrics::Recorder for Recorder {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        self.0.get_or_create_counter(&key.to_retained(), |count| count.clone().into())
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        self.0.get_or_create_gauge(&key.to_retained(), |bits| bits.clone().into())
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        self.0.get_or_create_histogram(&key.to_retained(), |samples| samples.clone().into())
    }
}

impl Families {
    fn add(&self, key: &Key, kind: &str, value: Value) {
        let series = Series::new(key, value);
        let name = series.family_name();
        let mut by_name = self.by_name.lock();
        let family = by_name.entry(name.to_owned()).or_insert_with(|| Arc::new(Family::new(name, kind)));
        Arc::make_mut(family).add(series);
    }
}

impl Storage<Key> for Families {
    type Counter = Arc<AtomicU64>;
    type Gauge = Arc<AtomicU64>;
    type Histogram = Arc<Samples>;

    fn counter(&self, key: &Key) -> Self::Counter {
        let count = Arc::new(AtomicU64::new(0));
        self.add(key, "counter", Value::Counter(count.clone()));
        count
    }

    fn gauge(&self, key: &Key) -> Self::Gauge {
        let bits = Arc::new(AtomicU64::new(0));
        self.add(key, "gauge", Value::Gauge(bits.clone()));
        bits
    }

    fn histogram(&self, key: &Key) -> Self::Histogram {
        let samples = Arc::new(Samples::new(self.distributions.get_distribution(key.name())));
        self.add(key, self.distributions.get_distribution_type(key.name()), Value::Histogram(samples.clone()));
        samples
    }
}

fn text_of(families: &[Arc<Family>]) -> String {
    let mut text = String::new();
    for family in families {
        family.write(&mut text);
    }
    text
}

#[cfg(test)]
mod tests;
