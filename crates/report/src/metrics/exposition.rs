//! Sorts `/metrics` like the official Prometheus clients: families by name, series by their labels, and labels by name.
//!
//! The recorder's order is not stable, but people diff this output and scripts search it for exact lines.

use std::collections::BTreeMap;

/// Labels that identify a histogram bucket or summary quantile. They come last.
const OF_PARTS: [&str; 2] = ["le", "quantile"];

#[derive(Default)]
struct Family<'a> {
    comments: Vec<&'a str>,
    samples: Vec<Sample>,
}

struct Sample {
    /// Sort key: the labels without `le` and `quantile`, so that the buckets of a series stay together in their
    /// original order.
    series: String,
    line: String,
}

/// Sorts the metrics in `text`.
pub fn arrange(text: &str) -> String {
    let mut families: BTreeMap<&str, Family<'_>> = BTreeMap::new();
    let mut name = "";
    for line in text.lines().filter(|line| !line.is_empty()) {
        // "# HELP name …" and "# TYPE name …" come before the family's samples.
        match line.strip_prefix("# ") {
            Some(comment) => {
                name = comment.split(' ').nth(1).unwrap_or_default();
                families.entry(name).or_default().comments.push(line);
            }
            None => families.entry(name).or_default().samples.push(Sample::of(line)),
        }
    }
    let mut out = String::with_capacity(text.len());
    for family in families.values_mut() {
        family.samples.sort_by(|one, other| one.series.cmp(&other.series));
        let samples = family.samples.iter().map(|sample| sample.line.as_str());
        for line in family.comments.iter().copied().chain(samples) {
            out.push_str(line);
            out.push('\n');
        }
    }
    out
}

impl Sample {
    fn of(line: &str) -> Self {
        let parts = line.split_once('{').and_then(|(name, rest)| Some((name, rest.rsplit_once('}')?)));
        let Some((name, (labels, value))) = parts else {
            return Self { series: String::new(), line: line.to_owned() };
        };
        let label_name = |label: &&str| label.split('=').next().unwrap_or_default().to_owned();
        let (of_parts, mut of_series): (Vec<&str>, Vec<&str>) =
            split(labels).into_iter().partition(|label| OF_PARTS.contains(&label_name(label).as_str()));
        of_series.sort_by_key(label_name);
        let series = of_series.join(",");
        let all = [of_series, of_parts].concat().join(",");
        Self { series, line: format!("{name}{{{all}}}{value}") }
    }
}

/// Splits labels into `name="value"` pairs. Values may contain commas and escaped quotes.
fn split(labels: &str) -> Vec<&str> {
    let mut found = Vec::new();
    let mut start = 0;
    let mut is_quoted = false;
    let mut is_escaped = false;
    for (at, byte) in labels.bytes().enumerate() {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' => is_escaped = true,
            b'"' => is_quoted = !is_quoted,
            b',' if !is_quoted => {
                found.push(&labels[start..at]);
                start = at + 1;
            }
            _ => {}
        }
    }
    found.push(&labels[start..]);
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn families_series_and_labels_are_sorted_and_buckets_stay_in_order() {
        let text = "# HELP b_seconds took, s\n# TYPE b_seconds histogram\n\
            b_seconds_bucket{to=\"2\",le=\"0.5\"} 1\nb_seconds_bucket{to=\"2\",le=\"+Inf\"} 1\nb_seconds_sum{to=\"2\"} 0.1\n\
            b_seconds_bucket{to=\"1\",le=\"0.5\"} 0\nb_seconds_bucket{to=\"1\",le=\"+Inf\"} 3\nb_seconds_sum{to=\"1\"} 9\n\n\
            # TYPE a counter\na{type=\"x\",name=\"y,z\\\"}\\\\\",code=\"}\"} 1\n\n# TYPE c gauge\nc 1e3\n";
        let expected = "# TYPE a counter\na{code=\"}\",name=\"y,z\\\"}\\\\\",type=\"x\"} 1\n\
            # HELP b_seconds took, s\n# TYPE b_seconds histogram\n\
            b_seconds_bucket{to=\"1\",le=\"0.5\"} 0\nb_seconds_bucket{to=\"1\",le=\"+Inf\"} 3\nb_seconds_sum{to=\"1\"} 9\n\
            b_seconds_bucket{to=\"2\",le=\"0.5\"} 1\nb_seconds_bucket{to=\"2\",le=\"+Inf\"} 1\nb_seconds_sum{to=\"2\"} 0.1\n\
            # TYPE c gauge\nc 1e3\n";
        assert_eq!(arrange(text), expected);
        assert_eq!(arrange(expected), expected);
    }
}
