"""What Helm and Argo store: release secrets, Applications and Workflows."""

import base64
import gzip
import json
import random
import time

from words import Object, digest, now, uid, words


def helm_secret(app: str, space: str, version: int, status: str, parts: list[Object]) -> Object:
    """As Helm stores a release: the base64 of the gzip of JSON that holds the whole chart."""
    r = random.Random("chart " + app)

    def text() -> str:
        return "\n".join(
            f"{{{{- if .Values.{words(r, 2, '.')} }}}}\n"
            f"  {words(r, 1)}: {{{{ .Values.{words(r, 2, '.')} | quote }}}}\n{{{{- end }}}}"
            for _ in range(25)
        )

    files = [
        {"name": f"templates/{words(r, 2)}.yaml", "data": base64.b64encode(text().encode()).decode()}
        for _ in range(r.choice([6, 8, 12, 20, 60]))
    ]
    body = json.dumps(
        {
            "name": app,
            "info": {"last_deployed": now(True), "status": status},
            "chart": {"templates": files},
            "manifest": json.dumps(parts, indent=1),
            "version": version,
        }
    )
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "type": "helm.sh/release.v1",
        "metadata": {
            "name": f"sh.helm.release.v1.{app}.v{version}",
            "namespace": space,
            "labels": {
                "name": app,
                "owner": "helm",
                "status": status,
                "version": str(version),
                "modifiedAt": str(int(time.time())),
            },
        },
        "data": {"release": base64.b64encode(base64.b64encode(gzip.compress(body.encode(), 6, mtime=0))).decode()},
    }


def definition(kind: str) -> Object:
    anything = {"type": "object", "x-kubernetes-preserve-unknown-fields": True, "x-kubernetes-map-type": "atomic"}
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{kind.lower()}s.delivery.example.com"},
        "spec": {
            "group": "delivery.example.com",
            "scope": "Namespaced",
            "names": {"kind": kind, "plural": kind.lower() + "s"},
            "versions": [
                {
                    "name": "v1",
                    "served": True,
                    "storage": True,
                    "schema": {
                        "openAPIV3Schema": {"type": "object", "properties": {"spec": anything, "status": anything}}
                    },
                }
            ],
        },
    }


def application(app: str, space: str, version: int, health: str) -> Object:
    """In the shape of Argo CD's Application, whose status lists every resource twice, and the last ten syncs."""
    r = random.Random("application " + app)
    source = {
        "repoURL": f"https://git.example.com/{space}/deployments.git",
        "path": f"charts/{app}",
        "targetRevision": "main",
        "helm": {"valueFiles": ["values-production.yaml"]},
    }
    target, commit = {"namespace": space, "server": "https://kubernetes.default.svc"}, digest(f"{app} {version}")[:40]
    kinds = [
        "ConfigMap",
        "Secret",
        "Service",
        "ServiceAccount",
        "Deployment",
        "Role",
        "RoleBinding",
        "Ingress",
        "ServiceMonitor",
        "PodDisruptionBudget",
    ]
    parts = [
        {"kind": r.choice(kinds), "name": f"{app}-{words(r, 1)}", "namespace": space, "version": "v1"}
        for _ in range(r.choice([8, 15, 30, 60, 120]))
    ]
    synced = [
        {
            **p,
            "hookPhase": "Running",
            "syncPhase": "Sync",
            "status": "Synced",
            "message": f"{p['kind'].lower()}/{p['name']} unchanged",
        }
        for p in parts
    ]
    history = [
        {
            "id": n,
            "revision": digest(f"{app} {n}")[:40],
            "deployedAt": f"2026-03-{10 + n % 18}T{int(digest(f'{app} {n}'), 16) % 14 + 10}:21:07Z",
            "source": source,
        }
        for n in range(version, version + 10)
    ]
    return {
        "apiVersion": "delivery.example.com/v1",
        "kind": "Application",
        "metadata": {"name": app, "namespace": "delivery"},
        "spec": {
            "project": space,
            "source": source,
            "destination": target,
            "syncPolicy": {"automated": {"prune": True, "selfHeal": True}},
        },
        "status": {
            "health": {"status": health},
            "history": history,
            "reconciledAt": now(),
            "operationState": {
                "phase": "Succeeded",
                "message": "successfully synced (all tasks run)",
                "syncResult": {"resources": synced, "revision": commit, "source": source},
            },
            "resources": [
                {**p, "status": "Synced", "health": {"status": health if p["kind"] == "Deployment" else "Healthy"}}
                for p in parts
            ],
            "sync": {"status": "Synced", "revision": commit, "comparedTo": {"source": source, "destination": target}},
        },
    }


def workflow_step(r: random.Random, name: str, number: int) -> tuple[str, Object]:
    """One entry of `status.nodes`, in the shape of Argo Workflows'."""
    step, identity = words(r, 2), f"{name}-{r.randrange(1 << 32)}"
    return identity, {
        "id": identity,
        "name": f"{name}.{step}({number})",
        "displayName": f"{step}({number})",
        "type": "Pod",
        "templateName": step,
        "templateScope": f"local/{name}",
        "boundaryID": name,
        "phase": "Running",
        "progress": "0/1",
        "startedAt": now(),
        "hostNodeName": f"ip-10-20-{r.randrange(60)}-{r.randrange(250)}.eu-west-1.compute.internal",
        "inputs": {
            "parameters": [
                {"name": words(r, 1), "value": f"s3://data/{words(r, 2, '/')}/{uid(r)}.parquet"},
                {"name": "shard", "value": str(number)},
            ]
        },
    }


def finish_step(r: random.Random, step: Object) -> None:
    step.update(
        phase="Succeeded",
        progress="1/1",
        finishedAt=now(),
        resourcesDuration={"cpu": r.randrange(99), "memory": r.randrange(999)},
        outputs={
            "exitCode": "0",
            "artifacts": [{"name": "main-logs", "s3": {"key": f"{step['boundaryID']}/{step['id']}/main.log"}}],
        },
    )
