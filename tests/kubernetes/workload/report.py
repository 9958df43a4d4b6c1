#!/usr/bin/env python3
"""Prints the figures of runs side by side, with their ratios to the etcd of as many members."""

import argparse
import itertools
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

LOAD = ["install", "churn"]
WORK = [*LOAD, "restart", "quiet"]
REVISION = "etcd_debugging_mvcc_current_revision"
RECEIVED_BYTES = "etcd_network_client_grpc_received_bytes_total"
PUT_BYTES = "etcd_debugging_mvcc_total_put_size_in_bytes"


class Result:
    """The result.json of one run."""

    def __init__(self, folder: Path) -> None:
        self.name = folder.name
        self.data = json.loads((folder / "result.json").read_text())
        marks = self.data["marks"]
        # Each phase with the marks at its start and its end.
        self.phases = {phase: (marks[before], marks[phase]) for before, phase in itertools.pairwise(marks)}
        self.last = list(marks.values())[-1]
        self.processes: list[str] = list(self.last["store"])
        self.members = [name for name in self.processes if name.startswith("member")]
        self.is_etcd: bool = self.data["shape"].startswith("etcd")

    def spent(self, clock: str, phases: list[str]) -> float:
        """Returns a process's CPU seconds, or for the clock "seconds" the time that passed."""
        return float(sum(end["before"][clock] - start["after"][clock] for start, end in self.marks(phases)))

    def grown(self, process: str, phases: list[str], read: Callable[[Any], float]) -> float:
        return sum(read(end["store"][process]) - read(start["store"][process]) for start, end in self.marks(phases))

    def marks(self, phases: list[str]) -> list[tuple[Any, Any]]:
        return [self.phases[phase] for phase in phases]

    def counted(self, metric: str, process: str, phases: list[str]) -> float:
        return self.grown(process, phases, lambda figures: figures["metrics"].get(metric, 0))

    def writes(self) -> float:
        return self.counted(REVISION, self.members[0], LOAD)

    def received_bytes(self) -> float:
        """A gateway doesn't count requests; the process that answers them does."""
        return sum(self.counted(RECEIVED_BYTES, process, WORK) for process in self.processes)

    def micros_per_write(self, process: str) -> float:
        return self.spent(process, LOAD) / self.writes() * 1e6

    def idle_millicores(self, process: str) -> float:
        return self.spent(process, ["idle"]) / self.spent("seconds", ["idle"]) * 1000

    def idle_turns(self, process: str) -> float:
        turns = self.grown(process, ["idle"], lambda figures: sum(it["turns"] for it in figures["threads"].values()))
        return turns / self.spent("seconds", ["idle"])

    def peak_mib(self, process: str) -> float:
        return float(self.last["store"][process]["status"]["VmHWM"] / 1024)

    def written_mb(self, process: str) -> float:
        return self.grown(process, WORK, lambda figures: figures["io"]["write_bytes"]) / 1e6


def etcd_for(result: Result, results: list[Result]) -> Result | None:
    return next((it for it in results if it.is_etcd and len(it.members) == len(result.members)), None)


def print_row(name: str, cells: list[str]) -> None:
    print(f"| {name} | {' | '.join(cells)} |")


def print_figure(name: str, results: list[Result], figure: Callable[[Result, str], float]) -> None:
    """Prints a figure for each process of each store, and then the ratio of its sum to etcd's."""
    cells, ratios = [], []
    for result in results:
        values = [figure(result, process) for process in result.processes]
        parts = " + ".join(f"{value:.1f}" for value in values)
        cells.append(parts if len(values) == 1 else f"{parts} = {sum(values):.1f}")
        etcd = etcd_for(result, results)
        base = sum(figure(etcd, process) for process in etcd.processes) if etcd else 0
        ratios.append(f"**{sum(values) / base:.2f}**" if base else "-")
    print_row(name, cells)
    print_row("÷ etcd", ratios)


def written_per_byte(result: Result, results: list[Result]) -> str:
    """Only etcd counts the bytes that are put. They are taken to be the same share of the requests in every run."""
    etcd = next((it for it in results if it.is_etcd), None)
    if not etcd or not result.received_bytes():
        return "-"
    share = etcd.counted(PUT_BYTES, etcd.members[0], WORK) / etcd.received_bytes()
    written_bytes = max(result.written_mb(member) for member in result.members) * 1e6
    return f"**{written_bytes / (share * result.received_bytes()):.1f}**"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folders", type=Path, nargs="+", help="the folders of run.py")
    try:
        results = [Result(folder) for folder in parser.parse_args().folders]
    except FileNotFoundError as error:
        parser.error(f"{error.filename} is missing, so that run has not finished")
    print_row("", [result.name for result in results])
    print("|---" * (len(results) + 1) + "|")
    print_row("processes", [" + ".join(result.processes) for result in results])
    if all("quiet" in result.phases for result in results):
        print_row("writes in install and churn", [f"{result.writes():.0f}" for result in results])
        print_figure("CPU per write, us", results, Result.micros_per_write)
        print_figure("written to disk, MB", results, Result.written_mb)
        print_row("a member's bytes written per byte put", [written_per_byte(result, results) for result in results])
    print_figure("CPU when idle, millicores", results, Result.idle_millicores)
    print_figure("turns on a core per second when idle", results, Result.idle_turns)
    print_figure("peak resident memory, MiB", results, Result.peak_mib)
    print_row("failed calls to the API server", [str(len(result.data["failures"])) for result in results])
    for result in results:
        for problem in result.data["problems"]:
            print(f"\nThe figures of {result.name} are not comparable: {problem}.")


if __name__ == "__main__":
    main()
