"""The loads that train the compiler for pgo.py.

Their sizes and rates differ from those of the benchmarks page, which therefore judges the result fairly.
"""

import contextlib
import os
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

# These are `tailwater bench` commands. A light load takes other branches than a busy one: nothing waits for a batch,
# and each thread sleeps between two calls.
LIGHT_LOADS = [
    "txn-put --rate=160 --clients=8 --conns=4 --val-size=6500",
    "watch --rate=130 --clients=8 --conns=2 --streams=4 --watch-conns=4 --prev-kv --val-size=2500",
    "watch --rate=12 --clients=4 --streams=150 --watch-conns=150 --val-size=600",
    "consistent-read --clients=2 --puts=60",
    "kube --nodes=700 --pods=200 --prefixes=20",
]
BUSY_LOADS = [
    "put --clients=50 --conns=5",
    "txn-put --clients=50 --conns=5 --val-size=3000",
    "range --clients=50 --conns=5",
    "list --how=paged --clients=2 --key-space=4000 --page=300",
    "watch --streams=100 --watch-conns=10 --clients=8",
    "watch --streams=6 --watch-conns=2 --clients=40 --conns=4 --prev-kv --ranges=3 --val-size=5000",
    "lagging --revisions=5000 --val-size=2000",
    "keepalive --clients=20",
    "kube --nodes=2000",
]
# These run in order on a new cluster, each with its standard input. They visit many keys, so the compiler must not take
# their code for rarely used.
BULK_COMMANDS = [
    ("bench put --clients=30 --key-space=7000 --total=7000 --val-size=400", ""),
    ("bench put --clients=30 --key-space=3000 --total=5000 --val-size=150", ""),
    ("get --prefix /bench/ --keys-only --rev=7000", ""),
    ("get --prefix /bench/ --rev=7000", ""),
    ("get --prefix /bench/ --keys-only", ""),
    ("get --prefix /bench/ --sort-by=CREATE --limit=30", ""),
    ("txn", "\nget --prefix /bench/\nput /key value\n\n\n"),
    ("endpoint hashkv", ""),
    ("compaction --physical 11000", ""),
    ("endpoint hashkv", ""),
    ("del --prefix /bench/ --prev-kv", ""),
]
LOAD_SECONDS = 2
START_SECONDS_MAX = 60
# So small that the busy loads fill it. Then the window is packed, and late watches need the members.
SMALL_WINDOW = f"--window-bytes={6 << 20}"


def free_urls(scheme: str, count: int) -> list[str]:
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [f"{scheme}://127.0.0.1:{each.getsockname()[1]}" for each in sockets]


class Cluster:
    """Nodes that write their counts into the directory `work` when they stop. The clients' counts are dropped."""

    def __init__(self, program: Path, work: Path, nodes: contextlib.ExitStack, *, has_tls: bool) -> None:
        self.program = program
        self.work = work
        self.nodes = nodes
        self.unused_urls = free_urls("https" if has_tls else "http", 10)
        self.peers = [self.unused_urls.pop() for _ in range(3)]
        self.node_flags: list[str] = []
        self.client_flags: list[str] = []
        if has_tls:
            self.use_mutual_tls()

    def use_mutual_tls(self) -> None:
        cert, key = self.work / "cert.pem", self.work / "key.pem"
        request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=training"
        names = ["-addext", "subjectAltName=IP:127.0.0.1"]
        subprocess.run([*request.split(), *names, "-out", cert, "-keyout", key], check=True, capture_output=True)
        files = [f"cert-file={cert}", f"key-file={key}", f"trusted-ca-file={cert}", "client-cert-auth"]
        self.node_flags = [port + flag for port in ["--", "--peer-"] for flag in files]
        self.client_flags = [f"--cacert={cert}", f"--cert={cert}", f"--key={key}"]

    def start(self, name: str, *flags: str) -> str:
        """Starts a node, and returns its client URL."""
        url = self.unused_urls.pop()
        urls = [f"--listen-client-urls={url}", f"--advertise-client-urls={url}"]
        command = [str(self.program), "serve", f"--name={name}", "--log-level=error", *urls, *self.node_flags, *flags]
        variables = {"LLVM_PROFILE_FILE": str(self.work / f"{name}.profraw")}
        process = self.nodes.enter_context(subprocess.Popen(command, cwd=self.work, env=variables))
        # A node writes its counts when it stops in order.
        self.nodes.callback(process.terminate)
        return url

    def start_members(self, *flags: str) -> list[str]:
        cluster = "--initial-cluster=" + ",".join(f"m{at}={peer}" for at, peer in enumerate(self.peers))
        return [
            self.start(f"m{at}", cluster, f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}", *flags)
            for at, peer in enumerate(self.peers)
        ]

    def start_follower(self, name: str, role: str, *flags: str) -> str:
        return self.start(name, f"--roles={role}", "--upstream=" + ",".join(self.peers), *flags)

    def client(self, line: str, urls: list[str], stdin: str = "") -> subprocess.CompletedProcess[str]:
        command = [str(self.program), *line.split(), f"--endpoints={','.join(urls)}", *self.client_flags]
        variables = {"LLVM_PROFILE_FILE": os.devnull}
        return subprocess.run(command, env=variables, input=stdin, capture_output=True, errors="replace", check=False)

    def command(self, line: str, urls: list[str], stdin: str = "") -> None:
        done = self.client(line, urls, stdin)
        if done.returncode != 0:
            sys.exit(f"the training step `{line}` failed: {done.stdout}{done.stderr}")

    def wait_for(self, urls: list[str]) -> None:
        deadline = time.monotonic() + START_SECONDS_MAX
        while (health := self.client("endpoint health", urls)).returncode != 0:
            if time.monotonic() > deadline:
                sys.exit(f"the training cluster did not start: {health.stderr}")
            time.sleep(0.2)

    def run(self, loads: list[str], urls: list[str]) -> None:
        self.wait_for(urls)
        for load in loads:
            self.command(f"bench {load} --seconds={LOAD_SECONDS}", urls)


@contextlib.contextmanager
def new_cluster(program: Path, work: Path, *, has_tls: bool) -> Iterator[Cluster]:
    work.mkdir(parents=True)
    with contextlib.ExitStack() as nodes:
        yield Cluster(program, work, nodes, has_tls=has_tls)


def train(program: Path, work: Path, loads: list[str]) -> list[Path]:
    """Runs the loads in each common layout, and returns the files with the counts."""
    with new_cluster(program, work / "members", has_tls=True) as cluster:
        members = cluster.start_members()
        cluster.run(loads, members)
        cluster.command(f"snapshot save {cluster.work / 'snapshot.db'}", members[:1])

    with new_cluster(program, work / "tiers", has_tls=True) as cluster:
        cluster.start_members("--roles=consensus")
        fanouts = [cluster.start_follower("f0", "fanout"), cluster.start_follower("f1", "fanout", SMALL_WINDOW)]
        cluster.run(loads, fanouts)
        cluster.run(loads, [cluster.start_follower("gateway", "gateway")])
        # This fanout has to copy the keys.
        cluster.wait_for([cluster.start_follower("f2", "fanout")])

    with new_cluster(program, work / "bulk", has_tls=False) as cluster:
        members = cluster.start_members()
        cluster.wait_for(members)
        for line, stdin in BULK_COMMANDS:
            cluster.command(line, members, stdin)

    with new_cluster(program, work / "passwords", has_tls=False) as cluster:
        members = cluster.start_members()
        cluster.wait_for(members)
        for line in ["user add root:training", "auth enable"]:
            cluster.command(line, members)
        cluster.client_flags.append("--user=root:training")
        cluster.run(loads, [cluster.start_follower("fanout", "fanout", SMALL_WINDOW)])
    return list(work.glob("*/*.profraw"))
