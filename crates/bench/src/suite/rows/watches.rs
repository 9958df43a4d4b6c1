//! The experiments with watchers.

use crate::suite::experiment::Figure::{CpuPerOperation, MemoryMax, P99, PerSecond, Told as Tells};
use crate::suite::experiment::Run::Line;
use crate::suite::experiment::Target::{AtLeast, AtMost, Itself};
use crate::suite::experiment::Who::{Both, BothAndEcho};
use crate::suite::experiment::{Experiment, Figures, Size, Told};

const MODERATE: Figures = &[(CpuPerOperation, Some(AtMost(0.5))), (P99, Some(AtMost(0.5))), (MemoryMax, None)];
const FEW_STREAMS: Figures = &[(CpuPerOperation, Some(AtMost(0.25))), (P99, Some(AtMost(0.5))), (MemoryMax, None)];

const WITH_WITHOUT: Told =
    Told { id: "p99-with-without", what: "put p99 with ÷ without", name: "put p99 with / without" };
const RATE: Told = Told { id: "rate", what: "puts per second (half of the most)", name: "rate puts/s" };
const NOISE: Told = Told { id: "p99-noise", what: "put p99 without, again ÷ without", name: "put p99 noise" };
const CAUGHT_UP: Told = Told { id: "caught-up", what: "revisions caught up per second", name: "caught up revisions/s" };

pub(super) const EXPERIMENTS: &[Experiment] = &[
    Experiment {
        id: "fan-out",
        what: "1000 watchers of one prefix on 1000 streams and 100 connections, 1 KiB, at saturation",
        size: Size::Quick,
        members: 1,
        before: None,
        measured: Line("watch --streams=1000 --watch-conns=100 --clients=16 --conns=16 --val-size=1024 --seconds=5"),
        who: Both,
        figures: &[
            (CpuPerOperation, Some(AtMost(1.0 / 6.0))),
            (PerSecond, Some(AtLeast(5.0))),
            (P99, None),
            (MemoryMax, None),
        ],
    },
    Experiment {
        id: "fan-out-moderate",
        what: "20,000 deliveries/s to 5000 streams on 100 connections",
        size: Size::Full,
        members: 1,
        before: None,
        measured: Line(
            "watch --streams=5000 --watch-conns=100 --clients=16 --conns=4 --rate=4 --val-size=1024 --seconds=10",
        ),
        who: Both,
        figures: MODERATE,
    },
    Experiment {
        id: "fan-out-connections",
        what: "20,000 deliveries/s to 1000 streams on 1000 connections",
        size: Size::Full,
        members: 1,
        before: None,
        measured: Line(
            "watch --streams=1000 --watch-conns=1000 --clients=16 --conns=4 --rate=20 --val-size=1024 --seconds=10",
        ),
        who: Both,
        figures: MODERATE,
    },
    Experiment {
        id: "fan-out-few-streams",
        what: "20,000 deliveries/s to 5000 watches on 10 streams",
        size: Size::Full,
        members: 1,
        before: None,
        measured: Line(
            "watch --streams=10 --watch-conns=10 --watches-per-stream=500 --ranges=1 --clients=16 --conns=4 --rate=4 \
                   --val-size=1024 --seconds=10",
        ),
        who: Both,
        figures: FEW_STREAMS,
    },
    Experiment {
        id: "fan-out-prefixes-0",
        what: "the same puts with nobody watching: what is left of the row below are deliveries",
        size: Size::Full,
        members: 1,
        before: None,
        measured: Line("put --clients=64 --conns=4 --rate=2000 --val-size=6144 --key-space=6000 --seconds=10"),
        who: BothAndEcho,
        figures: &[(CpuPerOperation, None), (P99, None)],
    },
    Experiment {
        id: "fan-out-prefixes",
        what: "180 prefix streams, 6 KiB with previous versions",
        size: Size::Full,
        members: 1,
        before: None,
        measured: Line(
            "watch --streams=180 --watch-conns=3 --ranges=60 --prev-kv --clients=64 --conns=4 --rate=2000 \
                   --val-size=6144 --seconds=10",
        ),
        who: Both,
        figures: FEW_STREAMS,
    },
    Experiment {
        id: "stalled",
        what: "puts beside 1000 watch streams that nobody reads",
        size: Size::Full,
        members: 1,
        before: None,
        measured: Line("stalled --streams=1000 --watch-conns=100 --val-size=1024 --seconds=6"),
        who: Both,
        figures: &[(Tells(&WITH_WITHOUT), Some(Itself(1.1))), (Tells(&NOISE), None), (Tells(&RATE), None), (P99, None)],
    },
    Experiment {
        id: "watch-lag",
        what: "puts beside a watch that begins 200,000 revisions back",
        size: Size::Full,
        members: 1,
        before: None,
        measured: Line("lagging --revisions=200000 --val-size=1024 --seconds=6"),
        who: Both,
        figures: &[
            (Tells(&WITH_WITHOUT), Some(Itself(1.1))),
            (Tells(&CAUGHT_UP), None),
            (Tells(&RATE), None),
            (P99, None),
        ],
    },
];
