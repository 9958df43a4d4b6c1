"""A TCP relay between one client and its server. It can read slowly or pause, and it notes what passes.

A slow link has a small receive buffer, so what it has yet to read stays in the server's socket, as on a slow network.
"""

import asyncio
import contextlib
import math
import socket
import time

SLOW_BYTES_PER_SECOND = 1_000_000


class Direction:
    def __init__(self, bytes_per_second):
        self.bytes_per_second = bytes_per_second
        # Nothing passes while this is zero or less.
        self.allowed_bytes = math.inf
        # When each piece of data was read.
        self.times = []

    async def copy(self, source, target):
        loop = asyncio.get_running_loop()
        with contextlib.suppress(OSError):
            while data := await loop.sock_recv(source, 16 << 10):
                self.times.append(time.monotonic())
                self.allowed_bytes -= len(data)
                while self.allowed_bytes <= 0:
                    await asyncio.sleep(0.05)
                await asyncio.sleep(len(data) / self.bytes_per_second)
                await loop.sock_sendall(target, data)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_WR)


class Link:
    def __init__(self, server_port, is_slow):
        self.server_port, self.is_slow = server_port, is_slow
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.listener.setblocking(False)
        self.address = f"127.0.0.1:{self.listener.getsockname()[1]}"
        self.to_server = Direction(math.inf)
        self.to_client = Direction(SLOW_BYTES_PER_SECOND if is_slow else math.inf)
        # One task for each connection. It ends once both sides have closed.
        self.connections = []

    def has_closed(self):
        return self.connections[0].done()

    async def __aenter__(self):
        self.accepting = asyncio.create_task(self.accept())
        return self

    async def __aexit__(self, *_):
        for task in (tasks := [self.accepting, *self.connections]):
            task.cancel()
        await asyncio.wait(tasks)
        self.listener.close()

    async def accept(self):
        while True:
            client, _ = await asyncio.get_running_loop().sock_accept(self.listener)
            self.connections.append(asyncio.create_task(self.relay(client)))

    async def relay(self, client):
        with client, socket.socket() as server, contextlib.suppress(ConnectionRefusedError):
            server.setblocking(False)
            if self.is_slow:
                server.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
                server.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1400)
            for end in client, server:
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            await asyncio.get_running_loop().sock_connect(server, ("127.0.0.1", self.server_port))
            await asyncio.gather(self.to_server.copy(client, server), self.to_client.copy(server, client))
