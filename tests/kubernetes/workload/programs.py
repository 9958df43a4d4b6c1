"""The certificates and command lines of the store and the control plane. Paths are relative to a run's folder."""

import dataclasses
import json
import subprocess
from pathlib import Path

# The API server refuses to advertise a loopback address, so the run's namespace gets this one too.
HOST = "10.0.0.1"
API = "https://127.0.0.1:6443"
SHAPES = ["etcd", "single", "tiers", "etcd-3", "members-3", "fanouts-3", "tiers-3"]


@dataclasses.dataclass
class Node:
    """One process of the store."""

    command: list[str]
    url: str
    metrics_url: str
    # Whether the API server connects to it.
    has_clients: bool


def make_certificate(name: str, subject: str, authority: str | None = None) -> None:
    command = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", subject]
    command += ["-keyout", f"{name}.key", "-out", f"{name}.crt"]
    if authority:
        command += ["-CA", f"{authority}.crt", "-CAkey", f"{authority}.key"]
        command += ["-addext", "basicConstraints=CA:FALSE", "-addext", "extendedKeyUsage=serverAuth,clientAuth"]
        command += ["-addext", f"subjectAltName=IP:127.0.0.1,IP:{HOST}"]
    subprocess.run(command, check=True, capture_output=True)


def make_certificates() -> None:
    """Makes RSA keys, with a separate authority for the store, as kubeadm does."""
    for name in ("ca", "store-ca"):
        make_certificate(name, f"/CN={name}")
    for name in ("store", "store-client"):
        make_certificate(name, f"/CN={name}", "store-ca")
    make_certificate("apiserver", "/CN=kube-apiserver", "ca")
    make_certificate("admin", "/O=system:masters/CN=admin", "ca")
    for name in ("kube-controller-manager", "kube-scheduler"):
        make_certificate(name, f"/CN=system:{name}", "ca")
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "c",
            "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
            "clusters": [{"name": "c", "cluster": {"server": API, "certificate-authority": "ca.crt"}}],
            "users": [{"name": "u", "user": {"client-certificate": f"{name}.crt", "client-key": f"{name}.key"}}],
        }
        Path(f"{name}.conf").write_text(json.dumps(config))


def store(shape: str, program: Path, more_flags: list[str]) -> dict[str, Node]:
    """Returns the store's processes by name, members first. Each uses the four ports from its client port on."""
    is_etcd, has_tiers = shape.startswith("etcd"), shape.startswith(("tiers", "fanouts"))

    def node(name: str, port: int, flags: list[str], has_clients: bool) -> Node:
        url, metrics_url = f"https://127.0.0.1:{port}", f"http://127.0.0.1:{port + 2}"
        command = [str(program)] if is_etcd else [str(program), "serve"]
        command += [f"--name={name}", f"--listen-client-urls={url}", f"--advertise-client-urls={url}"]
        command += [f"--listen-metrics-urls={metrics_url}", "--watch-progress-notify-interval=5s"]
        tls = ["cert-file=store.crt", "key-file=store.key", "trusted-ca-file=store-ca.crt", "client-cert-auth=true"]
        command += [f"--{side}{flag}" for side in ("", "peer-") for flag in tls]
        if is_etcd:
            # etcd's gRPC is much slower on a TLS port that also serves plain HTTP.
            command.append(f"--listen-client-http-urls=https://127.0.0.1:{port + 3}")
        return Node(command + flags + more_flags, url, metrics_url, has_clients)

    ports = {f"member-{n}": 2279 + 100 * n for n in range(1, 4 if shape.endswith("-3") else 2)}
    peers = {name: f"https://127.0.0.1:{port + 1}" for name, port in ports.items()}
    cluster = ",".join(f"{name}={peer}" for name, peer in peers.items())
    nodes = {}
    for name, peer in peers.items():
        flags = [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}", f"--initial-cluster={cluster}"]
        flags += [f"--data-dir=data/{name}", "--snapshot-count=10000"]
        if has_tiers:
            flags.append("--roles=consensus")
        nodes[name] = node(name, ports[name], flags, not has_tiers)
    upstream = "--upstream=" + ",".join(peers.values())
    if shape.startswith("fanouts"):
        for name, port in (("fanout-1", 2679), ("fanout-2", 2779)):
            nodes[name] = node(name, port, ["--roles=fanout,gateway", upstream], True)
    elif has_tiers:
        nodes["fanout"] = node("fanout", 2679, ["--roles=fanout,gateway", upstream], False)
        nodes["gateway"] = node("gateway", 2779, ["--roles=gateway", upstream], True)
    return nodes


def recorder(tailwater: Path, file: Path, endpoints: str) -> list[str]:
    tls = ["--cacert=store-ca.crt", "--cert=store-client.crt", "--key=store-client.key"]
    return [str(tailwater), "bench", "record", str(file), f"--endpoints={endpoints}", *tls]


def control_plane(folder: Path, endpoints: str) -> dict[str, list[str]]:
    """Uses kubeadm's flags, but compacts more often, and lets leaders and nodes outlast the API server's restart."""

    def elected(name: str) -> list[str]:
        election = ["--leader-elect-lease-duration=120s", "--leader-elect-renew-deadline=100s"]
        return [str(folder / name), f"--kubeconfig={name}.conf", "--secure-port=0", *election]

    return {
        "apiserver": [
            str(folder / "kube-apiserver"),
            f"--etcd-servers={endpoints}",
            "--etcd-cafile=store-ca.crt",
            "--etcd-certfile=store-client.crt",
            "--etcd-keyfile=store-client.key",
            "--etcd-compaction-interval=40s",
            f"--advertise-address={HOST}",
            "--service-cluster-ip-range=10.96.0.0/16",
            "--authorization-mode=Node,RBAC",
            "--enable-admission-plugins=NodeRestriction",
            "--client-ca-file=ca.crt",
            "--tls-cert-file=apiserver.crt",
            "--tls-private-key-file=apiserver.key",
            "--service-account-issuer=https://kubernetes.default.svc",
            "--service-account-key-file=apiserver.key",
            "--service-account-signing-key-file=apiserver.key",
            "--shutdown-watch-termination-grace-period=1s",
        ],
        "controllers": [
            *elected("kube-controller-manager"),
            "--use-service-account-credentials",
            "--service-account-private-key-file=apiserver.key",
            "--root-ca-file=ca.crt",
            "--node-monitor-grace-period=5m",
            "--flex-volume-plugin-dir=plugins",
        ],
        "scheduler": elected("kube-scheduler"),
    }
