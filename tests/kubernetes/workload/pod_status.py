"""The status that a kubelet reports for a pod."""

import enum
from collections.abc import Hashable

from nodes import image_entry
from words import Object, digest, now


class Stage(enum.IntEnum):
    CREATING = 0
    INITIALISED = 1
    RUNNING = 2
    READY = 3
    ENDED = 4


PHASES = ["Pending", "Pending", "Running", "Running", "Succeeded"]
CONTAINER_STATES = ["waiting", "waiting", "running", "running", "terminated"]


class PodStatus:
    """Builds one pod's status for each stage. Times that were reported once stay the same."""

    def __init__(self, pod: Object, host: str) -> None:
        self.uid: str = pod["metadata"]["uid"]
        self.containers: list[Object] = pod["spec"]["containers"]
        self.init_containers: list[Object] = pod["spec"].get("initContainers", [])
        self.host = host
        self.times: dict[Hashable, str] = {}

    def at(self, stage: Stage) -> Object:
        has_begun = stage > Stage.CREATING
        unready = "PodCompleted" if stage == Stage.ENDED else "ContainersNotReady"
        init_state = "terminated" if has_begun else "waiting"
        status = {
            "phase": PHASES[stage],
            "hostIP": self.host,
            "hostIPs": [{"ip": self.host}],
            "startTime": self.time_of("start"),
            "observedGeneration": 1,
            "conditions": [
                self.condition(stage, "PodReadyToStartContainers", has_begun and stage < Stage.ENDED, None),
                self.condition(stage, "Initialized", has_begun or not self.init_containers, "ContainersNotInitialized"),
                self.condition(stage, "Ready", stage == Stage.READY, unready),
                self.condition(stage, "ContainersReady", stage == Stage.READY, unready),
            ],
            "containerStatuses": [
                self.container(each, CONTAINER_STATES[stage], stage == Stage.READY) for each in self.containers
            ],
            "initContainerStatuses": [self.container(each, init_state, has_begun) for each in self.init_containers],
        }
        if has_begun:
            second, third, fourth = bytes.fromhex(self.uid[:6])
            address = f"10.{128 + second % 64}.{third}.{fourth}"
            status.update(podIP=address, podIPs=[{"ip": address}])
        return status

    def time_of(self, event: Hashable) -> str:
        return self.times.setdefault(event, now())

    def condition(self, stage: Stage, kind: str, holds: bool, reason: str | None) -> Object:
        reason = None if holds else reason
        names = " ".join(container["name"] for container in self.containers)
        return {
            "type": kind,
            "status": str(holds),
            "observedGeneration": 1,
            "lastTransitionTime": self.time_of((kind, holds, stage == Stage.ENDED and not holds)),
            "reason": reason,
            "message": f"containers with unready status: [{names}]" if reason == "ContainersNotReady" else None,
        }

    def container(self, container: Object, state: str, is_ready: bool) -> Object:
        name = container["name"]
        status = {
            "name": name,
            "image": container["image"],
            "imageID": "",
            "restartCount": 0,
            "started": state == "running",
            "ready": is_ready,
            "volumeMounts": [
                {**mount, "recursiveReadOnly": "Disabled"} if mount.get("readOnly") else mount
                for mount in container["volumeMounts"]
            ],
        }
        if state == "waiting":
            reason = "PodInitializing" if self.init_containers else "ContainerCreating"
            return {**status, "state": {"waiting": {"reason": reason}}}
        identity = "containerd://" + digest(self.uid + name)
        details: Object = {"startedAt": self.time_of(name)}
        if state == "terminated":
            details.update(exitCode=0, reason="Completed", containerID=identity, finishedAt=self.time_of((name, state)))
        return {
            **status,
            "state": {state: details},
            "containerID": identity,
            "imageID": image_entry(container["image"])["names"][0],
            "resources": container["resources"],
            "allocatedResources": container["resources"]["requests"],
            "user": {"linux": {"uid": 1000, "gid": 1000, "supplementalGroups": [1000]}},
        }
