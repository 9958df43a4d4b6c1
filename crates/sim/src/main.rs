//! Runs one seed with a readable trace, or a range of seeds with a progress line.

use std::io::Write as _;
use std::process::ExitCode;
use std::time::Instant;

use tailwater_sim::{
    ArchiveReport, run, run_archive, run_archive_accidents, run_cell_accidents, run_cells, run_mirror, run_space,
};
use tailwater_sim::{Bug, CellsBug, CellsReport, MirrorBug, MirrorReport, Report, Sink, Violation, WorldConfig};
use tailwater_sim::{FailoverBug, MovesBug, TenantBug, run_cell_moves, run_failover, run_tenant};

const USAGE: &str = "usage: tailwater-sim (SEED | FIRST..LAST) [--operations N | --mirror | --cells | --cells-accidents | --cells-moves | --archive | --archive-accidents | --space | --tenant | --failover] [--bug NAME] [--trace]";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// A single cell.
    Plain,
    Mirror,
    Cells,
    CellAccidents,
    CellMoves,
    Archive,
    ArchiveAccidents,
    Space,
    Tenant,
    Failover,
}

struct Arguments {
    first: u64,
    /// The end of the seed range, exclusive.
    end: u64,
    operations: u64,
    kind: Kind,
    /// The name of a planted bug.
    bug: Option<String>,
    trace: bool,
}

impl Arguments {
    /// Looks up the bug named on the command line in `all`.
    fn bug<B: std::fmt::Debug>(&self, all: impl IntoIterator<Item = B>) -> Option<B> {
        let name = self.bug.as_ref()?.replace('-', "");
        all.into_iter().find(|bug| format!("{bug:?}").eq_ignore_ascii_case(&name))
    }
}

fn cells_bugs() -> impl Iterator<Item = CellsBug> {
    CellsBug::ALL.into_iter().chain(CellsBug::OF_GATEWAYS).chain(CellsBug::OF_ORDER)
}

fn failover_bugs() -> impl Iterator<Item = FailoverBug> {
    FailoverBug::OF_WRITES.iter().chain(FailoverBug::OF_ROUTES).copied()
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
    let mut arguments = Arguments { first, end, operations: 2000, kind: Kind::Plain, bug: None, trace: false };
    while let Some(flag) = all.next() {
        match flag.as_str() {
            "--operations" => arguments.operations = all.next()?.parse().ok()?,
            "--bug" => arguments.bug = Some(all.next()?),
            "--mirror" => arguments.kind = Kind::Mirror,
            "--cells" => arguments.kind = Kind::Cells,
            "--cells-accidents" => arguments.kind = Kind::CellAccidents,
            "--cells-moves" => arguments.kind = Kind::CellMoves,
            "--archive" => arguments.kind = Kind::Archive,
            "--archive-accidents" => arguments.kind = Kind::ArchiveAccidents,
            "--space" => arguments.kind = Kind::Space,
            "--tenant" => arguments.kind = Kind::Tenant,
            "--failover" => arguments.kind = Kind::Failover,
            "--trace" => arguments.trace = true,
            _ => return None,
        }
    }
    let is_known = match arguments.kind {
        Kind::Plain => arguments.bug(Bug::ALL).is_some(),
        Kind::Mirror => arguments.bug(MirrorBug::ALL).is_some(),
        Kind::Cells => arguments.bug(cells_bugs()).is_some(),
        Kind::CellAccidents => arguments.bug(CellsBug::OF_ACCIDENTS).is_some(),
        Kind::CellMoves => arguments.bug(MovesBug::ALL).is_some(),
        Kind::Tenant => arguments.bug(TenantBug::ALL).is_some(),
        Kind::Failover => arguments.bug(failover_bugs()).is_some(),
        Kind::Archive | Kind::ArchiveAccidents | Kind::Space => false,
    };
    (is_known || arguments.bug.is_none()).then_some(arguments)
}

/// The result of one world.
struct Outcome {
    violation: Option<Violation>,
    /// The whole report, as text.
    report: String,
    /// Named counters, which are summed across seeds.
    counts: Vec<(u64, &'static str)>,
}

fn run_seed(arguments: &Arguments, seed: u64) -> std::io::Result<Outcome> {
    let sink = arguments.trace.then(|| Box::new(say) as Sink);
    if matches!(arguments.kind, Kind::Archive | Kind::ArchiveAccidents) {
        let report =
            if arguments.kind == Kind::Archive { run_archive(seed, sink) } else { run_archive_accidents(seed, sink) }?;
        let ArchiveReport { revisions, restored, with_leases_and_users, bases, gaps, faults, .. } = report;
        let counts = vec![
            (revisions, "revisions"),
            (restored, "restored"),
            (with_leases_and_users, "with leases and users"),
            (bases, "bases"),
            (gaps, "gaps"),
            (faults, "faults"),
        ];
        return Ok(Outcome { report: format!("{report:?}"), violation: report.violation, counts });
    }
    if matches!(arguments.kind, Kind::Cells | Kind::CellAccidents) {
        let report = match arguments.kind {
            Kind::Cells => run_cells(seed, arguments.bug(cells_bugs()), sink)?,
            _ => run_cell_accidents(seed, arguments.bug(CellsBug::OF_ACCIDENTS), sink)?,
        };
        let CellsReport { writes, lists, events, leased, faults, .. } = report;
        let counts = vec![
            (writes, "writes"),
            (lists, "lists"),
            (events, "events watched"),
            (leased, "leased keys"),
            (report.batched, "batched calls"),
            (report.swaps, "swaps"),
            (report.ordered, "checks of order"),
            (report.excused, "excused"),
            (report.follow_ups, "follow-ups checked"),
            (faults, "faults"),
        ];
        return Ok(Outcome { report: format!("{report:?}"), violation: report.violation, counts });
    }
    if arguments.kind == Kind::CellMoves {
        let report = run_cell_moves(seed, arguments.bug(MovesBug::ALL), sink)?;
        let [copying, frozen, moved, cancelled] = report.repairs;
        let counts = vec![
            (report.cells.writes, "writes"),
            (report.switches, "switches"),
            (report.thaws, "thaws"),
            (report.cancels, "cancels"),
            (copying, "repairs while copying"),
            (frozen, "while frozen"),
            (moved, "after a switch"),
            (cancelled, "after a cancel"),
            (report.partial_frames, "frames from the log"),
            (report.cells.ordered, "checks of order"),
            (report.cells.faults, "faults"),
        ];
        return Ok(Outcome { report: format!("{report:?}"), violation: report.cells.violation, counts });
    }
    if arguments.kind == Kind::Space {
        let report = run_space(seed, sink)?;
        let counts = vec![
            (report.filled, "times full"),
            (report.ended, "alarms ended"),
            (report.by_hand, "raised by hand"),
            (report.faults, "faults"),
        ];
        return Ok(Outcome { report: format!("{report:?}"), violation: report.violation, counts });
    }
    if arguments.kind == Kind::Tenant {
        let report = run_tenant(seed, arguments.bug(TenantBug::ALL), sink)?;
        let counts = vec![
            (report.allowed, "allowed"),
            (report.refused, "refused"),
            (report.at_bytes_ceiling, "times at the ceiling of bytes"),
            (report.at_history_ceiling, "of history"),
            (report.faults, "faults"),
        ];
        return Ok(Outcome { report: format!("{report:?}"), violation: report.violation, counts });
    }
    if arguments.kind == Kind::Failover {
        let report = run_failover(seed, arguments.bug(failover_bugs()), sink)?;
        let counts = vec![
            (report.writes, "writes"),
            (report.settled, "settled as applied"),
            (report.sent_again, "sent again"),
            (report.unknown, "unknown"),
            (report.cuts, "cuts"),
            (report.broken_routes, "broken routes"),
        ];
        return Ok(Outcome { report: format!("{report:?}"), violation: report.violation, counts });
    }
    if arguments.kind == Kind::Mirror {
        let report = run_mirror(seed, arguments.bug(MirrorBug::ALL), sink)?;
        let MirrorReport { answered, attempts, moves, returns, copies, .. } = report;
        let counts = vec![
            (answered, "answered"),
            (attempts, "attempts"),
            (moves, "moves"),
            (returns, "returns"),
            (copies, "copies"),
        ];
        return Ok(Outcome { report: format!("{report:?}"), violation: report.violation, counts });
    }
    let report = run(WorldConfig { seed, operations: arguments.operations, bug: arguments.bug(Bug::ALL) }, sink)?;
    let Report { answered, crashes, setbacks, emptied, healed, events, .. } = report;
    let counts = vec![
        (answered, "answered"),
        (crashes, "crashes"),
        (setbacks, "disks put back"),
        (emptied, "emptied"),
        (healed, "healed"),
        (report.stuck, "stuck"),
        (report.follow_ups, "follow-ups"),
        (report.questions, "questions of followers"),
        (report.resumed, "quiet watches resumed"),
        (report.resumed_transfers, "transfers resumed"),
        (events, "events watched"),
    ];
    Ok(Outcome { report: format!("{report:?}"), violation: report.violation, counts })
}

/// Totals for a range of seeds.
#[derive(Default)]
struct Total {
    seeds: u64,
    counts: Vec<(u64, &'static str)>,
    failed: u64,
}

impl Total {
    fn add(&mut self, outcome: &Outcome) {
        self.seeds += 1;
        self.failed += u64::from(outcome.violation.is_some());
        let before = std::mem::replace(&mut self.counts, outcome.counts.clone());
        for (count, before) in self.counts.iter_mut().zip(before) {
            count.0 += before.0;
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
        let outcome = match run_seed(&arguments, seed) {
            Ok(outcome) => outcome,
            Err(error) => {
                say(&format!("can't create the world's directory: {error}"));
                return ExitCode::FAILURE;
            }
        };
        total.add(&outcome);
        if let Some(violation) = &outcome.violation {
            let kind = match arguments.kind {
                Kind::Plain => format!("OPERATIONS={}", arguments.operations),
                Kind::Mirror => "MIRROR=1".to_owned(),
                Kind::Cells => "CELLS=1".to_owned(),
                Kind::CellAccidents => "CELLS=accidents".to_owned(),
                Kind::CellMoves => "CELLS=moves".to_owned(),
                Kind::Archive => "ARCHIVE=1".to_owned(),
                Kind::ArchiveAccidents => "ARCHIVE=accidents".to_owned(),
                Kind::Space => "SPACE=1".to_owned(),
                Kind::Tenant => "TENANT=1".to_owned(),
                Kind::Failover => "FAILOVER=1".to_owned(),
            };
            say(&format!("\nseed {seed}: {violation}\n  make sim SEED={seed} {kind}"));
        } else if arguments.end - arguments.first == 1 {
            say(&outcome.report);
        }
        if shown.elapsed() >= std::time::Duration::from_secs(1) || seed + 1 == arguments.end {
            shown = Instant::now();
            progress(&total, began);
        }
    }
    say("");
    if total.failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

#[expect(clippy::print_stdout, reason = "a program for the terminal")]
fn say(line: &str) {
    println!("{line}");
}

fn progress(total: &Total, began: Instant) {
    let Total { seeds, counts, failed } = total;
    let per_second = *seeds as f64 / began.elapsed().as_secs_f64().max(0.001);
    let counts: Vec<String> = counts.iter().map(|(count, name)| format!("{count} {name}")).collect();
    let line = format!("\r{seeds} seeds, {per_second:.1}/s, {}, {failed} failed ", counts.join(", "));
    let mut terminal = std::io::stderr();
    // Ignore errors from a closed terminal.
    drop(terminal.write_all(line.as_bytes()).and_then(|()| terminal.flush()));
}
