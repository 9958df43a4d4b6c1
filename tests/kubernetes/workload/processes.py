"""Starts a run's processes, and reads what they use from the kernel."""

import contextlib
import os
import re
import subprocess
import time
from pathlib import Path


class Processes:
    """Processes by name. Each one logs to NAME.log."""

    def __init__(self) -> None:
        self.running: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, name: str, command: list[str], **variables: str) -> None:
        inherited = {
            variable: value
            for variable, value in os.environ.items()
            if not variable.startswith(("ETCD", "TAILWATER_")) and not variable.lower().endswith("_proxy")
        }
        with open(f"{name}.log", "ab") as log:
            self.running[name] = subprocess.Popen(
                command, stdout=log, stderr=log, env=inherited | variables, start_new_session=True
            )

    def check(self) -> None:
        """Raises an error if a process has ended."""
        for name, process in self.running.items():
            if process.poll() is not None:
                raise ChildProcessError(f"{name} has ended; see {Path.cwd()}/{name}.log")

    def stop(self, name: str) -> int:
        """Asks a process to end, and returns its exit status."""
        process = self.running[name]
        process.terminate()
        process.wait()
        return self.running.pop(name).returncode

    def kill_all(self) -> None:
        for process in reversed(self.running.values()):
            process.kill()
            process.wait()

    def cpu_seconds(self, name: str) -> float:
        # This is the clock ID that clock_getcpuclockid(3) returns. /proc counts only in steps of 10 ms.
        return time.clock_gettime(~self.running[name].pid << 3 | 2)

    def numbers(self, name: str, file: str) -> dict[str, int]:
        """Reads a file such as /proc/PID/status."""
        text = Path(f"/proc/{self.running[name].pid}/{file}").read_text()
        return {field: int(value) for field, value in re.findall(r"^(\w+):\s+(\d+)", text, re.MULTILINE)}

    def threads(self, name: str) -> dict[str, dict[str, float]]:
        """Returns CPU seconds and turns on a core, summed by the threads' names."""
        found: dict[str, dict[str, float]] = {}
        for task in Path(f"/proc/{self.running[name].pid}/task").iterdir():
            # A thread may end after it was listed.
            with contextlib.suppress(OSError):
                kind = re.sub(r"[-_:]?\d+$", "", (task / "comm").read_text().strip())
                nanoseconds, _, turns = (task / "schedstat").read_text().split()
                sums = found.setdefault(kind, {"seconds": 0, "turns": 0})
                sums["seconds"] += int(nanoseconds) / 1e9
                sums["turns"] += int(turns)
        return found
