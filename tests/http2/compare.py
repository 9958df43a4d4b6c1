"""Plays each case with each client at etcd and at Tailwater, with and without TLS, and compares what the client sees.

The one argument is a pattern for the names of the cases to run, such as `stop.*/tls/go`.
"""

import asyncio
import contextlib
import os
import re
import sys
import tempfile
from pathlib import Path

from cases import CASES
from clients import running_client
from differences import DIFFERENCES
from link import Link
from scenes import Failed
from servers import make_certificate, running_server

# Only guards against hangs.
PATIENCE_SECONDS = 90
MANUAL = Path(__file__).parents[2] / "docs/reference/compatibility/README.md"


class Stage:
    """Plays cases. Those that don't stop their server share it with others that have the same flags."""

    def __init__(self, stack, certificate):
        self.stack, self.certificates, self.servers = stack, {"plain": "", "tls": certificate}, {}
        # How many cases run at once, by whether they wait.
        self.turns = {True: asyncio.Semaphore(40), False: asyncio.Semaphore(6)}

    async def shared_server(self, *description):
        if description not in self.servers:
            starting = self.stack.enter_async_context(running_server(*description))
            self.servers[description] = asyncio.create_task(starting)
        return await asyncio.shield(self.servers[description])

    async def play(self, case, port, client_name, server_name):
        """Returns what the client saw, and its log."""
        certificate = self.certificates[port]
        description = server_name, certificate, case.flags + (case.our_flags if server_name == "tailwater" else ())
        async with self.turns[case.waits], contextlib.AsyncExitStack() as stack, asyncio.timeout(2 * PATIENCE_SECONDS):
            enter = stack.enter_async_context
            server = await (enter(running_server(*description)) if case.stops else self.shared_server(*description))
            link = await enter(Link(server.port, case.is_slow))
            client = await enter(running_client(client_name, link.address, certificate, case.clients[client_name]))
            try:
                seen = await asyncio.wait_for(case.scene(client, link, server), PATIENCE_SECONDS)
            except (Failed, AssertionError) as error:
                seen = str(error)
            except TimeoutError:
                seen = "no end"
            return seen, client.log()


def choose(texts, port, client):
    """Returns the text for this port and client, or None. An empty key matches all."""
    if isinstance(texts, str):
        return texts
    return next((text for key, text in texts.items() if key in ("", port, client, f"{port}/{client}")), None)


async def compare(stage, case, port, client):
    """Prints the result, and returns whether it is the expected one."""
    expected = choose(case.at_etcd, port, client)
    (at_etcd, etcd_log), (at_ours, our_log) = await asyncio.gather(
        stage.play(case, port, client, "etcd"), stage.play(case, port, client, "tailwater")
    )
    # A stopping etcd waits only a second for its client, which a busy machine can exceed. Tailwater gets one try.
    for _ in range(3):
        if case.stops and not re.fullmatch(expected, at_etcd):
            at_etcd, etcd_log = await stage.play(case, port, client, "etcd")
    listed = choose(DIFFERENCES.get(case.name, (None, {}))[1], port, client)
    is_right = bool(re.fullmatch(expected, at_etcd)) and at_ours == (listed or expected)
    verdict = "FAILED" if not is_right else "listed" if listed else "same"
    print(f"{verdict:6} {case.name}/{port}/{client}: etcd: {at_etcd}; Tailwater: {at_ours}", flush=True)
    if not is_right:
        print(f"  expected etcd: {expected}; Tailwater: {listed or expected}")
        print(f"  the client's log at etcd: {etcd_log[-300:]!r}\n  and at Tailwater: {our_log[-300:]!r}")
    return is_right


async def main(pattern=""):
    for name, (row, _) in DIFFERENCES.items():
        assert any(case.name == name for case in CASES), f"no case is called {name!r}"
        assert f"\n| {row} |" in MANUAL.read_text(), f"{MANUAL} has no row {row!r}"
    chosen = [
        (case, port, client)
        for case in CASES
        for port in ("plain", "tls")
        for client in case.clients
        if client in os.environ["CLIENTS"].split() and re.search(pattern, f"{case.name}/{port}/{client}")
        if not case.is_long or os.environ.get("ACCEPTANCE") == "1"
    ]
    assert chosen, "no case matches"
    with tempfile.TemporaryDirectory() as folder:
        async with contextlib.AsyncExitStack() as stack:
            stage = Stage(stack, make_certificate(folder))
            results = await asyncio.gather(*(compare(stage, *one) for one in chosen))
    print(f"{sum(results)} of {len(results)} comparisons passed")
    return all(results)


sys.exit(0 if asyncio.run(main(*sys.argv[1:])) else 1)
