//! Reads values from the text that the metrics recorder renders.

/// All series of a node at one moment.
pub(super) struct Metrics<'a>(Vec<Series<'a>>);

#[derive(Clone, Copy)]
pub(super) struct Series<'a> {
    name: &'a str,
    /// The labels as rendered, without their braces.
    pub(super) labels: &'a str,
    pub(super) value: f64,
}

impl<'a> Metrics<'a> {
    pub(super) fn parse(rendered: &'a str) -> Self {
        let parse = |line: &'a str| {
            let (key, value) = line.rsplit_once(' ')?;
            let (name, labels) = key.strip_suffix('}').and_then(|key| key.split_once('{')).unwrap_or((key, ""));
            Some(Series { name, labels, value: value.parse().ok()? })
        };
        Self(rendered.lines().filter(|line| !line.starts_with('#')).filter_map(parse).collect())
    }

    pub(super) fn all(&self, name: &str) -> impl Iterator<Item = Series<'a>> {
        self.0.iter().copied().filter(move |series| series.name == name)
    }

    /// Adds up the series of a metric. A missing metric gives 0.
    pub(super) fn sum(&self, name: &str) -> f64 {
        self.all(name).map(|series| series.value).sum()
    }

    /// Like [`Metrics::sum`], for the series whose `label` has one of these values.
    pub(super) fn sum_of(&self, name: &str, label: &str, values: &[&str]) -> f64 {
        let is_wanted = |series: &Series<'_>| series.label(label).is_some_and(|value| values.contains(&value));
        self.all(name).filter(is_wanted).map(|series| series.value).sum()
    }

    /// Returns how many samples of a histogram are in buckets above `seconds`, and how many there are in all.
    pub(super) fn slower_than(&self, histogram: &str, seconds: f64) -> [f64; 2] {
        let name = format!("{histogram}_bucket");
        let bound = |series: Series<'a>| Some((series.label("le")?.parse::<f64>().ok()?, series.value));
        let buckets: Vec<_> = self.all(&name).filter_map(bound).collect();
        let up_to = |bound: f64| -> f64 {
            buckets.iter().filter(|(own, _)| own.total_cmp(&bound).is_eq()).map(|(_, count)| count).sum()
        };
        let bounds = buckets.iter().map(|(bound, _)| *bound);
        let first = bounds.filter(|bound| *bound >= seconds).fold(f64::INFINITY, f64::min);
        let all = up_to(f64::INFINITY);
        [all - up_to(first), all]
    }
}

impl<'a> Series<'a> {
    /// Returns the value of a label. No label of the series may have a comma in its value.
    fn label(&self, name: &str) -> Option<&'a str> {
        self.labels.split(',').find_map(|pair| pair.strip_prefix(name)?.strip_prefix("=\"")?.strip_suffix('"'))
    }
}
