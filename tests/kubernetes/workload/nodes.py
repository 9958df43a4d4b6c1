"""Node objects, with the labels and image lists that a cloud's nodes have."""

import json
import random

from words import REGISTRY, Object, digest, hexes, now, uid, words

ZONES = ["eu-west-1a", "eu-west-1b", "eu-west-1c"]


def image_entry(image: str) -> Object:
    return {
        "names": [f"{image.rsplit(':', 1)[0]}@sha256:{digest(image)}", image],
        "sizeBytes": int(digest(image)[:7], 16) * 3,
    }


def node(number: int) -> Object:
    r, pool = random.Random(f"node {number}"), random.Random("images")
    images = [
        f"{REGISTRY}/{words(pool, 1)}/{words(pool, 2)}:"
        f"{pool.randrange(9)}.{pool.randrange(40)}.{pool.randrange(9)}-{hexes(pool, 7)}"
        for _ in range(400)
    ]
    address = f"10.{20 + number % 3}.{number // 3 % 250}.{r.randrange(4, 250)}"
    name, zone, machine = (
        f"ip-{address.replace('.', '-')}.eu-west-1.compute.internal",
        ZONES[number % 3],
        "i-0" + hexes(r, 16),
    )
    kind = r.choice(["m6i.4xlarge", "c6i.4xlarge", "r6i.4xlarge"])
    labels = {
        "kubernetes.io/hostname": name,
        "kubernetes.io/os": "linux",
        "kubernetes.io/arch": "amd64",
        "beta.kubernetes.io/os": "linux",
        "beta.kubernetes.io/arch": "amd64",
        "beta.kubernetes.io/instance-type": kind,
        "node.kubernetes.io/instance-type": kind,
        "topology.kubernetes.io/region": "eu-west-1",
        "topology.kubernetes.io/zone": zone,
        "failure-domain.beta.kubernetes.io/zone": zone,
        "failure-domain.beta.kubernetes.io/region": "eu-west-1",
        "topology.csi.example.com/zone": zone,
        "nodes.example.com/pool": f"pool-{number % 4}",
        "nodes.example.com/capacity-type": r.choice(["spot", "on-demand"]),
        "nodes.example.com/image": "ami-0" + digest("image")[:16],
    }
    room = {
        "cpu": "16",
        "memory": f"{64700000 + r.randrange(9999)}Ki",
        "pods": "110",
        "ephemeral-storage": "104779756Ki",
        "hugepages-1Gi": "0",
        "hugepages-2Mi": "0",
    }
    conditions = [
        ("MemoryPressure", "False", "KubeletHasSufficientMemory", "kubelet has sufficient memory available"),
        ("DiskPressure", "False", "KubeletHasNoDiskPressure", "kubelet has no disk pressure"),
        ("PIDPressure", "False", "KubeletHasSufficientPID", "kubelet has sufficient PID available"),
        ("Ready", "True", "KubeletReady", "kubelet is posting ready status"),
    ]
    return {
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": {
            "name": name,
            "labels": labels,
            "annotations": {
                "volumes.kubernetes.io/controller-managed-attach-detach": "true",
                "alpha.kubernetes.io/provided-node-ip": address,
                "csi.volume.kubernetes.io/nodeid": json.dumps({"disk.csi.example.com": machine}),
            },
        },
        "spec": {"providerID": f"example:///{zone}/{machine}"},
        "status": {
            "capacity": room,
            "allocatable": {**room, "cpu": "15890m"},
            "daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}},
            "addresses": [
                {"type": "InternalIP", "address": address},
                {"type": "InternalDNS", "address": name},
                {"type": "Hostname", "address": name},
            ],
            "conditions": [
                {
                    "type": t,
                    "status": s,
                    "reason": why,
                    "message": text,
                    "lastHeartbeatTime": now(),
                    "lastTransitionTime": now(),
                }
                for t, s, why, text in conditions
            ],
            "nodeInfo": {
                "machineID": hexes(r, 32),
                "systemUUID": uid(r),
                "bootID": uid(r),
                "kernelVersion": "6.12.40-64.114.x86_64",
                "osImage": "Debian GNU/Linux 13 (trixie)",
                "containerRuntimeVersion": "containerd://2.1.4",
                "kubeletVersion": "v1.34.3",
                "operatingSystem": "linux",
                "architecture": "amd64",
            },
            "images": sorted(
                map(image_entry, images[:10] + r.sample(images[10:], r.randrange(15, 41))),
                key=lambda i: -i["sizeBytes"],
            ),
        },
    }
