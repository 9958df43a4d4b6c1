"""The four clients, each behind a small program in drivers/.

A driver's arguments are the address, the server's certificate or an empty string, and its options as JSON. Each line
of its input is a call as JSON. It prints `ID message HEX` for each message, and then `ID status CODE`. The code is
`none` if a client of plain HTTP/2 gets no gRPC status.
"""

import asyncio
import base64
import contextlib
import json
import os
import signal
import sys
import tempfile
from pathlib import Path

import grpc

FOLDER = Path(__file__).parent / "drivers"
DRIVERS = {
    "go": [os.environ["GO_DRIVER"]],
    "core": [sys.executable, FOLDER / "core.py"],
    "node": ["node", FOLDER / "node.js"],
    "nghttp": [sys.executable, FOLDER / "nghttp.py"],
}
STATUSES = {str(code.value[0]): code.name for code in grpc.StatusCode} | {"none": "no status"}


class Call:
    def __init__(self):
        self.events = asyncio.Queue()
        self.status = None

    async def next(self):
        """Returns the next message, or None once the call has its status."""
        if self.status is None:
            kind, value = await self.events.get()
            if kind == "message":
                return bytes.fromhex(value)
            self.status = STATUSES[value]
        return None

    async def rest(self):
        return [message async for message in self]

    async def __aiter__(self):
        while (message := await self.next()) is not None:
            yield message


class Client:
    def __init__(self, process, log):
        self.process, self.log_file, self.calls = process, log, []

    def start(self, method, request, metadata=None):
        encoded = base64.b64encode(request.SerializeToString()).decode()
        command = {"id": len(self.calls), "path": f"/etcdserverpb.{method}", "request": encoded}
        self.process.stdin.write(json.dumps(command | {"metadata": metadata or {}}).encode() + b"\n")
        self.calls.append(Call())
        return self.calls[-1]

    def log(self):
        return Path(self.log_file.name).read_text(errors="replace")

    async def read(self):
        async for line in self.process.stdout:
            number, kind, value = line.decode().rstrip("\n").split(" ")
            self.calls[int(number)].events.put_nowait((kind, value))


@contextlib.asynccontextmanager
async def running_client(name, address, certificate, options):
    with tempfile.NamedTemporaryFile() as log:
        process = await asyncio.create_subprocess_exec(
            *DRIVERS[name],
            *(address, certificate, json.dumps(options)),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=log,
            limit=16 << 20,
            start_new_session=True,
        )
        client = Client(process, log)
        reading = asyncio.create_task(client.read())
        try:
            yield client
        finally:
            # The group includes nghttp.
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.stdin.close()
            await reading
            await process.wait()
