"""Takes one store and its control plane through the phases of the load, and notes what each phase has cost."""

import argparse
import asyncio
import itertools
import json
import re
import shutil
import signal
import ssl
import time
from collections.abc import Awaitable, Sequence
from pathlib import Path
from typing import Any

import aiohttp
import programs
from api import Api
from kubelets import Kubelets
from processes import Processes
from programs import API
from tools import Tools
from words import Object

METRICS = re.compile(r"grpc_server_started_total|etcd_(debugging_)?mvcc_\w+(total|revision|bytes) |etcd_network_client")
START_SECONDS_MAX = 300


class Run:
    """One run, in the current folder."""

    def __init__(self, options: argparse.Namespace) -> None:
        self.options = options
        self.store = programs.store(options.shape, options.program, options.store_flag)
        self.endpoints = ",".join(node.url for node in self.store.values() if node.has_clients)
        self.processes = Processes()
        self.began = time.monotonic()
        self.marks: dict[str, Object] = {}
        # Anything that makes the figures unfit for a comparison.
        self.problems: list[str] = []
        tls = ssl.create_default_context(cafile="ca.crt")
        tls.load_cert_chain("admin.crt", "admin.key")
        self.api = Api(API, tls)
        self.probes = aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=tls, force_close=True))
        self.kubelets = Kubelets(self.api)
        # The tasks that go on if the load is cut off.
        self.lasting: set[asyncio.Future[Any]] = set()

    async def run(self) -> None:
        """Runs all phases, and writes result.json. Ends all processes, also after an error or a signal."""
        if task := asyncio.current_task():
            for number in (signal.SIGTERM, signal.SIGHUP):
                asyncio.get_running_loop().add_signal_handler(number, task.cancel)
        try:
            await self.start()
            await asyncio.sleep(self.options.idle)
            await self.mark("idle")
            if self.options.nodes:
                await self.work()
            if self.options.record and await asyncio.to_thread(self.processes.stop, "recorder"):
                self.problems.append("the recording is not whole; see recorder.log")
        finally:
            self.processes.kill_all()
            shutil.rmtree("data", ignore_errors=True)
            await self.api.close()
            await self.probes.close()
        result = {
            "shape": self.options.shape,
            "marks": self.marks,
            "problems": self.problems,
            "answers": self.api.answers,
            "failures": self.api.failures,
        }
        Path("result.json").write_text(json.dumps(result, indent=1))

    async def start(self) -> None:
        for name, node in self.store.items():
            self.processes.start(name, node.command)
        for node in self.store.values():
            await self.wait_for(node.metrics_url + "/readyz")
        if self.options.record:
            self.processes.start(
                "recorder", programs.recorder(self.options.recorder, self.options.record, self.endpoints)
            )
        self.start_kubernetes("apiserver")
        await self.wait_for(API + "/readyz")
        self.start_kubernetes("controllers")
        self.start_kubernetes("scheduler")
        self.lasting.add(self.api.spawn(self.probe()))
        await self.wait_for(API + "/api/v1/namespaces/default/serviceaccounts/default")
        await asyncio.sleep(3)
        await self.mark("start")

    def start_kubernetes(self, name: str) -> None:
        # Fewer garbage collections leave more of a small machine to the work.
        self.processes.start(name, programs.control_plane(self.options.kubernetes, self.endpoints)[name], GOGC="400")

    async def work(self) -> None:
        try:
            await asyncio.wait_for(self.install_and_churn(), self.options.limit)
        except TimeoutError:
            self.problems.append("the load was cut off; raise --limit")
            for task in self.api.tasks - self.lasting:
                task.cancel()
        for phase in ("install", "churn"):
            if phase not in self.marks:
                await self.mark(phase)

        await asyncio.to_thread(self.processes.stop, "apiserver")
        self.start_kubernetes("apiserver")
        await self.wait_for(API + "/readyz")
        await asyncio.sleep(8)
        await self.mark("restart")
        await asyncio.sleep(self.options.quiet)
        await self.mark("quiet")

        for deployment in (await self.api.call("kubectl", "GET", "/apis/apps/v1/deployments", read=True))["items"]:
            status = deployment["status"]
            if not deployment["spec"]["replicas"] == status.get("updatedReplicas") == status.get("readyReplicas"):
                self.problems.append(f"the rollout of {deployment['metadata']['name']} has not finished")

    async def install_and_churn(self) -> None:
        tools, seconds = Tools(self.api, self.options.apps), self.options.seconds
        await tools.prepare()
        self.api.spawn(self.kubelets.watch())
        for number in range(self.options.nodes):
            self.lasting.add(self.api.spawn(self.kubelets.run_node(number)))
            await asyncio.sleep(0.02)
        await self.spread([tools.deploy(*app) for app in tools.apps])
        await self.settle()
        await self.mark("install")
        await asyncio.gather(
            self.spread([tools.deploy(*app) for app in tools.apps[::2]]),
            self.spread([tools.run_job(number) for number in range(self.options.apps // 2)]),
            self.spread([tools.reconcile(name, space) for name, space, _ in tools.apps * 2]),
            *(tools.run_workflow(number, int(seconds), seconds) for number in range(2)),
        )
        await self.settle()

    async def spread(self, works: Sequence[Awaitable[None]]) -> None:
        """Starts the works at even intervals over the phase, and waits for them."""
        tasks = []
        for work in works:
            tasks.append(self.api.spawn(work))
            await asyncio.sleep(self.options.seconds / len(works))
        await asyncio.gather(*tasks, return_exceptions=True)

    async def settle(self) -> None:
        while self.kubelets.busy or time.monotonic() - self.kubelets.last_change < 3:
            self.processes.check()
            await asyncio.sleep(0.2)

    async def get(self, url: str) -> str | None:
        try:
            async with self.probes.get(url) as answer:
                return await answer.text() if answer.status == 200 else None
        except (aiohttp.ClientError, OSError):
            return None

    async def wait_for(self, url: str) -> None:
        deadline = time.monotonic() + START_SECONDS_MAX
        while await self.get(url) is None:
            self.processes.check()
            if time.monotonic() > deadline:
                raise ChildProcessError(f"{url} doesn't answer; see the logs in {Path.cwd()}")
            await asyncio.sleep(0.2)

    async def probe(self) -> None:
        """Probes as the kubelet does for kubeadm's static pods: readiness each second, and liveness every ten."""
        for turn in itertools.count():
            for url in [API, *(node.metrics_url for node in self.store.values())]:
                self.api.spawn(self.get(url + "/readyz"))
                if turn % 10 == 0:
                    self.api.spawn(self.get(url + "/livez"))
            await asyncio.sleep(1)

    async def metrics(self, name: str) -> dict[str, float]:
        text = await self.get(self.store[name].metrics_url + "/metrics")
        if text is None:
            raise ChildProcessError(f"{name} serves no metrics; see {Path.cwd()}/{name}.log")
        samples = (line.rsplit(" ", 1) for line in text.splitlines() if METRICS.match(line))
        return {metric: float(value) for metric, value in samples if float(value)}

    def clocks(self) -> dict[str, float]:
        return {"seconds": time.monotonic() - self.began} | {
            name: self.processes.cpu_seconds(name) for name in self.store
        }

    async def mark(self, phase: str) -> None:
        """Ends a phase. The clocks are read before and after the metrics, so that no phase includes their cost."""
        self.processes.check()
        before, store = self.clocks(), {}
        for name in self.store:
            store[name] = {
                "io": self.processes.numbers(name, "io"),
                "status": self.processes.numbers(name, "status"),
                "threads": self.processes.threads(name),
                "metrics": await self.metrics(name),
            }
        self.marks[phase] = {"before": before, "store": store, "pods": self.kubelets.started, "after": self.clocks()}
        print(f"{self.options.shape}: {phase} ended after {before['seconds']:.0f} s", flush=True)
