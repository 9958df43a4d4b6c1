//! Computes medians across rounds, and ratios to the baseline of the same round.

use std::collections::BTreeMap;

/// The measurements of one scenario, one per round.
#[derive(Clone, Debug, Default)]
pub(crate) struct Series(Vec<f64>);

impl Series {
    /// Adds the measurement from one round.
    pub(crate) fn push(&mut self, figure: f64) {
        self.0.push(figure);
    }

    /// Returns the median, or 0 if the series is empty.
    pub(crate) fn median(&self) -> f64 {
        median(&self.0)
    }

    /// Returns the minimum and maximum measurement, or zeros if the series is empty.
    pub(crate) fn spread(&self) -> (f64, f64) {
        let sorted = sorted(&self.0);
        (sorted.first().copied().unwrap_or_default(), sorted.last().copied().unwrap_or_default())
    }

    /// Divides each round's measurement by the measurement in `base` for the same round. Returns the median, minimum
    /// and maximum ratio.
    pub(crate) fn against(&self, base: &Self) -> Ratio {
        let ratios = Self(self.0.iter().zip(&base.0).map(|(with, without)| with / without).collect());
        let (least, greatest) = ratios.spread();
        Ratio { median: ratios.median(), least, greatest }
    }
}

impl FromIterator<Self> for Series {
    fn from_iter<I: IntoIterator<Item = Self>>(parts: I) -> Self {
        Self(parts.into_iter().flat_map(|part| part.0).collect())
    }
}

/// Returns a label indicating whether a target was met.
pub(crate) fn verdict(is_kept: bool) -> &'static str {
    if is_kept { "kept" } else { "MISSED" }
}

/// Returns the median, or 0 if there are no figures.
pub(crate) fn median(figures: &[f64]) -> f64 {
    let sorted = sorted(figures);
    sorted.len().checked_sub(1).map_or(0.0, |last| sorted[last / 2].midpoint(sorted[sorted.len() / 2]))
}

fn sorted(figures: &[f64]) -> Vec<f64> {
    let mut figures = figures.to_vec();
    figures.sort_by(f64::total_cmp);
    figures
}

/// The median, minimum and maximum of a ratio across rounds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ratio {
    pub(crate) median: f64,
    pub(crate) least: f64,
    pub(crate) greatest: f64,
}

impl std::fmt::Display for Ratio {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:.2} ({:.2}-{:.2})", self.median, self.least, self.greatest)
    }
}

/// All measurement series, keyed by server, scenario and measurement name, in the order in which they were added.
#[derive(Debug, Default)]
pub(crate) struct Figures {
    order: Vec<(&'static str, String)>,
    series: BTreeMap<(&'static str, String, &'static str), Series>,
}

impl Figures {
    /// Adds one round's value to a series.
    pub(crate) fn add(&mut self, server: &'static str, scenario: &str, figure: &'static str, value: f64) {
        let row = (server, scenario.to_owned());
        if !self.order.contains(&row) {
            self.order.push(row);
        }
        self.series.entry((server, scenario.to_owned(), figure)).or_default().push(value);
    }

    /// Returns one series, which is empty if nothing was added to it.
    pub(crate) fn get(&self, server: &'static str, scenario: &str, figure: &'static str) -> Series {
        self.series.get(&(server, scenario.to_owned(), figure)).cloned().unwrap_or_default()
    }

    /// Prints the medians of `columns` as a Markdown table.
    #[expect(clippy::print_stdout, reason = "the result of the command")]
    pub(crate) fn print(&self, columns: &[&'static str]) {
        println!("\n| server | scenario | {} |\n|---|---|{}", columns.join(" | "), "---|".repeat(columns.len()));
        let has = |(server, scenario): &&(&'static str, String)| {
            columns.iter().any(|column| self.series.contains_key(&(*server, scenario.clone(), *column)))
        };
        for (server, scenario) in self.order.iter().filter(has) {
            let cells = columns.iter().map(|column| {
                let known = self.series.get(&(server, scenario.clone(), column));
                known.map_or_else(|| "-".to_owned(), |series| short(series.median()))
            });
            println!("| {server} | {scenario} | {} |", cells.collect::<Vec<_>>().join(" | "));
        }
    }

    /// For each scenario except `base`, prints the ratio of `figures` to the baseline of the same round.
    #[expect(clippy::print_stdout, reason = "the result of the command")]
    pub(crate) fn print_ratios(&self, base: &str, figures: &[&'static str]) {
        println!(
            "\n| server | scenario ÷ {base} | {} |\n|---|---|{}",
            figures.join(" | "),
            "---|".repeat(figures.len())
        );
        for (server, scenario) in self.order.iter().filter(|(_, scenario)| scenario != base) {
            let cells = figures.iter().map(|figure| {
                let ratio = self.get(server, scenario, figure).against(&self.get(server, base, figure));
                ratio.to_string()
            });
            println!("| {server} | {scenario} | {} |", cells.collect::<Vec<_>>().join(" | "));
        }
    }
}

/// Formats a number with three significant digits, or more if its integer part is longer.
pub(crate) fn short(figure: f64) -> String {
    match figure.abs() {
        100.0.. => format!("{figure:.0}"),
        10.0.. => format!("{figure:.1}"),
        1.0.. => format!("{figure:.2}"),
        _ => format!("{figure:.3}"),
    }
}

impl Figures {
    /// Prints whether each scenario of `server` stays within the limits relative to the baseline scenario `base`. The
    /// p99 put latency may be up to 10% or 1 ms higher, and the consensus CPU time per put up to 10% higher. `again`
    /// names the second run of the baseline, which is skipped.
    #[expect(clippy::print_stdout, reason = "the result of the command")]
    pub(crate) fn print_verdicts(&self, server: &'static str, base: &str, again: &str) {
        let p99 = |scenario: &str| self.get(server, scenario, "p99 ms");
        let cpu = |scenario: &str| self.get(server, scenario, "consensus us/put");
        for (_, scenario) in self.order.iter().filter(|(of, name)| *of == server && name != base && name != again) {
            let latency = p99(scenario).against(&p99(base)).median;
            let more = p99(scenario).median() - p99(base).median();
            let cost = cpu(scenario).against(&cpu(base)).median;
            let word = verdict((latency <= 1.1 || more <= 1.0) && cost <= 1.1);
            println!("{word}: {scenario}: put p99 {latency:.2} x ({more:+.2} ms), consensus CPU {cost:.2} x");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_even_number_of_rounds_favors_neither_middle_round() {
        let medians = [vec![], vec![4.0], vec![4.0, 2.0], vec![9.0, 1.0, 4.0]].map(|rounds| Series(rounds).median());
        assert_eq!(medians.to_vec(), [0.0, 4.0, 3.0, 4.0]);
        let ratio = Series(vec![4.0, 2.0]).against(&Series(vec![1.0, 1.0]));
        assert_eq!(vec![ratio.least, ratio.median, ratio.greatest], [2.0, 3.0, 4.0]);
    }
}
