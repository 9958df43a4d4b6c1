//! Histograms that are aggregated outside the metrics recorder. They are recorded as counters, because the recorder's
//! histograms accept only individual samples.

use std::fmt::Write as _;

/// Names of these histograms. The recorder holds `NAME_bucket`, `NAME_count` and `NAME_sum`.
const NAMES: [&str; 1] = ["tailwater_fanout_delivery_seconds"];

/// Merges the counters of each histogram into a single Prometheus histogram family, with its buckets in order.
pub fn gather(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut samples = [const { Vec::new() }; NAMES.len()];
    for line in text.split_inclusive('\n') {
        let sample = line.strip_prefix("# TYPE ").or_else(|| line.strip_prefix("# HELP ")).unwrap_or(line);
        let found = NAMES.iter().position(|name| {
            let part = sample.strip_prefix(name).and_then(|rest| rest.split([' ', '{']).next());
            matches!(part, Some("_bucket" | "_count" | "_sum"))
        });
        match found {
            None => out.push_str(line),
            Some(index) if !line.starts_with('#') => samples[index].push(line),
            Some(_) => {}
        }
    }
    for (name, mut samples) in NAMES.iter().zip(samples).filter(|(_, samples)| !samples.is_empty()) {
        samples.sort_by(|a, b| end(a).total_cmp(&end(b)));
        let help = crate::metrics::help::of(name).unwrap_or_default();
        writeln!(out, "# HELP {name} {help}\n# TYPE {name} histogram\n{}", samples.concat())
            .expect("writing to a string cannot fail");
    }
    out
}

/// Returns the upper bound of a bucket. The count and the sum sort after all buckets.
fn end(sample: &str) -> f64 {
    let label = sample.split_once("le=\"").and_then(|(_, rest)| rest.split('"').next());
    label.and_then(|end| end.parse().ok()).unwrap_or(f64::NAN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_of_a_histogram_become_one_family() {
        let text = "# TYPE other counter\nother 1\n\n\
            # TYPE tailwater_fanout_delivery_seconds_sum gauge\ntailwater_fanout_delivery_seconds_sum 0.5\n\n\
            # TYPE tailwater_fanout_delivery_seconds_bucket counter\n\
            tailwater_fanout_delivery_seconds_bucket{le=\"+Inf\"} 2\ntailwater_fanout_delivery_seconds_bucket{le=\"0.1\"} 1\n";
        let expected = "# TYPE other counter\nother 1\n\n\n\
            # HELP tailwater_fanout_delivery_seconds Time from local apply to a live watcher's connection, in seconds\n\
            # TYPE tailwater_fanout_delivery_seconds histogram\n\
            tailwater_fanout_delivery_seconds_bucket{le=\"0.1\"} 1\ntailwater_fanout_delivery_seconds_bucket{le=\"+Inf\"} 2\n\
            tailwater_fanout_delivery_seconds_sum 0.5\n\n";
        assert_eq!(gather(text), expected);
        assert_eq!(gather("other 1\n"), "other 1\n");
    }
}
