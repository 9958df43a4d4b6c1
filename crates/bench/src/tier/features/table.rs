//! Collects the costs of rows, checks their counts, and prints them.

use super::stopwatch::Cost;
use super::store::{Shape, Size};
use crate::tier::figures::{Series, median, short};

/// The most CPU time that each shape should need, as a multiple of etcd's.
const GOALS: [(Shape, f64); 2] = [(Shape::Member, 0.5), (Shape::Fanout, 1.0)];
/// The summary counts larger misses separately, because the smaller ones are mostly the cost of waking threads.
const SMALL_MISS_MICROS: f64 = 500.0;

/// The results of all rounds.
#[derive(Default)]
pub(super) struct Table {
    lines: Vec<Line>,
}

/// The results of one row at one size.
struct Line {
    row: String,
    size: Size,
    /// The count of etcd's first round.
    count: Option<usize>,
    /// The CPU time of a call, in the order of [`Shape::ALL`].
    micros: [Series; 3],
    /// The first failure or wrong count.
    fault: Option<String>,
}

impl Table {
    /// Adds the result of one round. etcd's must come first.
    pub(super) fn add(&mut self, row: &str, size: Size, shape: Shape, cost: anyhow::Result<Cost>) {
        let line = self.line(row, size);
        if let Err(error) = cost.and_then(|cost| line.add(shape, cost)) {
            line.fault.get_or_insert(format!("{row}, n = {}, {}: {error:#}", size.0, shape.name()));
        }
    }

    /// Finds a line, or else adds it after the other sizes of its row.
    fn line(&mut self, row: &str, size: Size) -> &mut Line {
        let known = self.lines.iter().position(|line| line.row == row && line.size == size);
        let at = known.unwrap_or_else(|| {
            let at = self.lines.iter().rposition(|line| line.row == row).map_or(self.lines.len(), |last| last + 1);
            let line = Line { row: row.to_owned(), size, count: None, micros: Default::default(), fault: None };
            self.lines.insert(at, line);
            at
        });
        &mut self.lines[at]
    }

    pub(super) fn faults(&self) -> Vec<&str> {
        self.lines.iter().filter_map(|line| line.fault.as_deref()).collect()
    }

    /// Prints the rows that have no fault, their summary, and those where etcd is ahead.
    #[expect(clippy::print_stdout, reason = "the result of the command")]
    pub(super) fn print(&self) {
        let lines: Vec<_> = self.lines.iter().filter(|line| line.fault.is_none()).collect();
        println!("The last two columns are times etcd's CPU time for a call, and bold where they miss the goal.");
        println!("\n{}", markdown(&lines));
        println!("| shape | goal | median | rows | meet the goal | miss it by over 0.5 ms | etcd is ahead |");
        println!("|---|---|---|---|---|---|---|");
        for (shape, goal) in GOALS {
            let ratios: Vec<_> = lines.iter().map(|line| line.ratio(shape)).collect();
            let met = ratios.iter().filter(|ratio| **ratio <= goal).count();
            let excess_micros = lines.iter().map(|line| (line.ratio(shape) - goal) * line.etcd().median());
            let far = excess_micros.filter(|micros| *micros > SMALL_MISS_MICROS).count();
            let ahead = lines.iter().filter(|line| line.is_etcd_ahead(shape)).count();
            let median = median(&ratios);
            println!("| {} | {goal:.1} | {median:.2} | {} | {met} | {far} | {ahead} |", shape.name(), lines.len());
        }
        let is_etcd_ahead = |line: &&Line| GOALS.iter().any(|(shape, _)| line.is_etcd_ahead(*shape));
        let ahead: Vec<_> = lines.into_iter().filter(is_etcd_ahead).collect();
        println!("\nWhere etcd is ahead:\n\n{}", markdown(&ahead));
    }
}

impl Line {
    fn add(&mut self, shape: Shape, cost: Cost) -> anyhow::Result<()> {
        let expected = *self.count.get_or_insert(cost.count);
        anyhow::ensure!(cost.count == expected, "a call gave {} items, but {expected} on etcd", cost.count);
        self.micros[shape as usize].push(cost.cpu_seconds * 1e6);
        Ok(())
    }

    fn etcd(&self) -> &Series {
        &self.micros[Shape::Etcd as usize]
    }

    fn ratio(&self, shape: Shape) -> f64 {
        self.micros[shape as usize].against(self.etcd()).median
    }

    fn is_etcd_ahead(&self, shape: Shape) -> bool {
        self.ratio(shape) > 1.0
    }
}

fn markdown(lines: &[&Line]) -> String {
    let mut text = "| row | n | count | etcd, us | member | fanout |\n|---|---|---|---|---|---|\n".to_owned();
    for line in lines {
        let [member, fanout] = GOALS.map(|(shape, goal)| {
            let ratio = line.ratio(shape);
            if ratio <= goal { format!("{ratio:.2}") } else { format!("**{ratio:.2}**") }
        });
        let count = line.count.unwrap_or_default();
        let etcd = short(line.etcd().median());
        text += &format!("| {} | {} | {count} | {etcd} | {member} | {fanout} |\n", line.row, line.size.0);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_count_is_a_fault_but_a_missed_goal_is_not() {
        let mut table = Table::default();
        table.add("list", Size(5), Shape::Etcd, Ok(Cost { cpu_seconds: 1.0, count: 5 }));
        table.add("list", Size(5), Shape::Member, Ok(Cost { cpu_seconds: 9.0, count: 5 }));
        table.add("list", Size(5), Shape::Fanout, Ok(Cost { cpu_seconds: 0.1, count: 4 }));
        assert_eq!(table.faults(), ["list, n = 5, fanout: a call gave 4 items, but 5 on etcd"]);
    }
}
