"""Starts Tailwater and etcd, as single members with the same flags."""

import asyncio
import contextlib
import os
import random
import socket
import subprocess
import tempfile
from pathlib import Path

PROGRAMS = {"etcd": [os.environ["ETCD_BIN"]], "tailwater": [os.environ["TAILWATER_BIN"], "serve"]}
# Each is used once. They lie below the ports that the kernel hands out, and above those of the testkits.
unused_ports = random.sample(range(20_000, 32_000), 12_000)


def free_port():
    while True:
        port = unused_ports.pop()
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port


def make_certificate(folder):
    """Returns the path of a self-signed certificate. Its key has the same path, with `.key` added."""
    path = f"{folder}/server.crt"
    request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=server"
    files = ["-addext", "subjectAltName=IP:127.0.0.1", "-out", path, "-keyout", f"{path}.key"]
    subprocess.run(["openssl", *request.split(), *files], check=True, capture_output=True)
    return path


class Server:
    def __init__(self, process, port, log):
        self.process, self.port, self.log = process, port, log

    async def wait_for_log(self, *texts):
        while True:
            has_exited, log = self.process.returncode is not None, self.log.read_text()
            if any(text in log for text in texts):
                return
            assert not has_exited, f"the server has exited:\n{log[-2000:]}"
            await asyncio.sleep(0.05)

    async def begin_stop(self):
        self.process.terminate()
        await self.wait_for_log("closing etcd server", "shutting down")


@contextlib.asynccontextmanager
async def running_server(name, certificate, flags):
    port, peer = free_port(), f"http://127.0.0.1:{free_port()}"
    url = f"{'https' if certificate else 'http'}://127.0.0.1:{port}"
    with tempfile.TemporaryDirectory() as folder, tempfile.NamedTemporaryFile() as log:
        process = await asyncio.create_subprocess_exec(
            *PROGRAMS[name],
            *("--name=one", f"--data-dir={folder}/data", f"--initial-cluster=one={peer}"),
            *(f"--listen-client-urls={url}", f"--advertise-client-urls={url}"),
            *(f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"),
            *([f"--cert-file={certificate}", f"--key-file={certificate}.key"] if certificate else []),
            *flags,
            stdout=log,
            stderr=log,
        )
        try:
            server = Server(process, port, Path(log.name))
            await server.wait_for_log("ready to serve client requests")
            yield server
        finally:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()
