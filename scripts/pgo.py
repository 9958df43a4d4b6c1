#!/usr/bin/env python3
"""Builds a release with profile-guided optimisation: pgo.py TARGET_TRIPLE.

The server is compiled twice. The first build counts its branches during a training load, and the second uses those
counts. The result is $CARGO_TARGET_DIR/TARGET_TRIPLE/release/tailwater, so this machine must be able to run that.
"""

import contextlib
import hashlib
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

TARGET_DIR = Path(os.environ.get("CARGO_TARGET_DIR", "target")).resolve()
# Each of these `tailwater bench` commands runs at the members, at a fanout and at a gateway.
LOADS = [
    "put --clients=50 --conns=5",
    "txn-put --clients=50 --conns=5 --val-size=4000",
    "range --clients=50 --conns=5",
    "list --how=paged --clients=2",
    "watch --streams=100 --watch-conns=10 --clients=8",
    "keepalive --clients=20",
    "kube --nodes=2000",
]
LOAD_SECONDS = 2
START_SECONDS_MAX = 60


def output_of(*command: str | Path) -> str:
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


def find_profdata() -> str:
    """Returns an llvm-profdata of the same LLVM as rustc's, since the format of the counts changes with it."""
    version = re.findall(r"LLVM version: (\d+)", output_of("rustc", "-vV"))[0]
    beside_rustc = Path(output_of("rustc", "--print=target-libdir").strip()).parent / "bin/llvm-profdata"
    for name in [str(beside_rustc), f"llvm-profdata-{version}"]:
        if found := shutil.which(name):
            return found
    sys.exit(
        f"PGO=1 needs llvm-profdata-{version}: run `rustup component add llvm-tools`, "
        f"or install llvm-tools={version} from conda-forge"
    )


def build(triple: str, *added: str) -> Path:
    encoded = os.environ.get("CARGO_ENCODED_RUSTFLAGS")
    flags = encoded.split("\x1f") if encoded else os.environ.get("RUSTFLAGS", "").split()
    variables = {**os.environ, "CARGO_ENCODED_RUSTFLAGS": "\x1f".join([*flags, *added])}
    command = ["cargo", "build", "--release", "--locked", "-p", "tailwater", "--target", triple]
    subprocess.run(command, check=True, env=variables)
    return TARGET_DIR / triple / "release/tailwater"


def free_urls(count: int) -> list[str]:
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [f"https://127.0.0.1:{each.getsockname()[1]}" for each in sockets]


class Training:
    """Runs nodes and clients with mutual TLS. Only the nodes' counts are kept."""

    def __init__(self, program: Path, work: Path) -> None:
        self.program = program
        self.work = work
        cert, key = work / "cert.pem", work / "key.pem"
        request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=training"
        names = ["-addext", "subjectAltName=IP:127.0.0.1"]
        subprocess.run([*request.split(), *names, "-out", cert, "-keyout", key], check=True, capture_output=True)
        files = [f"cert-file={cert}", f"key-file={key}", f"trusted-ca-file={cert}", "client-cert-auth"]
        self.node_flags = [port + flag for port in ["--", "--peer-"] for flag in files]
        self.client_flags = [f"--cacert={cert}", f"--cert={cert}", f"--key={key}"]

    @contextlib.contextmanager
    def node(self, name: str, url: str, *flags: str) -> Iterator[None]:
        urls = [f"--listen-client-urls={url}", f"--advertise-client-urls={url}"]
        command = [str(self.program), "serve", f"--name={name}", "--log-level=error", *urls, *self.node_flags, *flags]
        variables = {"LLVM_PROFILE_FILE": str(self.work / f"{name}.profraw")}
        with subprocess.Popen(command, cwd=self.work, env=variables) as process:
            try:
                yield
            finally:
                # A node writes its counts when it stops in order.
                process.terminate()

    def client(self, line: str, urls: list[str]) -> subprocess.CompletedProcess[str]:
        command = [str(self.program), *line.split(), f"--endpoints={','.join(urls)}", *self.client_flags]
        variables = {"LLVM_PROFILE_FILE": os.devnull}
        return subprocess.run(command, env=variables, capture_output=True, text=True, check=False)

    def load(self, urls: list[str]) -> None:
        deadline = time.monotonic() + START_SECONDS_MAX
        while (health := self.client("endpoint health", urls)).returncode != 0:
            if time.monotonic() > deadline:
                sys.exit(f"the training cluster did not start: {health.stderr}")
            time.sleep(0.2)
        for load in LOADS:
            done = self.client(f"bench {load} --seconds={LOAD_SECONDS}", urls)
            if done.returncode != 0:
                sys.exit(f"the training load `{load}` failed: {done.stdout}{done.stderr}")

    def run(self) -> None:
        fanout, gateway, *urls = free_urls(8)
        members, peers = urls[:3], urls[3:]
        cluster = "--initial-cluster=" + ",".join(f"m{at}={peer}" for at, peer in enumerate(peers))
        upstream = "--upstream=" + ",".join(peers)
        with contextlib.ExitStack() as nodes:
            for at, (url, peer) in enumerate(zip(members, peers, strict=True)):
                peer_flags = [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"]
                nodes.enter_context(self.node(f"m{at}", url, cluster, *peer_flags))
            self.load(members)
            for role, url in [("fanout", fanout), ("gateway", gateway)]:
                nodes.enter_context(self.node(role, url, f"--roles={role}", upstream))
                self.load([url])


def main(triple: str) -> None:
    profdata = find_profdata()
    on_exit = Path(__file__).resolve().with_name("pgo-exit.c")
    counting = build(triple, "-Cprofile-generate", "-Clink-arg=-Wl,--wrap=_exit", f"-Clink-arg={on_exit}")
    print("training for about a minute ...", file=sys.stderr)
    with tempfile.TemporaryDirectory(prefix="tailwater-pgo-") as directory:
        work = Path(directory)
        Training(counting, work).run()
        output_of(profdata, "merge", "-o", work / "merged", *work.glob("*.profraw"))
        if "Maximum function count: 0" in output_of(profdata, "show", work / "merged"):
            sys.exit("the training left no counts")
        counts = (work / "merged").read_bytes()
    # Cargo compiles the dependencies again only if the flags change, so the name depends on the contents.
    profile = TARGET_DIR / f"pgo-{hashlib.sha256(counts).hexdigest()[:16]}.profdata"
    profile.write_bytes(counts)
    build(triple, f"-Cprofile-use={profile}")


if __name__ == "__main__":
    main(sys.argv[1])
