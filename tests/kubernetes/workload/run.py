#!/usr/bin/env python3
"""Runs a real Kubernetes control plane with imitated nodes on one store, and measures the store."""

import argparse
import asyncio
import os
import subprocess
import sys
from pathlib import Path

import programs
from phases import Run

# Set once the script runs in its own network namespace.
INSIDE = "WORKLOAD_NAMESPACE"


def absolute(path: str) -> Path:
    return Path(path).absolute()


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("shape", choices=programs.SHAPES, help="tiers is a member, a fanout and a gateway; -3 means three members")
    add("program", type=absolute, help="etcd or tailwater")
    add("out", type=absolute, help="a new folder for the data, the logs and result.json")
    add("--kubernetes", type=absolute, required=True, help="the folder with the control plane's programs")
    add("--nodes", type=int, default=100, help="with 0, the run ends after the idle phase")
    add("--apps", type=int, default=20, help="Deployments; half of them get a rollout")
    add("--seconds", type=float, default=25, help="least length of install, and of churn")
    add("--idle", type=float, default=20, help="seconds of rest before the nodes come")
    add("--quiet", type=float, default=20, help="seconds of rest at the end")
    add("--limit", type=float, default=600, help="install and churn are cut off after this many seconds")
    add("--record", type=absolute, help="record the history in this new file, which adds to the store's CPU time")
    add("--recorder", type=absolute, help="the tailwater program, for --record")
    add("--store-flag", action="append", default=[], help="a further flag for every process of the store")
    options = parser.parse_args()
    if bool(options.record) != bool(options.recorder):
        parser.error("--record and --recorder need each other")
    kubernetes = [command[0] for command in programs.control_plane(options.kubernetes, "").values()]
    for program in [options.program, options.recorder, *kubernetes]:
        if program and not os.access(program, os.X_OK):
            parser.error(f"{program} is not a program")
    for path in (options.out, options.record):
        if path and path.exists():
            parser.error(f"{path} exists already")
    return options


async def run(options: argparse.Namespace) -> list[str]:
    whole = Run(options)
    await whole.run()
    return whole.problems


def main() -> None:
    options = parse_arguments()
    if not os.environ.get(INSIDE):
        # In a new network namespace all ports are free, and no link leads out.
        unshare = ["unshare", "--net", *(["--map-root-user"] if os.getuid() else [])]
        os.execvpe("unshare", [*unshare, sys.executable, *sys.argv], {**os.environ, INSIDE: "1"})
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    subprocess.run(["ip", "address", "add", f"{programs.HOST}/32", "dev", "lo"], check=True)
    options.out.mkdir(parents=True)
    os.chdir(options.out)
    programs.make_certificates()
    try:
        problems = asyncio.run(run(options))
    except ChildProcessError as error:
        problems = [str(error)]
    except (KeyboardInterrupt, asyncio.CancelledError):
        problems = ["interrupted"]
    if problems:
        sys.exit(f"{options.shape}: " + "; ".join(problems))


if __name__ == "__main__":
    main()
