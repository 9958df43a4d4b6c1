//! The types that describe an experiment: its load, its measurements and their targets.

use clap::ValueEnum;

use super::recovery::Store;
use crate::meter::Stage;
use crate::server::{BEFORE, ECHO};

/// The set of experiments to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Size {
    /// A few short experiments, once each.
    Quick,
    /// All experiments that take seconds, in several rounds.
    Full,
    /// The experiments that take minutes, once each.
    Long,
}

impl Size {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Quick => "quick",
            Self::Full => "full",
            Self::Long => "long",
        }
    }

    /// Whether a suite run of this size includes experiments whose size is `rows`.
    pub(crate) fn has(self, rows: Self) -> bool {
        self == rows || (self, rows) == (Self::Full, Self::Quick)
    }
}

/// A measurement that the workload itself reports.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Told {
    pub(crate) id: &'static str,
    pub(crate) what: &'static str,
    /// The measurement's key in [`crate::report::Report::figures`].
    pub(crate) name: &'static str,
}

/// A measurement to compare.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Figure {
    /// Operations per second.
    PerSecond,
    /// Server CPU time per operation, in microseconds.
    CpuPerOperation,
    /// Megabytes of key and value data per second of server CPU time.
    BytesPerCpuSecond,
    /// Median latency, in milliseconds.
    P50,
    P99,
    /// Peak resident memory, in MiB.
    MemoryMax,
    /// The same as `MemoryMax`, for an experiment that has a second target for peak memory.
    MemoryParity,
    /// The same as `CpuPerOperation`, but checked against a second target: the ratio to the no-op server.
    CpuOverEcho,
    /// Increase in peak resident memory during the load, in MiB.
    MemoryAdded,
    /// Bytes written to disk per byte of key and value data.
    WrittenPerByte,
    /// The leader's CPU time per operation in one stage, in microseconds.
    StageCpu(Stage),
    /// The throughput, in operations per second, at which a single-threaded stage saturates a core.
    StageRate(Stage),
    Told(&'static Told),
}

impl Figure {
    pub(crate) fn id(self) -> String {
        let fixed = match self {
            Self::PerSecond => "per-second",
            Self::CpuPerOperation => "cpu-us",
            Self::CpuOverEcho => "cpu-over-echo-us",
            Self::BytesPerCpuSecond => "mb-per-cpu-second",
            Self::P50 => "p50-ms",
            Self::P99 => "p99-ms",
            Self::MemoryMax => "memory-mib",
            Self::MemoryAdded => "memory-added-mib",
            Self::WrittenPerByte => "written-per-byte",
            Self::Told(told) => told.id,
            Self::MemoryParity => "memory-parity-mib",
            Self::StageCpu(stage) => return format!("{}-us", stage.name().to_lowercase()),
            Self::StageRate(stage) => return format!("{}-per-core", stage.name().to_lowercase()),
        };
        fixed.to_owned()
    }

    pub(crate) fn what(self) -> String {
        let fixed = match self {
            Self::PerSecond => "per second",
            Self::CpuPerOperation | Self::CpuOverEcho => "server CPU, us per operation",
            Self::BytesPerCpuSecond => "MB per CPU-second",
            Self::P50 => "p50, ms",
            Self::P99 => "p99, ms",
            Self::MemoryMax | Self::MemoryParity => "most memory, MiB",
            Self::MemoryAdded => "memory that the load added, MiB",
            Self::WrittenPerByte => "bytes written per byte",
            Self::Told(told) => told.what,
            Self::StageCpu(stage) => return format!("{} stage, us per operation", stage.name()),
            Self::StageRate(stage) => return format!("{} stage, operations per second that fill a core", stage.name()),
        };
        fixed.to_owned()
    }
}

/// The target for a measurement.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Target {
    /// An upper bound on the ratio to etcd.
    AtMost(f64),
    /// A lower bound on the ratio to etcd.
    AtLeast(f64),
    /// An upper bound on the measured value itself.
    Itself(f64),
    /// An upper bound on the ratio to the no-op server.
    OfEcho(f64),
}

impl Target {
    pub(crate) fn limit(self) -> f64 {
        let (Self::AtMost(limit) | Self::AtLeast(limit) | Self::Itself(limit) | Self::OfEcho(limit)) = self;
        limit
    }
}

impl std::fmt::Display for Target {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::AtMost(limit) => write!(f, "<= {limit:.2}"),
            Self::AtLeast(limit) => write!(f, ">= {limit:.2}"),
            Self::Itself(limit) => write!(f, "itself <= {limit:.2}"),
            Self::OfEcho(limit) => write!(f, "<= {limit:.2} of the echo"),
        }
    }
}

/// Which servers an experiment runs on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Who {
    Both,
    /// Tailwater, etcd and the no-op server, which shows the cost of the RPC layer.
    BothAndEcho,
    Ours,
}

impl Who {
    pub(crate) fn has(self, name: &str) -> bool {
        match self {
            Self::Both => name != ECHO,
            Self::BothAndEcho => true,
            Self::Ours => matches!(name, "tailwater" | BEFORE),
        }
    }
}

/// The load to measure.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Run {
    /// A `tailwater bench` command line.
    Line(&'static str),
    /// A command line to which the file from `--history` is appended as the last argument.
    Replay(&'static str),
    /// This variant and the following ones are the multi-step experiments in [`super::long`], [`super::large`] and
    /// [`super::recovery`].
    Restart,
    Large,
    MostNodes,
    FanoutMemory,
    Recovery(&'static Store),
}

/// The measurements of an experiment, each with its target if it has one.
pub(crate) type Figures = &'static [(Figure, Option<Target>)];

/// One workload on one cluster configuration.
#[derive(Debug)]
pub(crate) struct Experiment {
    pub(crate) id: &'static str,
    pub(crate) what: &'static str,
    /// The smallest suite size that includes this experiment.
    pub(crate) size: Size,
    pub(crate) members: usize,
    /// A `tailwater bench` command line that loads data before the measurement.
    pub(crate) before: Option<&'static str>,
    pub(crate) measured: Run,
    pub(crate) who: Who,
    pub(crate) figures: Figures,
}

impl Experiment {
    /// Returns the measurements with their targets. If the experiment measures any stage of the write path, all stages
    /// are included.
    pub(crate) fn all_figures(&self) -> impl Iterator<Item = (Figure, Option<Target>)> {
        let (stages, others): (Vec<_>, Vec<_>) =
            self.figures.iter().copied().partition(|(figure, _)| matches!(figure, Figure::StageCpu(_)));
        let has_stages = !stages.is_empty();
        let all = Stage::ALL.map(Figure::StageCpu).into_iter().chain(Stage::SINGLE_THREADED.map(Figure::StageRate));
        let with_target =
            move |figure| stages.iter().copied().find(|named| named.0 == figure).unwrap_or((figure, None));
        others.into_iter().chain(all.filter(move |_| has_stages).map(with_target))
    }
}
