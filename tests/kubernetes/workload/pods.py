"""Deployments and Jobs, with the environments, probes and sidecars that real pods have."""

import json
import random

from words import REGISTRY, Object, digest, hexes, uid, words

SETTINGS = [
    "URL",
    "HOST",
    "PORT",
    "TIMEOUT_MS",
    "ENABLED",
    "POOL_SIZE",
    "TOPIC",
    "GROUP_ID",
    "MAX_RETRIES",
    "BUCKET",
    "KEY_ID",
    "PASSWORD",
    "TOKEN",
    "TTL",
    "LEVEL",
]


def from_field(name: str, path: str) -> Object:
    return {"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}}


def environment(r: random.Random, app: str, count: int) -> list[Object]:
    made: dict[str, Object] = {}
    for _ in range(count):
        setting = r.choice(SETTINGS)
        name = f"{words(r, r.randrange(1, 3), '_').upper()}_{setting}"
        if setting in ("PASSWORD", "TOKEN"):
            made[name] = {"name": name, "valueFrom": {"secretKeyRef": {"name": f"{app}-secrets", "key": name.lower()}}}
            continue
        value = {
            "URL": f"https://{words(r, 2)}.{words(r, 1)}.svc.cluster.local:"
            f"{r.choice([443, 8080, 9090])}/v{r.randrange(1, 4)}/{words(r, 1)}",
            "HOST": f"{words(r, 2)}.{hexes(r, 12)}.eu-west-1.db.example.com",
            "ENABLED": r.choice(["true", "false"]),
            "TOPIC": words(r, 3, "."),
            "GROUP_ID": words(r, 2),
            "BUCKET": f"{words(r, 2)}-{hexes(r, 8)}",
            "KEY_ID": uid(r),
            "LEVEL": "info",
        }.get(setting, str(r.randrange(30000)))
        made[name] = {"name": name, "value": value}
    return [
        from_field("POD_NAME", "metadata.name"),
        from_field("POD_NAMESPACE", "metadata.namespace"),
        from_field("HOST_IP", "status.hostIP"),
        *made.values(),
    ]


def container(
    name: str,
    image: str,
    env: list[Object],
    mounts: dict[str, str],
    port: int | None = None,
    args: list[str] | None = None,
) -> Object:
    made: Object = {
        "name": name,
        "image": image,
        "env": env,
        "volumeMounts": [{"name": n, "mountPath": path} for n, path in mounts.items()],
        "resources": {"requests": {"cpu": "100m", "memory": "128Mi"}, "limits": {"cpu": "2", "memory": "1Gi"}},
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "capabilities": {"drop": ["ALL"]},
            "readOnlyRootFilesystem": True,
            "runAsNonRoot": True,
        },
    }
    if args:
        made["args"] = args
    if port:
        made["ports"] = [{"name": f"http-{port}", "containerPort": port}]
        for probe, path in [("livenessProbe", "/healthz/live"), ("readinessProbe", "/healthz/ready")]:
            made[probe] = {"httpGet": {"path": path, "port": port}, "periodSeconds": 10, "timeoutSeconds": 3}
    return made


def add_mesh(template: Object, app: str, space: str) -> None:
    """A proxy and its init container, as a service mesh injects them."""
    mounts = {
        f"mesh-{n}": f"/var/run/secrets/mesh/{n}"
        for n in ["workload-socket", "credential-socket", "workload-certs", "data", "envoy"]
    }
    values = {
        "CERT_PROVIDER": "meshd",
        "CA_ADDR": "meshd.mesh-system.svc:15012",
        "PROXY_CONFIG": '{"holdApplicationUntilProxyStarts":true}',
        "META_POD_PORTS": '[{"name":"http","containerPort":8080,"protocol":"TCP"}]',
        "META_APP_CONTAINERS": app,
        "META_CLUSTER_ID": "Kubernetes",
        "META_INTERCEPTION_MODE": "REDIRECT",
        "META_WORKLOAD_NAME": app,
        "TRUST_DOMAIN": "cluster.local",
        "META_OWNER": f"kubernetes://apis/apps/v1/namespaces/{space}/deployments/{app}",
    }
    env = [
        from_field("POD_NAME", "metadata.name"),
        from_field("INSTANCE_IP", "status.podIP"),
        from_field("SERVICE_ACCOUNT", "spec.serviceAccountName"),
        from_field("NODE_NAME", "spec.nodeName"),
        *({"name": f"MESH_{n}", "value": v} for n, v in values.items()),
    ]
    image, spec = f"{REGISTRY}/mesh/proxy:1.27.3", template["spec"]
    spec["containers"].append(
        container(
            "mesh-proxy",
            image,
            env,
            mounts,
            15021,
            ["proxy", "sidecar", "--domain", f"{space}.svc.cluster.local", "--proxyLogLevel=warning"],
        )
    )
    spec["initContainers"] = [
        container(
            "mesh-init",
            image,
            [],
            {},
            args=[
                "iptables",
                "-p",
                "15001",
                "-z",
                "15006",
                "-u",
                "1337",
                "-m",
                "REDIRECT",
                "-i",
                "*",
                "-b",
                "*",
                "-d",
                "15090,15021,15020",
            ],
        )
    ]
    spec["volumes"] += [{"name": name, "emptyDir": {}} for name in mounts]
    template["metadata"]["annotations"]["sidecar.mesh.example.com/status"] = json.dumps(
        {"initContainers": ["mesh-init"], "containers": ["mesh-proxy"], "volumes": list(mounts)}
    )


def labels(app: str) -> dict[str, str]:
    return {
        "app.kubernetes.io/name": app,
        "app.kubernetes.io/instance": app,
        "app.kubernetes.io/managed-by": "Helm",
        "helm.sh/chart": f"{app}-1.4.2",
    }


def pod_template(app: str, space: str, version: int, restart: str = "Always") -> Object:
    r, tag = random.Random(app), f"1.{version}.0-{digest(f'{app} {version}')[:7]}"
    serves = restart == "Always"
    main = container(
        app,
        f"{REGISTRY}/{space}/{app}:{tag}",
        environment(r, app, r.choice([2, 6, 12, 20, 40])),
        {"config": "/etc/" + app, "tmp": "/tmp"},
        8080 if serves else None,
        [f"--{words(r, 2)}={words(r, 1)}" for _ in range(r.randrange(6))],
    )
    template: Object = {
        "metadata": {
            "labels": {**labels(app), "app.kubernetes.io/version": tag, "team": space},
            "annotations": {
                "checksum/config": digest(f"config {app} {version}"),
                "prometheus.io/scrape": "true",
                "prometheus.io/port": "8080",
            },
        },
        "spec": {
            "containers": [main],
            "restartPolicy": restart,
            "serviceAccountName": "workload",
            "securityContext": {"fsGroup": 1000, "seccompProfile": {"type": "RuntimeDefault"}},
            "volumes": [{"name": "config", "configMap": {"name": app}}, {"name": "tmp", "emptyDir": {}}],
        },
    }
    if serves and r.random() < 0.5:
        add_mesh(template, app, space)
    if serves and r.random() < 0.3:
        template["spec"]["containers"].append(
            container(
                "log-shipper",
                f"{REGISTRY}/platform/log-shipper:3.2.1",
                environment(random.Random(0), app, 5),
                {"tmp": "/logs"},
            )
        )
    if serves and r.random() < 0.5:
        template["spec"]["topologySpreadConstraints"] = [
            {
                "maxSkew": 1,
                "topologyKey": "topology.kubernetes.io/zone",
                "whenUnsatisfiable": "ScheduleAnyway",
                "labelSelector": {"matchLabels": {"app.kubernetes.io/name": app}},
            }
        ]
    return template


def head(version: str, kind: str, app: str, space: str) -> Object:
    return {
        "apiVersion": version,
        "kind": kind,
        "metadata": {
            "name": app,
            "namespace": space,
            "labels": labels(app),
            "annotations": {"meta.helm.sh/release-name": app, "meta.helm.sh/release-namespace": space},
        },
    }


def release(app: str, space: str, version: int, replicas: int) -> list[Object]:
    """The ConfigMap, Service and Deployment of one application."""
    r, selector = random.Random("config " + app), {"app.kubernetes.io/name": app}
    config = (
        "\n".join(f"{e['name'].lower()}: {e.get('value', '')}" for e in environment(r, app, r.choice([10, 30, 100])))
        + f"\nversion: {version}\n"
    )
    return [
        {**head("v1", "ConfigMap", app, space), "data": {"application.yaml": config}},
        {
            **head("v1", "Service", app, space),
            "spec": {"selector": selector, "ports": [{"name": "http", "port": 80, "targetPort": 8080}]},
        },
        {
            **head("apps/v1", "Deployment", app, space),
            "spec": {
                "replicas": replicas,
                "selector": {"matchLabels": selector},
                "template": pod_template(app, space, version),
            },
        },
    ]


def job(name: str, kind: str, space: str) -> Object:
    return {
        **head("batch/v1", "Job", name, space),
        "spec": {
            "completions": 2,
            "parallelism": 2,
            "ttlSecondsAfterFinished": 10,
            "template": pod_template(kind, space, 1, "Never"),
        },
    }
