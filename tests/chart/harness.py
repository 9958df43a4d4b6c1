"""Gives each test a fresh namespace with the Pod Security level `restricted`, and certificates."""

import contextlib
import json
import os
import re
import secrets
import shlex
import subprocess
import tempfile
import time
import unittest
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith(("HELM_", "KUBE"))}
ENVIRONMENT["KUBECONFIG"] = str(Path(os.environ["TEST_KUBECONFIG"]).resolve(strict=True))
RELEASED = Path(os.environ["RELEASED"])
VALUES = shlex.join(f"--set={value}" for value in os.environ.get("VALUES", "").split())
TLS = "--cacert={0}/ca.crt --cert={0}/tls.crt --key={0}/tls.key"
NEW_KEY = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2"
SECURITY = {
    "runAsNonRoot": True,
    "runAsUser": 65532,
    "allowPrivilegeEscalation": False,
    "capabilities": {"drop": ["ALL"]},
    "seccompProfile": {"type": "RuntimeDefault"},
}


def until(what, condition, seconds=300):
    """Returns the condition's first true value. A failed command counts as false."""
    end = time.monotonic() + seconds
    while True:
        try:
            if last := condition():
                return last
        except AssertionError as error:
            last = error
        assert time.monotonic() < end, f"gave up waiting until {what}: {last}"
        time.sleep(2)


class Case(unittest.TestCase):
    helm = "helm"

    def setUp(self):
        self.namespace = f"tailwater-test-{secrets.token_hex(3)}"
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (self.folder / "deploy").symlink_to(ROOT / "deploy")
        self.kubectl(f"create namespace {self.namespace}")
        self.addCleanup(self.kubectl, f"delete namespace {self.namespace} --wait=false")
        self.kubectl(f"label namespace {self.namespace} pod-security.kubernetes.io/enforce=restricted")
        tiers = [f"{cell}tailwater{tier}" for cell in ("", "main-", "events-") for tier in ("", "-fanout", "-gateway")]
        names = ",".join(f"DNS:{self.host(tier)},DNS:*.{self.host(tier + '-peers')}" for tier in tiers)
        for authority in "ca", "peer-ca":
            self.sh(f"{NEW_KEY} -subj /CN={authority} -keyout {authority}.key -out {authority}.crt")
        for side, authority in ("server", "ca"), ("client", "ca"), ("peer", "peer-ca"):
            self.sh(
                f"{NEW_KEY} -subj /CN={side} -keyout {side}.key -out {side}.crt -CA {authority}.crt -CAkey {authority}.key"
                f" -addext basicConstraints=CA:FALSE -addext 'subjectAltName=IP:127.0.0.1,{names}'"
            )
            self.kubectl(
                f"create secret generic {side} --from-file=tls.crt={side}.crt,tls.key={side}.key,ca.crt={authority}.crt"
            )

    def tearDown(self):
        """Keeps the logs, because the namespace is about to go."""
        Path(f"{self.id()}.log").write_text(
            self.kubectl("get pods,events")
            + self.kubectl(
                "logs -l app.kubernetes.io/name --all-containers --prefix --ignore-errors --tail=200 || true"
            )
        )

    def sh(self, script, text=""):
        command = ["bash", "-euo", "pipefail", "-c", script]
        done = subprocess.run(
            command,
            input=text,
            cwd=self.folder,
            env=ENVIRONMENT,
            capture_output=True,
            text=True,
            timeout=600,
            check=False,
        )
        assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"
        return done.stdout

    def kubectl(self, line, text=""):
        return self.sh(f"kubectl -n {self.namespace} {line}", text)

    def host(self, service):
        return f"{service}.{self.namespace}.svc.cluster.local"

    def url(self, service="tailwater-fanout"):
        return f"https://{self.host(service)}:2379"

    def install(self, flags="", release="tailwater", tree=ROOT):
        """Returns the notes."""
        if tree == ROOT:
            flags = f"{VALUES} {flags}"
        return self.sh(
            f"{self.helm} install {release} {tree}/deploy/helm/tailwater -n {self.namespace} --wait -f {ROOT}/tests/chart/values.yaml {flags}"
        )

    def upgrade(self, values, release="tailwater"):
        self.sh(
            f"{self.helm} upgrade {release} deploy/helm/tailwater -n {self.namespace} --wait --reuse-values {VALUES} --set {values}"
        )

    def helm_test(self, release="tailwater"):
        self.sh(f"{self.helm} test {release} -n {self.namespace}")

    def tailwater(self, line, service="tailwater-fanout", pod="tailwater-0"):
        access = TLS.format("/etc/tailwater/tls/server")
        return self.kubectl(f"exec {pod} -- tailwater {line} --endpoints={self.url(service)} {access}").strip()

    def pods(self, component="fanout"):
        return set(self.kubectl(f"get pods -l app.kubernetes.io/component={component} -o name").split())

    def replicas(self):
        return int(self.kubectl("get deployment tailwater-fanout -o jsonpath={.spec.replicas}"))

    def scale(self, replicas, name="tailwater-fanout"):
        self.kubectl(f"scale deployment {name} --replicas={replicas}")
        self.kubectl(f"rollout status deployment {name} --timeout=5m")

    def follow(self, page, *headings):
        """Runs the shell blocks of these sections of the manual."""
        parts = re.split(r"(?m)^#+ (.*)\n", (ROOT / "docs/operating" / page).read_text())
        sections = dict(zip(parts[1::2], parts[2::2], strict=True))
        blocks = [block for heading in headings for block in re.findall(r"(?s)```sh\n(.*?)```", sections[heading])]
        script = "".join(blocks).replace("-n etcd", f"-n {self.namespace}").replace(".etcd.", f".{self.namespace}.")
        return self.sh(script.replace("helm ", f"{self.helm} "))

    def start(self, name, command, port=None, image="tailwater-tools:test"):
        """Starts a pod with a certificate in /tls. With a port, it gets a Service."""
        container = {
            "name": name,
            "image": image,
            "command": command,
            "securityContext": SECURITY,
            "volumeMounts": [{"name": "tls", "mountPath": "/tls"}],
        }
        if port:
            container["readinessProbe"] = {"tcpSocket": {"port": port}, "periodSeconds": 2}
        spec = {
            "containers": [container],
            "restartPolicy": "Never",
            "enableServiceLinks": False,
            "terminationGracePeriodSeconds": 1,
            "volumes": [{"name": "tls", "secret": {"secretName": "client"}}],
        }
        metadata = {"name": name, "labels": {"app.kubernetes.io/name": name}}
        until("there is an account", lambda: self.kubectl("get serviceaccount default"))
        self.kubectl("create -f -", json.dumps({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}))
        if port:
            self.kubectl(f"expose pod {name} --port={port}")
        self.kubectl(f"wait --for=condition=Ready pod/{name} --timeout=2m")

    @contextlib.contextmanager
    def witness(self, watchers=4, service="tailwater-fanout", progress=False):
        """A quiet watcher outlives its fanout only if it asks for progress, or with `fanout.progressOnClose`."""
        flags = [f"-endpoint={self.url(service)}", f"-watchers={watchers}", f"-progress={progress}"]
        self.start("witness", ["witness", *flags])
        until("the witness has started", lambda: "started" in self.kubectl("logs witness"), 60)
        yield
        self.kubectl("exec witness -- touch /tmp/stop || true")
        until("the witness ends", lambda: self.kubectl("get pod witness -o jsonpath={.status.phase}") != "Running")
        log = self.kubectl("logs witness")
        self.assertIn("passed", log)
        print(f"{log.splitlines()[-1]}; {log.count('failed')} writes failed")
        self.kubectl("delete pod witness")
