//! Runs one seed with a readable trace, or a range of seeds with a progress line.

use std::io::Write as _;
use std::process::ExitCode;
use std::time::Instant;

use tailwater_sim::{Bug, Report, WorldConfig, run};

const USAGE: &str = "usage: tailwater-sim (SEED | FIRST..LAST) [--operations N] [--bug NAME] [--trace]";

struct Arguments {
    first: u64,
    /// The end of the seed range, exclusive.
    end: u64,
    operations: u64,
    bug: Option<Bug>,
    trace: bool,
}

fn bug(name: &str) -> Option<Bug> {
    Bug::ALL.into_iter().find(|bug| format!("{bug:?}").eq_ignore_ascii_case(&name.replace('-', "")))
}

fn arguments() -> Option<Arguments> {
    let mut all = std::env::args().skip(1);
    let seeds = all.next()?;
    let (first, end) = match seeds.split_once("..") {
        Some((first, end)) => (first.parse().ok()?, end.parse().ok()?),
        None => {
            let seed: u64 = seeds.parse().ok()?;
            (seed, seed.checked_add(1)?)
        }
    };
    let mut arguments = Arguments { first, end, operations: 2000, bug: None, trace: false };
    while let Some(flag) = all.next() {
        match flag.as_str() {
            "--operations" => arguments.operations = all.next()?.parse().ok()?,
            "--bug" => arguments.bug = Some(bug(&all.next()?)?),
            "--trace" => arguments.trace = true,
            _ => return None,
        }
    }
    Some(arguments)
}

/// Totals for a range of seeds.
#[derive(Default)]
struct Total {
    seeds: u64,
    answered: u64,
    crashes: u64,
    events: u64,
    setbacks: u64,
    emptied: u64,
    failed: Vec<u64>,
}

impl Total {
    fn add(&mut self, seed: u64, report: &Report) {
        self.seeds += 1;
        self.answered += report.answered;
        self.crashes += report.crashes;
        self.events += report.events;
        self.setbacks += report.setbacks;
        self.emptied += report.emptied;
        if report.violation.is_some() {
            self.failed.push(seed);
        }
    }
}

fn main() -> ExitCode {
    let Some(arguments) = arguments() else {
        say(USAGE);
        return ExitCode::from(2);
    };
    let began = Instant::now();
    let mut shown = began;
    let mut total = Total::default();
    for seed in arguments.first..arguments.end {
        let config = WorldConfig { seed, operations: arguments.operations, bug: arguments.bug };
        let sink: Option<tailwater_sim::Sink> = match arguments.trace {
            true => Some(Box::new(say)),
            false => None,
        };
        let report = match run(config, sink) {
            Ok(report) => report,
            Err(error) => {
                say(&format!("no directory for the world: {error}"));
                return ExitCode::FAILURE;
            }
        };
        total.add(seed, &report);
        if let Some(violation) = &report.violation {
            let operations = arguments.operations;
            say(&format!("\nseed {seed}: {violation}\n  make sim SEED={seed} OPERATIONS={operations}"));
        } else if arguments.end - arguments.first == 1 {
            say(&format!("{report:?}"));
        }
        if shown.elapsed() >= std::time::Duration::from_secs(1) || seed + 1 == arguments.end {
            shown = Instant::now();
            progress(&total, began);
        }
    }
    say("");
    if total.failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

#[expect(clippy::print_stdout, reason = "a program for the terminal")]
fn say(line: &str) {
    println!("{line}");
}

fn progress(total: &Total, began: Instant) {
    let Total { seeds, answered, crashes, events, setbacks, emptied, failed, .. } = total;
    let per_second = *seeds as f64 / began.elapsed().as_secs_f64().max(0.001);
    let failed = failed.len();
    let line = format!(
        "\r{seeds} seeds, {per_second:.1}/s, {answered} answered, {crashes} crashes, {setbacks} disks put back, {emptied} emptied, {events} events watched, {failed} failed "
    );
    let mut terminal = std::io::stderr();
    // Ignore errors from a closed terminal.
    drop(terminal.write_all(line.as_bytes()).and_then(|()| terminal.flush()));
}
