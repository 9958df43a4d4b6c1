//! The series of one metric. They are sorted as the official Prometheus clients do it: series by their labels, and labels
//! by name. People diff this output, and scripts search it for exact lines.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use metrics::atomics::AtomicU64;
use metrics::{Key, Label};
use metrics_exporter_prometheus::formatting::{
    sanitize_label_key, sanitize_label_value, sanitize_metric_name, write_help_line, write_type_line,
};

use super::help;
use super::line::{Line, Number};
use super::samples::Samples;

/// Histograms that are aggregated outside the recorder, whose own histograms accept only individual samples. Their
/// owner records each bucket as `NAME_bucket` with the label `le`, in ascending order, then `NAME_count` and `NAME_sum`.
const AGGREGATED_ELSEWHERE: [&str; 1] = ["tailwater_fanout_delivery_seconds"];

#[derive(Clone)]
pub(super) struct Family {
    pub(super) name: String,
    /// The HELP and TYPE lines.
    comments: String,
    series: Vec<Series>,
}

#[derive(Clone)]
pub(super) struct Series {
    name: String,
    /// The labels as rendered, without their braces.
    labels: String,
    value: Value,
}

/// What the handles of a series write to.
#[derive(Clone)]
pub(super) enum Value {
    Counter(Arc<AtomicU64>),
    /// The bits of an `f64`.
    Gauge(Arc<AtomicU64>),
    Histogram(Arc<Samples>),
}

impl Family {
    /// Creates a family without series. `kind` is its type in Prometheus's words.
    pub(super) fn new(name: &str, kind: &str) -> Self {
        let kind = if AGGREGATED_ELSEWHERE.contains(&name) { "histogram" } else { kind };
        let mut comments = String::new();
        if let Some(text) = help::of(name) {
            write_help_line(&mut comments, name, None, None, text);
        }
        write_type_line(&mut comments, name, None, None, kind);
        Self { name: name.to_owned(), comments, series: Vec::new() }
    }

    /// Creates a family with one value, which has no labels and doesn't change.
    pub(super) fn constant(name: &'static str, kind: &str, value: f64) -> Self {
        let value = Value::Gauge(Arc::new(AtomicU64::new(value.to_bits())));
        let mut family = Self::new(name, kind);
        family.add(Series::new(&Key::from_static_name(name), value));
        family
    }

    pub(super) fn add(&mut self, series: Series) {
        if AGGREGATED_ELSEWHERE.contains(&self.name.as_str()) {
            self.series.push(series);
        } else {
            let at = self.series.partition_point(|other| other.labels <= series.labels);
            self.series.insert(at, series);
        }
    }

    /// Passes each line with its current value to `visit`.
    pub(super) fn read(&self, visit: &mut dyn FnMut(Line<'_>)) {
        for Series { name, labels, value } in &self.series {
            match value {
                Value::Counter(count) => {
                    visit(Line { name, labels, value: Number::Count(count.load(Ordering::Acquire)) });
                }
                Value::Gauge(bits) => {
                    visit(Line { name, labels, value: Number::Float(f64::from_bits(bits.load(Ordering::Acquire))) });
                }
                Value::Histogram(samples) => samples.read(name, labels, visit),
            }
        }
    }

    pub(super) fn write(&self, out: &mut String) {
        out.push_str(&self.comments);
        self.read(&mut |line| line.write(out));
    }

    /// Adds the recent samples of each histogram to its buckets.
    pub(super) fn aggregate(&self) {
        for series in &self.series {
            if let Value::Histogram(samples) = &series.value {
                samples.aggregate();
            }
        }
    }
}

impl Series {
    pub(super) fn new(key: &Key, value: Value) -> Self {
        let mut labels: Vec<&Label> = key.labels().collect();
        labels.sort_by(|one, other| one.key().cmp(other.key()));
        let labels: Vec<String> = labels.into_iter().map(label_text).collect();
        Self { name: sanitize_metric_name(key.name()), labels: labels.join(","), value }
    }

    pub(super) fn family_name(&self) -> &str {
        let is_whole = |whole: &&str| matches!(self.name.strip_prefix(*whole), Some("_bucket" | "_count" | "_sum"));
        AGGREGATED_ELSEWHERE.into_iter().find(is_whole).unwrap_or(self.name.as_str())
    }
}

fn label_text(label: &Label) -> String {
    format!("{}=\"{}\"", sanitize_label_key(label.key()), sanitize_label_value(label.value()))
}
