#!/usr/bin/env python3
"""Looks for memory leaks: runs three members, a fanout and a gateway under a steady load.

Usage: run.py PROGRAM [MINUTES]

It fails if a node still grows in the second half, if a client that checks its answers fails, or unless the fanout's
window is full and packed at the end. The default is 120 minutes, and needs a release build.

Everything that has a bound must reach it in the first half, so run it for at least an hour. The caches are set small.
Two bounds have no flag, and the load reaches both within 20 minutes: the answers to the last 131,072 writes, and the
8,192 deleted keys of the delete summary.

Run it on an idle machine. When other work stalls the nodes, their queues grow, and the allocator keeps that memory.
"""

import base64
import contextlib
import http.client
import itertools
import json
import random
import socket
import ssl
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

MEMBERS = ["m1", "m2", "m3"]
NODES = [*MEMBERS, "fanout", "gateway"]
WINDOW_BYTES = 2 << 20
SMALL_CACHES = ["--cache-bytes=16MiB", "--raft-log-bytes=4MiB", f"--window-bytes={WINDOW_BYTES}"]
# One client keeps changing a few bytes of large values, which the fanout can pack.
OBJECT_BYTES = 30_000
OBJECTS = 20
UPDATES_PER_SECOND = 20
# Each of these clients keeps its connections for the whole run.
STEADY_LOADS = {
    "gateway": "watch --streams=12 --watch-conns=4 --rate=25 --prev-kv --validate",
    "fanout": "txn-put --rate=25 --clients=5 --val-size=2048",
    "m2": "keepalive --rate=5 --clients=2 --ttl=600",
    "m3": "put --rate=50 --clients=2 --val-size=8 --key-space=100 --prefix=/small/",
}
# The keys of each client that comes and goes. They are deleted with its lease.
LEASED_KEYS = 4
SAMPLE_SECONDS = 5
PERIODS = 12
GROWTH_MIB_MAX = 2


def free_ports(names):
    with contextlib.ExitStack() as stack:
        return {name: stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for name in names}


def encoded(text):
    return base64.b64encode(text.encode()).decode()


class Cluster:
    def __init__(self, program, folder, stack):
        self.program, self.folder, self.stack = program, folder, stack
        self.ports = free_ports([*NODES, *(f"{member}-peer" for member in MEMBERS)])
        request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=soak"
        request += " -addext subjectAltName=IP:127.0.0.1 -out cert.pem -keyout key.pem"
        subprocess.run(request.split(), cwd=folder, check=True, capture_output=True)
        self.tls = ssl.create_default_context(cafile=folder / "cert.pem")
        self.tls.load_cert_chain(folder / "cert.pem", folder / "key.pem")
        self.nodes = {name: self.serve(name) for name in NODES}

    def url(self, name):
        return f"https://127.0.0.1:{self.ports[name]}"

    def start(self, arguments, log):
        with open(self.folder / log, "w") as output:
            process = subprocess.Popen([self.program, *arguments], cwd=self.folder, stdout=output, stderr=output)
        self.stack.enter_context(process)
        self.stack.callback(process.kill)
        return process

    def serve(self, name):
        files = ["cert-file=cert.pem", "key-file=key.pem", "trusted-ca-file=cert.pem", "client-cert-auth"]
        flags = [port + flag for port in ["--", "--peer-"] for flag in files]
        flags += [f"--name={name}", f"--listen-client-urls={self.url(name)}"]
        flags += [f"--advertise-client-urls={self.url(name)}"]
        peers = {member: self.url(f"{member}-peer") for member in MEMBERS}
        if name in MEMBERS:
            flags += [f"--listen-peer-urls={peers[name]}", f"--initial-advertise-peer-urls={peers[name]}"]
            flags += ["--initial-cluster=" + ",".join(f"{member}={url}" for member, url in peers.items())]
            flags += ["--auto-compaction-retention=1m", *SMALL_CACHES]
        else:
            flags += [f"--roles={name}", "--upstream=" + ",".join(peers.values())]
            flags += SMALL_CACHES[-1:] if name == "fanout" else []
        return self.start(["serve", *flags], f"{name}.log")

    def client_flags(self, name):
        return [f"--endpoints={self.url(name)}", "--cacert=cert.pem", "--cert=cert.pem", "--key=key.pem"]

    def run(self, name, line, seconds):
        command = [self.program, *line.split(), *self.client_flags(name)]
        subprocess.run(command, cwd=self.folder, capture_output=True, timeout=seconds, check=True)

    def request(self, name, path, body=None):
        """Sends one request on a new connection."""
        connection = http.client.HTTPSConnection("127.0.0.1", self.ports[name], context=self.tls, timeout=20)
        with contextlib.closing(connection):
            connection.request("POST" if body else "GET", path, body and json.dumps(body))
            response = connection.getresponse()
            text = response.read()
        if response.status != 200:
            raise OSError(f"{path} at {name}: {response.status} {text[:200]}")
        return text

    def memory_mib(self, name):
        """Returns a node's resident memory, without the program's own file."""
        if self.nodes[name].poll() is not None:
            sys.exit(f"{name} has ended:\n{(self.folder / f'{name}.log').read_text()[-2000:]}")
        status = Path(f"/proc/{self.nodes[name].pid}/status").read_text()
        return int(status.split("RssAnon:")[1].split()[0]) / 1024


def visit(cluster, number):
    """Acts as a client that comes and goes. Its lease expires, or is revoked."""
    name = NODES[number % len(NODES)]
    lease = json.loads(cluster.request(name, "/v3/lease/grant", {"TTL": 30}))["ID"]
    keys = [encoded(f"/soak/{number}/{index}") for index in range(LEASED_KEYS)]
    puts = [{"key": key, "value": encoded("x" * 500), "lease": lease} for key in keys]
    cluster.request(name, "/v3/kv/put", puts[0])
    cluster.request(name, "/v3/kv/txn", {"success": [{"request_put": put} for put in puts[1:]]})
    cluster.request(name, "/v3/kv/range", {"key": keys[0]})
    if number % 2:
        cluster.request(name, "/v3/lease/revoke", {"ID": lease})
    if number % 3 == 0:
        cluster.run(name, "get --prefix /soak/", 20)
        # This client is killed while it watches a range of its own.
        with contextlib.suppress(subprocess.TimeoutExpired):
            cluster.run(name, f"watch /soak/ /soak/~{number}", 0.2)
    # Only one node is scraped, since metrics must not pile up in the others.
    if number % 100 == 0:
        cluster.request("m1", "/metrics")


def visit_until(cluster, deadline):
    for number in itertools.count():
        if time.monotonic() > deadline:
            print(f"{number} clients came and went")
            return
        try:
            visit(cluster, number)
        except (OSError, http.client.HTTPException, subprocess.SubprocessError) as error:
            print(f"client {number} failed: {error}")
        time.sleep(0.2)


def update_until(cluster, deadline, times):
    """Appends the time of each update to `times`."""
    objects = [random.randbytes(OBJECT_BYTES // 2).hex() for _ in range(OBJECTS)]
    while time.monotonic() < deadline:
        number = len(times)
        body = {
            "key": encoded(f"/objects/{number % OBJECTS}"),
            "value": encoded(f"{objects[number % OBJECTS]}{number}"),
        }
        try:
            cluster.request("fanout", "/v3/kv/put", body)
            times.append(time.monotonic())
        except (OSError, http.client.HTTPException) as error:
            print(f"update {number} failed: {error}")
        time.sleep(1 / UPDATES_PER_SECOND)


def check_window(cluster, times):
    """Returns what is wrong. A window is packed if the updates in it are larger than the window itself."""
    lines = cluster.request("fanout", "/metrics").decode().splitlines()
    metrics = dict(line.split() for line in lines if line.startswith("tailwater_fanout_window_"))
    used, seconds = (float(metrics[f"tailwater_fanout_window_{name}"]) for name in ("bytes", "seconds"))
    plain = OBJECT_BYTES * sum(at > time.monotonic() - seconds for at in times)
    state = f"the fanout's window of {WINDOW_BYTES} bytes uses {used:.0f}, and has updates of {plain} bytes"
    print(state)
    return [] if used > 0.8 * WINDOW_BYTES and plain > WINDOW_BYTES else [f"not full and packed: {state}"]


def measure(cluster, seconds):
    """Returns each node's median memory in each period."""
    started = time.monotonic()
    periods = []
    print("minute", *(f"{name:>8}" for name in NODES), " MiB", flush=True)
    for period in range(1, PERIODS + 1):
        samples = []
        while not samples or time.monotonic() < started + period * seconds / PERIODS:
            samples.append([cluster.memory_mib(name) for name in NODES])
            time.sleep(SAMPLE_SECONDS)
        periods.append([statistics.median(column) for column in zip(*samples)])
        print(f"{period * seconds / PERIODS / 60:6.0f}", *(f"{mib:8.1f}" for mib in periods[-1]), flush=True)
    return periods


def soak(cluster, seconds):
    """Returns what went wrong."""
    for name in NODES:
        cluster.run(name, "status --wait=60s", 70)
    loads = {}
    for name, load in STEADY_LOADS.items():
        arguments = ["bench", *load.split(), f"--seconds={seconds}", *cluster.client_flags(name)]
        loads[name] = cluster.start(arguments, f"{name}.out")
    visitor = threading.Thread(target=visit_until, args=(cluster, time.monotonic() + seconds), daemon=True)
    visitor.start()
    times = []
    updater = threading.Thread(target=update_until, args=(cluster, time.monotonic() + seconds, times), daemon=True)
    updater.start()
    periods = measure(cluster, seconds)
    problems = check_window(cluster, times)
    visitor.join()
    updater.join()
    problems += [f"the load at {name} failed" for name, load in loads.items() if load.wait() != 0]
    for name in loads:
        print((cluster.folder / f"{name}.out").read_text())
    for name, middle, end in zip(NODES, periods[PERIODS // 2], periods[-1]):
        if end - middle > GROWTH_MIB_MAX:
            problems.append(f"{name} grew from {middle:.1f} to {end:.1f} MiB in the second half")
    return problems


def main():
    if len(sys.argv) not in (2, 3):
        sys.exit(__doc__)
    minutes = int(sys.argv[2]) if len(sys.argv) == 3 else 120
    with tempfile.TemporaryDirectory(prefix="tailwater-soak-") as folder, contextlib.ExitStack() as stack:
        problems = soak(Cluster(Path(sys.argv[1]).resolve(), Path(folder), stack), 60 * minutes)
    if problems:
        sys.exit("\n".join(problems))
    print("memory is flat in the second half")


if __name__ == "__main__":
    main()
