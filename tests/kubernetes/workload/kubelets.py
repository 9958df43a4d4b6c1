"""Imitates the calls of kubelets: leases, node status, events and pod status."""

import asyncio
import contextlib
import random
import time
from collections.abc import Awaitable
from typing import Any

import aiohttp
import nodes
import orjson
from api import STRATEGIC, Api
from pod_status import PodStatus, Stage
from words import Object, now


class Kubelets:
    """Makes the calls of all kubelets. They share one watch, since the API server serves theirs from its cache."""

    def __init__(self, api: Api) -> None:
        self.api = api
        self.nodes: dict[str, Object] = {}
        # These three hold pods by their UID.
        self.starts: dict[str, asyncio.Future[None]] = {}
        self.statuses: dict[str, PodStatus] = {}
        self.ending: set[str] = set()
        # The number of pods that are starting or stopping.
        self.busy = 0
        self.started = 0
        self.last_change = time.monotonic()

    async def call(self, *arguments: Any, **options: Any) -> Any:
        return await self.api.call("kubelet", *arguments, **options)

    async def run_node(self, number: int) -> None:
        node = nodes.node(number)
        name, r = node["metadata"]["name"], random.Random(number)
        self.nodes[name] = node
        made = await self.call("POST", "/api/v1/nodes", node, read=True)
        leases = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
        lease = await self.call(
            "POST",
            leases,
            {
                "metadata": {
                    "name": name,
                    "ownerReferences": [
                        {"apiVersion": "v1", "kind": "Node", "name": name, "uid": made["metadata"]["uid"]}
                    ],
                },
                "spec": {"holderIdentity": name, "leaseDurationSeconds": 40, "renewTime": now(True)},
            },
            read=True,
        )
        due, turn = time.monotonic() + r.random() * 10, r.randrange(30)
        while True:
            await asyncio.sleep(due - time.monotonic())
            lease["spec"]["renewTime"] = now(True)
            lease = (
                await self.call("PUT", f"{leases}/{name}", lease, read=True)
                or await self.call("GET", f"{leases}/{name}", read=True)
                or lease
            )
            due, turn = due + 10 * (1 + (time.monotonic() - due) // 10), turn + 1
            if node.pop("changed", False) or turn % 30 == 0:
                beats = [{"type": c["type"], "lastHeartbeatTime": now()} for c in node["status"]["conditions"]]
                await self.call(
                    "PATCH",
                    f"/api/v1/nodes/{name}/status",
                    {"status": {"conditions": beats, "images": node["status"]["images"]}},
                    STRATEGIC,
                )

    async def watch(self) -> None:
        path = "/api/v1/pods?fieldSelector=spec.nodeName!%3D&watch=true&allowWatchBookmarks=true"
        version = "0"
        while True:
            with contextlib.suppress(aiohttp.ClientError, OSError, ValueError):
                async with self.api.kubelets.get(f"{self.api.url}{path}&resourceVersion={version}") as answer:
                    answer.raise_for_status()
                    async for line in answer.content:
                        event = orjson.loads(line)
                        version = event["object"].get("metadata", {}).get("resourceVersion", "0")
                        if event["type"] in ("ADDED", "MODIFIED"):
                            self.seen(event["object"])
            await asyncio.sleep(0.5)

    def seen(self, pod: Object) -> None:
        uid = pod["metadata"]["uid"]
        if uid not in self.starts:
            self.starts[uid] = self.api.spawn(self.counted(self.start(pod)))
        if pod["metadata"].get("deletionGracePeriodSeconds") and uid not in self.ending:
            self.ending.add(uid)
            self.api.spawn(self.counted(self.stop(pod)))

    async def counted(self, work: Awaitable[None]) -> None:
        self.busy += 1
        try:
            await work
        finally:
            self.busy -= 1
            self.last_change = time.monotonic()

    async def event(self, pod: Object, container: Object, reason: str, message: str) -> None:
        meta, node = pod["metadata"], pod["spec"]["nodeName"]
        about = {
            "kind": "Pod",
            "apiVersion": "v1",
            "fieldPath": f"spec.containers{{{container['name']}}}",
            **{f: meta[f] for f in ("name", "namespace", "uid", "resourceVersion")},
        }
        await self.call(
            "POST",
            f"/api/v1/namespaces/{meta['namespace']}/events",
            {
                "metadata": {"name": f"{meta['name']}.{time.time_ns():x}"},
                "involvedObject": about,
                "reason": reason,
                "message": message,
                "type": "Normal",
                "count": 1,
                "source": {"component": "kubelet", "host": node},
                "reportingComponent": "kubelet",
                "reportingInstance": node,
                "firstTimestamp": now(),
                "lastTimestamp": now(),
            },
        )

    async def launch(self, pod: Object, container: Object) -> None:
        node, entry = self.nodes[pod["spec"]["nodeName"]], nodes.image_entry(container["image"])
        if entry in node["status"]["images"]:
            await self.event(
                pod, container, "Pulled", f'Container image "{container["image"]}" already present on machine'
            )
        else:
            node["status"]["images"] = sorted([entry, *node["status"]["images"][:49]], key=lambda i: -i["sizeBytes"])
            node["changed"] = True
            await self.event(pod, container, "Pulling", f'Pulling image "{container["image"]}"')
            took = f"{random.uniform(1, 9):.3f}s"
            await self.event(
                pod,
                container,
                "Pulled",
                f'Successfully pulled image "{container["image"]}" in {took} ({took} including waiting). '
                f"Image size: {entry['sizeBytes']} bytes.",
            )
        await self.event(pod, container, "Created", f"Created container: {container['name']}")
        await self.event(pod, container, "Started", f"Started container {container['name']}")

    async def report(self, pod: Object, stage: Stage) -> None:
        """Gets the pod and patches its status, as a kubelet's status manager does."""
        meta = pod["metadata"]
        host = self.nodes[pod["spec"]["nodeName"]]["status"]["addresses"][0]["address"]
        status = self.statuses.setdefault(meta["uid"], PodStatus(pod, host)).at(stage)
        path = f"/api/v1/namespaces/{meta['namespace']}/pods/{meta['name']}"
        if await self.call("GET", path):
            await self.call("PATCH", path + "/status", {"status": status}, STRATEGIC)

    async def start(self, pod: Object) -> None:
        meta, spec = pod["metadata"], pod["spec"]
        await self.report(pod, Stage.CREATING)
        await self.call(
            "POST",
            f"/api/v1/namespaces/{meta['namespace']}/serviceaccounts/{spec['serviceAccountName']}/token",
            {
                "spec": {
                    "expirationSeconds": 3607,
                    "boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": meta["name"], "uid": meta["uid"]},
                }
            },
        )
        for stage, containers in [
            (Stage.INITIALISED, spec.get("initContainers", [])),
            (Stage.RUNNING, spec["containers"]),
        ]:
            for container in containers:
                await self.launch(pod, container)
            if containers:
                await asyncio.sleep(1)
                await self.report(pod, stage)
        await asyncio.sleep(1)
        await self.report(pod, Stage.READY)
        self.started += 1
        if spec["restartPolicy"] == "Never":
            await asyncio.sleep(2)
            await self.report(pod, Stage.ENDED)

    async def stop(self, pod: Object) -> None:
        meta = pod["metadata"]
        await self.starts[meta["uid"]]
        for container in pod["spec"]["containers"]:
            await self.event(pod, container, "Killing", f"Stopping container {container['name']}")
        await asyncio.sleep(1)
        await self.report(pod, Stage.ENDED)
        await self.call(
            "DELETE",
            f"/api/v1/namespaces/{meta['namespace']}/pods/{meta['name']}",
            {"gracePeriodSeconds": 0, "preconditions": {"uid": meta["uid"]}},
        )
