//! The benchmark suite. Runs each experiment on the two servers alternately (A B A B …) and checks the targets.
//!
//! An experiment is a `tailwater bench` command line, so anyone can repeat it on their own server. Each result is
//! divided by etcd's result in the same round, and the median of these ratios is compared with the target.

mod experiment;
mod large;
mod long;
mod output;
mod recovery;
mod results;
mod rows;

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use clap::{Args, Parser};

use crate::meter::{Meter, Stage, Stages};
use crate::report::Report;
use crate::server::{ECHO, Program, Running, pin_self};
use crate::workload::{self, Arguments as Load};

use experiment::{Experiment, Run, Size, Who};
use results::{Row, Sample};

/// Arguments for the `replay` benchmark, except the history file. `--conns=3` gives each simulated API server its own
/// connection.
pub(crate) const REPLAY: &str = "replay --copies=2 --conns=3";
/// The message that explains why the `replay` benchmark is skipped.
pub(crate) const NO_HISTORY: &str = "the row `replay` needs --history FILE; record your cluster with `tailwater bench \
                                     record FILE`, or a test cluster with `make bench-history`";
const NO_TOOLS: &str = "the rows `recovery-…` need etcdctl and etcdutl in the same directory as --etcd";

/// Arguments of `tailwater-bench suite`.
#[derive(Args, Clone, Debug)]
pub(crate) struct Arguments {
    /// The tailwater binary.
    #[arg(long)]
    tailwater: Option<PathBuf>,
    /// The etcd binary. The experiments `recovery-…` need etcdctl and etcdutl in the same directory.
    #[arg(long)]
    etcd: Option<PathBuf>,
    /// An earlier tailwater binary. It runs in turns with the others, and gets its own column and ratio.
    #[arg(long, requires = "tailwater")]
    before: Option<PathBuf>,
    /// Which set of experiments to run: quick, full or long.
    #[arg(long, value_enum, default_value_t = Size::Full)]
    size: Size,
    /// Run only experiments whose name contains one of these comma-separated texts.
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Run the experiments with exactly these comma-separated names, from any set.
    #[arg(long, value_delimiter = ',', conflicts_with = "only")]
    rows: Vec<String>,
    /// A file from `tailwater bench record`, for the experiment `replay`, which is left out without it. The experiments
    /// `recovery-…` take their values from it.
    #[arg(long, value_name = "FILE")]
    history: Option<PathBuf>,
    /// Size of the store in the experiment `large`, in GiB.
    #[arg(long, default_value_t = 12, value_parser = clap::value_parser!(u64).range(1..=256))]
    large_gib: u64,
    /// Run the experiment `large` on etcd too.
    #[arg(long, requires = "etcd")]
    large_etcd: bool,
    /// Divide sizes and durations by this number, to check quickly that experiments work. `kube` and `replay` ignore it.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    shrink: u64,
    /// Number of rounds per server [default: 5 with full, else 1]
    #[arg(long)]
    rounds: Option<usize>,
    /// Directory for the servers' data, which selects the disk to measure.
    #[arg(long)]
    data: Option<PathBuf>,
    /// Pin the server to CPU 0 and the load to CPU 1 (needs taskset).
    #[arg(long)]
    pin: bool,
    /// Directory for the JSON, the tables and the plots.
    #[arg(long, default_value = "target/bench")]
    out: PathBuf,
    /// Label for the measured build, e.g. a commit; shown in the tables
    #[arg(long, default_value = "")]
    commit: String,
}

/// The settings that all experiments of a run share.
struct Setup {
    data: PathBuf,
    pin: bool,
    large_gib: u64,
    shrink: u64,
    history: Option<PathBuf>,
    etcd: Option<PathBuf>,
}

impl Setup {
    fn shrunk(&self, size: u64) -> u64 {
        size.div_ceil(self.shrink)
    }

    /// Scales down the sizes in a `tailwater bench` command line.
    fn shrunk_line(&self, line: &str) -> String {
        const SIZES: &[&str] =
            &["key-space", "total", "nodes", "revisions", "streams", "clients", "conns", "watch-conns", "seconds"];
        let shrunk = |word: &str| {
            let (flag, size) = word.strip_prefix("--")?.split_once('=').filter(|(flag, _)| SIZES.contains(flag))?;
            Some(format!("--{flag}={}", self.shrunk(size.parse().ok()?)))
        };
        let words = line.split_whitespace().map(|word| shrunk(word).unwrap_or_else(|| word.to_owned()));
        words.collect::<Vec<_>>().join(" ")
    }
}

impl Arguments {
    fn experiments(&self) -> anyhow::Result<Vec<&'static Experiment>> {
        let unknown = || format!("no experiment matches that name; choose from: {}", rows::names());
        if !self.rows.is_empty() {
            return self.rows.iter().map(|id| rows::all().find(|row| row.id == id).with_context(unknown)).collect();
        }
        let chosen: Vec<_> = rows::all()
            .filter(|experiment| self.size.has(experiment.size))
            .filter(|experiment| self.only.is_empty() || self.only.iter().any(|only| experiment.id.contains(only)))
            .collect();
        anyhow::ensure!(!chosen.is_empty(), unknown());
        Ok(chosen)
    }

    fn programs(&self) -> anyhow::Result<Vec<Program>> {
        let named = [
            self.tailwater.clone().map(Program::tailwater),
            self.before.clone().map(Program::before),
            self.etcd.clone().map(Program::etcd),
        ];
        anyhow::ensure!(
            named.iter().any(Option::is_some),
            "no server specified; pass --tailwater PATH, --etcd PATH or both"
        );
        Ok(named.into_iter().flatten().chain([Program::echo()?]).collect())
    }
}

#[derive(Parser)]
#[command(no_binary_name = true)]
struct Line {
    #[command(flatten)]
    load: Load,
}

/// Runs all experiments. Results are saved after each one, so that a failure doesn't discard earlier results.
#[expect(clippy::print_stdout, reason = "the result of the command")]
pub(crate) async fn run(arguments: Arguments) -> anyhow::Result<()> {
    if arguments.pin {
        pin_self().context("can't pin this process to a CPU; omit --pin if taskset is not installed")?;
    }
    let programs = arguments.programs()?;
    let mut chosen = arguments.experiments()?;
    if let Some(at) = chosen.iter().position(|experiment| matches!(experiment.measured, Run::Replay(_)))
        && !has_history(arguments.history.as_deref(), chosen.len())?
    {
        chosen.remove(at);
    }
    let is_recovery = |experiment: &&Experiment| matches!(experiment.measured, Run::Recovery(_));
    if let Some(etcd) = arguments.etcd.as_deref().filter(|_| chosen.iter().any(is_recovery))
        && !recovery::has_tools(etcd).await
    {
        chosen.retain(|experiment| !is_recovery(experiment));
        anyhow::ensure!(!chosen.is_empty(), NO_TOOLS);
        println!("Left out: {NO_TOOLS}.");
    }
    let rounds = arguments.rounds.unwrap_or(if arguments.size == Size::Full { 5 } else { 1 });
    let data = arguments.data.clone().unwrap_or_else(std::env::temp_dir);
    let syncs = output::syncs_per_second(&data)?;
    let Arguments { pin, large_gib, shrink, commit, history, etcd, .. } = arguments;
    let setup = Setup { data, pin, large_gib, shrink, history, etcd };
    let about = output::About { rounds, syncs, commit, pinned: pin, shrink, has_before: arguments.before.is_some() };
    let (mut rows, mut told): (Vec<Row>, _) = (Vec::new(), String::new());
    for experiment in chosen {
        let mut found = Row::all_of(experiment);
        let who = match experiment.measured {
            Run::Large if arguments.large_etcd => Who::Both,
            _ => experiment.who,
        };
        for round in 0..rounds {
            for program in programs.iter().filter(|program| who.has(program.name)) {
                eprintln!("{} round {} of {rounds}: {}", experiment.id, round + 1, program.name);
                match measure(experiment, program, &setup).await {
                    Ok(sample) => {
                        for row in &mut found {
                            row.add(program.name, &sample);
                        }
                    }
                    Err(error)
                        if program.name == "etcd" && error.to_string().contains("unknown method RangeStream") =>
                    {
                        eprintln!("  left out: RangeStream needs etcd 3.7");
                    }
                    Err(error) => return Err(error),
                }
            }
        }
        for row in &found {
            eprintln!("  {}", output::line(row));
        }
        rows.extend(found);
        told = output::write(&arguments.out, arguments.size, &about, &rows)?;
    }
    println!("{told}");
    Ok(())
}

/// Returns whether the `replay` benchmark can run, and prints the reason if it can't. `rows` is the number of selected
/// benchmarks.
///
/// # Errors
/// Fails if the history file is invalid, or if none was given and no other benchmark was selected.
#[expect(clippy::print_stdout, reason = "part of the result")]
pub(crate) fn has_history(history: Option<&Path>, rows: usize) -> anyhow::Result<bool> {
    let Some(history) = history else {
        anyhow::ensure!(rows > 1, NO_HISTORY);
        println!("Left out: {NO_HISTORY}.");
        return Ok(false);
    };
    crate::history::read(history).map(|_| true)
}

/// Starts a fresh server, runs the setup load, then runs the measured load.
async fn measure(experiment: &Experiment, program: &Program, setup: &Setup) -> anyhow::Result<Sample> {
    let (line, file) = match experiment.measured {
        Run::Line(line) => (setup.shrunk_line(line), None),
        Run::Replay(line) => (line.to_owned(), Some(setup.history.as_deref().context(NO_HISTORY)?)),
        Run::Restart => return long::restart(program, setup).await,
        Run::Large => return large::run(program, setup).await,
        Run::FanoutMemory => return long::fanout_memory(program, setup).await,
        Run::Recovery(store) => return recovery::run(program, setup, store).await,
        Run::MostNodes => return long::most_nodes(program, &setup.data, setup.pin).await,
    };
    let mut running = Running::start_cluster(program, experiment.members, &setup.data, setup.pin, &[]).await?;
    if let Some(before) = experiment.before.filter(|_| program.name != ECHO) {
        let report = load(&setup.shrunk_line(before), &running.endpoint).await?;
        anyhow::ensure!(report.is_good(), "{}: {}", program.name, report.text());
    }
    let meter = Arc::new(Meter::start(running.processes()?)?);
    let report = workload::measure(parse_with(&line, &running.endpoint, file)?.metered(&meter)).await?;
    let (used, stages) = meter.read()?;
    let stages = match program.name {
        "etcd" => Stages::new(),
        ECHO => Stages::from([(Stage::Rpc, used.cpu_seconds)]),
        _ => stages,
    };
    running.stop().await?;
    anyhow::ensure!(report.is_good(), "{}: {}", program.name, report.text());
    Ok(Sample { report, used, stages })
}

async fn load(line: &str, endpoint: &str) -> anyhow::Result<Report> {
    workload::measure(parse(line, endpoint)?).await
}

pub(crate) fn parse(line: &str, endpoint: &str) -> anyhow::Result<Load> {
    parse_with(line, endpoint, None)
}

/// Like [`parse`], but appends a file as the last argument. The file name may contain spaces.
pub(crate) fn parse_with(line: &str, endpoint: &str, file: Option<&Path>) -> anyhow::Result<Load> {
    let words = line.split_whitespace().chain(["--endpoints", endpoint]).map(OsStr::new);
    let words = words.chain(file.into_iter().flat_map(|file| [OsStr::new("--"), file.as_os_str()]));
    Ok(Line::try_parse_from(words)?.load)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn experiments_are_chosen_by_parts_of_names_or_by_whole_names() {
        #[derive(Parser)]
        struct Suite {
            #[command(flatten)]
            arguments: Arguments,
        }
        let chosen = |flag| {
            let experiments = Suite::parse_from(["suite", flag]).arguments.experiments().ok()?;
            Some(experiments.iter().map(|experiment| experiment.id).collect::<Vec<_>>())
        };
        assert_eq!(chosen("--only=txn,count,large"), Some(vec!["txn-put", "txn-put-3", "count"]));
        assert_eq!(chosen("--rows=put,large"), Some(vec!["put", "large"]));
        assert_eq!(chosen("--rows=put,txn"), None);
    }

    #[test]
    fn shrinking_changes_only_sizes_and_never_reaches_zero() {
        let setup = Setup { data: PathBuf::new(), pin: false, large_gib: 1, shrink: 100, history: None, etcd: None };
        assert_eq!(setup.shrunk_line("put --total=500 --seconds=5 --rate=200"), "put --total=5 --seconds=1 --rate=200");
    }

    #[test]
    fn every_experiment_has_a_valid_command_line() {
        for experiment in rows::all() {
            let measured = match &experiment.measured {
                Run::Line(line) => Some(line),
                Run::Replay(line) => {
                    assert!(parse_with(line, "http://127.0.0.1:1", Some(Path::new("-my history"))).is_ok());
                    None
                }
                Run::Restart | Run::Large | Run::MostNodes | Run::FanoutMemory | Run::Recovery(_) => None,
            };
            for line in experiment.before.iter().chain(measured) {
                assert!(Line::try_parse_from(line.split_whitespace()).is_ok(), "{}: {line}", experiment.id);
            }
            assert!(!experiment.figures.is_empty());
        }
    }
}
