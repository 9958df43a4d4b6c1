//! Reads values from the metrics recorder.

use crate::metrics::Recorder;

/// The current series of a node.
pub(super) struct Metrics<'a>(pub(super) &'a Recorder);

pub(super) struct Series {
    /// The labels as rendered, without their braces.
    pub(super) labels: String,
    pub(super) value: f64,
}

impl Metrics<'_> {
    pub(super) fn all(&self, name: &str) -> impl Iterator<Item = Series> {
        let mut all = Vec::new();
        self.0.read(name, |line| all.push(Series { labels: line.labels.to_owned(), value: line.value.into() }));
        all.into_iter()
    }

    /// Adds up the series of a metric. A missing metric gives 0.
    pub(super) fn sum(&self, name: &str) -> f64 {
        self.all(name).map(|series| series.value).sum()
    }

    /// Like [`Metrics::sum`], for the series whose `label` has one of these values.
    pub(super) fn sum_of(&self, name: &str, label: &str, values: &[&str]) -> f64 {
        let is_wanted = |series: &Series| series.label(label).is_some_and(|value| values.contains(&value));
        self.all(name).filter(is_wanted).map(|series| series.value).sum()
    }

    /// Returns how many samples of a histogram are in buckets above `seconds`, and how many there are in all.
    pub(super) fn slower_than(&self, histogram: &str, seconds: f64) -> [f64; 2] {
        let bound = |series: Series| Some((series.label("le")?.parse::<f64>().ok()?, series.value));
        let buckets: Vec<_> = self.all(histogram).filter_map(bound).collect();
        let up_to = |bound: f64| -> f64 {
            buckets.iter().filter(|(own, _)| own.total_cmp(&bound).is_eq()).map(|(_, count)| count).sum()
        };
        let bounds = buckets.iter().map(|(bound, _)| *bound);
        let first = bounds.filter(|bound| *bound >= seconds).fold(f64::INFINITY, f64::min);
        let all = up_to(f64::INFINITY);
        [all - up_to(first), all]
    }
}

impl Series {
    /// Returns the value of a label. No label of the series may have a comma in its value.
    fn label(&self, name: &str) -> Option<&str> {
        self.labels.split(',').find_map(|pair| pair.strip_prefix(name)?.strip_prefix("=\"")?.strip_suffix('"'))
    }
}
