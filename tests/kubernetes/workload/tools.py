"""Imitates the tools that install and upgrade applications."""

import asyncio
import random

import pods
import releases
from api import APPLY, MERGE, Api
from words import WORDS, Object, words


class Tools:
    """Installs and upgrades applications as Helm does, and keeps custom resources up to date as Argo does."""

    def __init__(self, api: Api, count: int) -> None:
        r = random.Random("applications")
        self.api = api
        self.spaces = [f"team-{word}" for word in r.sample(WORDS, 8)]
        self.versions: dict[str, int] = {}
        self.apps = [(words(r, 2), r.choice(self.spaces), r.choice([2, 3, 3, 4, 6, 8, 12, 20])) for _ in range(count)]

    async def prepare(self) -> None:
        for kind in ("Application", "Workflow"):
            await self.api.call(
                "kubectl", "POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", releases.definition(kind)
            )
        for space in [*self.spaces, "delivery"]:
            await self.api.call("kubectl", "POST", "/api/v1/namespaces", {"metadata": {"name": space}})
            await self.api.call(
                "kubectl", "POST", f"/api/v1/namespaces/{space}/serviceaccounts", {"metadata": {"name": "workload"}}
            )

    async def deploy(self, app: str, space: str, replicas: int) -> None:
        version = self.versions[app] = self.versions.get(app, 0) + 1
        parts, secrets = pods.release(app, space, version, replicas), f"/api/v1/namespaces/{space}/secrets"

        async def record(method: str, version: int, status: str) -> None:
            secret = releases.helm_secret(app, space, version, status, parts)
            await self.api.call(
                "helm", method, secrets + (f"/{secret['metadata']['name']}" if method == "PUT" else ""), secret
            )

        await self.api.call("helm", "GET", f"{secrets}?labelSelector=name%3D{app},owner%3Dhelm")
        await record("POST", version, "pending-upgrade")
        for part in parts:
            root = "api" if part["apiVersion"] == "v1" else "apis"
            path = f"/{root}/{part['apiVersion']}/namespaces/{space}/{part['kind'].lower()}s/{app}"
            await self.api.call("helm", "GET", path)
            await self.api.call("helm", "PATCH", path + "?fieldManager=helm&force=true", part, APPLY)
        if version > 1:
            await record("PUT", version - 1, "superseded")
        await record("PUT", version, "deployed")
        for health in ("Progressing", "Progressing", "Healthy"):
            await self.reconcile(app, space, health)
            await asyncio.sleep(3)

    async def reconcile(self, app: str, space: str, health: str = "Healthy") -> None:
        path = "/apis/delivery.example.com/v1/namespaces/delivery/applications"
        made = releases.application(app, space, self.versions.get(app, 1), health)
        if not await self.api.call(
            "application-controller", "PATCH", f"{path}/{app}", {"status": made["status"]}, MERGE
        ):
            await self.api.call("application-controller", "POST", path, made)

    async def run_job(self, number: int) -> None:
        space = self.spaces[number % 4]
        await self.api.call(
            "kubectl",
            "POST",
            f"/apis/batch/v1/namespaces/{space}/jobs",
            pods.job(f"report-{29000000 + number}", f"report-{number % 4}", space),
        )

    async def run_workflow(self, number: int, turns: int, seconds: float) -> None:
        """Each turn finishes three steps and starts three more. The steps have no pods."""
        r, name = random.Random(f"workflow {number}"), f"etl-{number}"
        path = "/apis/delivery.example.com/v1/namespaces/delivery/workflows"
        steps: dict[str, Object] = {}
        running: list[Object] = []
        await self.api.call(
            "kubectl",
            "POST",
            path,
            {
                "apiVersion": "delivery.example.com/v1",
                "kind": "Workflow",
                "metadata": {"name": name},
                "spec": {"templates": [pods.pod_template(words(r, 2), "delivery", 1, "Never") for _ in range(3)]},
            },
        )
        for turn in range(turns):
            for step in running:
                releases.finish_step(r, step)
            new = dict(releases.workflow_step(r, name, len(steps) + n) for n in range(3))
            steps.update(new)
            changed, running = {step["id"]: step for step in [*running, *new.values()]}, list(new.values())
            patch = {"status": {"phase": "Running", "progress": f"{3 * turn}/{len(steps)}", "nodes": changed}}
            await asyncio.gather(
                self.api.call("workflow-controller", "PATCH", f"{path}/{name}", patch, MERGE),
                asyncio.sleep(seconds / turns),
            )
