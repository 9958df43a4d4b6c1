//! The experiments that take minutes.

use crate::suite::experiment::Figure::{CpuPerOperation, MemoryMax, P99, Told as Tells, WrittenPerByte};
use crate::suite::experiment::Run::{FanoutMemory, Large, Line, MostNodes, Recovery, Restart};
use crate::suite::experiment::Target::{AtLeast, AtMost, Itself};
use crate::suite::experiment::Who::{Both, Ours};
use crate::suite::experiment::{Experiment, Figures, Size, Told};
use crate::suite::recovery::Store;
use crate::tier::memory::KEY_BYTES_MAX;

pub(crate) const READY: Told = Told { id: "ready-s", what: "ready after kill -9, s", name: "ready s" };
pub(crate) const DISK: Told =
    Told { id: "disk-per-live", what: "disk ÷ live bytes after a compaction", name: "disk / live" };
pub(crate) const LARGE_P99: Told = Told { id: "p99-12-1", what: "put p99, large ÷ 1 GiB", name: "put p99 12/1" };
pub(crate) const LARGE_COMPACTION: Told =
    Told { id: "p99-compaction-12-1", what: "put p99 beside a compaction, large ÷ 1 GiB", name: "compaction 12/1" };
pub(crate) const LARGE_PAGE: Told =
    Told { id: "page-12-1", what: "page of 500, p50, large ÷ 1 GiB", name: "page 12/1" };
pub(crate) const LARGE_READY: Told =
    Told { id: "ready-12-1", what: "ready after kill -9, large ÷ 1 GiB", name: "ready 12/1" };
pub(crate) const NODES: Told = Told { id: "nodes", what: "most nodes", name: "nodes" };
pub(crate) const LARGE_GIB: Told = Told { id: "gib", what: "values in the large store, GiB", name: "gib" };
pub(crate) const LARGE_P99_MS: Told = Told { id: "p99-ms", what: "put p99 in the large store, ms", name: "p99-ms" };
pub(crate) const LARGE_LISTS: Told =
    Told { id: "p99-lists", what: "put p99 beside lists of everything, large ÷ 1 GiB", name: "p99-lists" };
pub(crate) const LARGE_LISTS_WITHOUT: Told =
    Told { id: "p99-lists-without", what: "put p99 beside lists of everything ÷ without", name: "p99-lists-without" };
pub(crate) const READY_PER_KEYS: Told =
    Told { id: "ready-s-per-10m", what: "ready after kill -9, s per 10 million keys", name: "ready-s-per-10m" };
pub(crate) const KEY_BYTES: Told =
    Told { id: "bytes-per-key", what: "memory per key above its value, B", name: "bytes-per-key" };

pub(crate) const BACKUP: [Told; 2] = [
    Told { id: "backup-s", what: "save a snapshot, s", name: "backup-s" },
    Told { id: "backup-cpu-s", what: "save a snapshot, CPU s", name: "backup-cpu-s" },
];
pub(crate) const RESTORE: [Told; 2] = [
    Told { id: "restore-s", what: "restore it, until the member serves, s", name: "restore-s" },
    Told { id: "restore-cpu-s", what: "restore it, until the member serves, CPU s", name: "restore-cpu-s" },
];
pub(crate) const NEW_MEMBER: [Told; 2] = [
    Told { id: "new-member-s", what: "add a learner, until it serves, s", name: "new-member-s" },
    Told { id: "new-member-cpu-s", what: "add a learner, until it serves, CPU s", name: "new-member-cpu-s" },
];
pub(crate) const NEW_FANOUT: [Told; 2] = [
    Told { id: "new-fanout-s", what: "add a fanout, until it serves, s", name: "new-fanout-s" },
    Told { id: "new-fanout-cpu-s", what: "add a fanout, until it serves, CPU s", name: "new-fanout-cpu-s" },
];
const RECOVERY: Figures = &[
    (Tells(&BACKUP[0]), Some(AtMost(0.9))),
    (Tells(&BACKUP[1]), None),
    (Tells(&RESTORE[0]), Some(AtMost(0.8))),
    (Tells(&RESTORE[1]), None),
    (Tells(&NEW_MEMBER[0]), Some(AtMost(1.0))),
    (Tells(&NEW_MEMBER[1]), None),
    (Tells(&NEW_FANOUT[0]), None),
    (Tells(&NEW_FANOUT[1]), None),
];

pub(super) const EXPERIMENTS: &[Experiment] = &[
    Experiment {
        id: "fanout-memory",
        what: "a new fanout of 1,000,000 keys of 512 B",
        size: Size::Long,
        members: 1,
        before: None,
        measured: FanoutMemory,
        who: Ours,
        figures: &[(Tells(&KEY_BYTES), Some(Itself(KEY_BYTES_MAX)))],
    },
    Experiment {
        id: "restart",
        what: "1,000,000 keys of 512 B, put twice and compacted",
        size: Size::Long,
        members: 1,
        before: None,
        measured: Restart,
        who: Both,
        figures: &[(Tells(&READY), Some(Itself(10.0))), (Tells(&DISK), Some(Itself(1.5)))],
    },
    Experiment {
        id: "recovery-2g",
        what: "2 GiB in values of about 11 KB, on two cores",
        size: Size::Long,
        members: 1,
        before: None,
        measured: Recovery(&Store { bytes: 2 << 30, recorded_bytes: 2000..100_000, generated_bytes: 11_000 }),
        who: Both,
        figures: RECOVERY,
    },
    Experiment {
        id: "recovery-small",
        what: "256 MiB in values of about 600 B, on two cores",
        size: Size::Long,
        members: 1,
        before: None,
        measured: Recovery(&Store { bytes: 256 << 20, recorded_bytes: 1..1000, generated_bytes: 600 }),
        who: Both,
        figures: RECOVERY,
    },
    Experiment {
        id: "large",
        what: "a large store of 4 KiB values beside one of 1 GiB, 1000 puts/s",
        size: Size::Long,
        members: 1,
        before: None,
        measured: Large,
        who: Ours,
        figures: &[
            (Tells(&LARGE_GIB), None),
            (Tells(&LARGE_P99_MS), None),
            (Tells(&LARGE_P99), Some(Itself(1.5))),
            (Tells(&LARGE_COMPACTION), Some(Itself(1.5))),
            (Tells(&LARGE_LISTS), Some(Itself(1.5))),
            (Tells(&LARGE_LISTS_WITHOUT), None),
            (Tells(&LARGE_PAGE), Some(Itself(2.0))),
            (Tells(&LARGE_READY), None),
            (Tells(&READY_PER_KEYS), Some(Itself(15.0))),
            (Tells(&DISK), Some(Itself(1.3))),
            (MemoryMax, None),
        ],
    },
    Experiment {
        id: "kube",
        what: "the model of Kubernetes: lag of watches and p99 of writes below 1 s, nothing failed",
        size: Size::Long,
        members: 1,
        before: None,
        measured: MostNodes,
        who: Both,
        figures: &[(Tells(&NODES), Some(AtLeast(3.0)))],
    },
    Experiment {
        id: "lease-flood",
        what: "node leases renewed for 10 minutes, 2000/s",
        size: Size::Long,
        members: 1,
        before: None,
        measured: Line("lease-flood --nodes=20000 --clients=256 --conns=32 --rate=2000 --seconds=600"),
        who: Both,
        figures: &[(WrittenPerByte, Some(AtMost(1.0))), (CpuPerOperation, None), (P99, None), (MemoryMax, None)],
    },
];
