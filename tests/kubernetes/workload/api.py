"""A client of the API server."""

import asyncio
import collections
import contextlib
import random
import ssl
from collections.abc import Awaitable
from typing import Any

import aiohttp
import orjson
from words import Object

JSON = "application/json"
STRATEGIC = "application/strategic-merge-patch+json"
MERGE = "application/merge-patch+json"
APPLY = "application/apply-patch+yaml"


def session(tls: ssl.SSLContext) -> aiohttp.ClientSession:
    connector = aiohttp.TCPConnector(ssl=tls, limit=24)
    return aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(), read_bufsize=1 << 20)


class Api:
    """Calls the API server, and retries while it is away. Also owns the tasks that make the calls."""

    def __init__(self, url: str, tls: ssl.SSLContext) -> None:
        self.url = url
        self.answers: collections.Counter[int] = collections.Counter()
        self.failures: list[str] = []
        self.tasks: set[asyncio.Future[Any]] = set()
        # The kubelets have their own connections, so that the other clients don't queue behind them.
        self.kubelets = session(tls)
        self.tools = session(tls)

    async def call(
        self, who: str, method: str, path: str, body: Object | None = None, kind: str = JSON, read: bool = False
    ) -> Any:
        """Returns None if the call is refused. Otherwise returns the object with `read`, and True without it."""
        accepted = JSON if read else f"application/vnd.kubernetes.protobuf,{JSON}"
        headers = {"User-Agent": who, "Content-Type": kind, "Accept": accepted}
        client = self.kubelets if who == "kubelet" else self.tools
        data = orjson.dumps(body) if body else None
        while True:
            with contextlib.suppress(aiohttp.ClientError, OSError):
                async with client.request(method, self.url + path, data=data, headers=headers) as answer:
                    text = await answer.read()
                self.answers[answer.status] += 1
                if answer.status < 300:
                    return orjson.loads(text) if read else True
                if answer.status in (400, 415, 422) or answer.status >= 500:
                    self.failures.append(f"{method} {path}: {answer.status} {text[:300]!r}")
                if answer.status < 500 and answer.status != 429:
                    return None
            await asyncio.sleep(0.5 + random.random())

    def spawn(self, work: Awaitable[Any]) -> asyncio.Future[Any]:
        task = asyncio.ensure_future(work)
        self.tasks.add(task)
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Future[Any]) -> None:
        self.tasks.discard(task)
        if not task.cancelled() and task.exception():
            self.failures.append(repr(task.exception()))

    async def close(self) -> None:
        for task in list(self.tasks):
            task.cancel()
        await self.kubelets.close()
        await self.tools.close()
