"""A second kube-apiserver stores in a release, which is upgraded from a released chart and program, and scaled out."""

import contextlib
import re
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness import ENVIRONMENT, RELEASED, ROOT, Case, until

sys.path.append(str(ROOT / "tests/kubeadm"))
import witness

API_SERVER = """kube-apiserver --etcd-cafile=/tls/ca.crt --etcd-certfile=/tls/tls.crt --etcd-keyfile=/tls/tls.key
    --client-ca-file=/tls/ca.crt --tls-cert-file=/tls/tls.crt --tls-private-key-file=/tls/tls.key
    --service-account-issuer=test --service-account-key-file=/tls/tls.crt --service-account-signing-key-file=/tls/tls.key
    --service-cluster-ip-range=10.97.0.0/24 --etcd-compaction-interval=45s"""


class ApiServer(Case):
    def connect(self):
        command = ["kubectl", "-n", self.namespace, "port-forward", "apiserver", ":6443"]
        log = self.folder / "forward.log"
        forward = self.enterContext(
            subprocess.Popen(
                command, env=ENVIRONMENT, stdout=self.enterContext(log.open("w")), stderr=subprocess.STDOUT
            )
        )
        self.addCleanup(forward.kill)
        witness.PORT = until("the port is forwarded", lambda: re.search(r"127.0.0.1:(\d+)", log.read_text()))[1]
        witness.PKI = self.folder
        self.sh("for end in crt key; do ln -s client.$end apiserver-kubelet-client.$end; done")
        # The watch caches fill, and the default namespace is created.
        time.sleep(20)
        return witness.Witness("127.0.0.1", self.namespace)

    @contextlib.contextmanager
    def api_server(self, service):
        self.start("apiserver", [*API_SERVER.split(), f"--etcd-servers={self.url(service)}"], 6443)
        client = self.connect()
        fills = client.cache_fills()
        threading.Thread(target=client.watch, daemon=True).start()
        with ThreadPoolExecutor() as pool:
            writing = pool.submit(client.write)
            try:
                yield
                # Connections move to the new fanouts.
                time.sleep(30)
            finally:
                Path(f"{client.name}.running").unlink()
            writing.result()
        faults = client.losses() | {"relists": client.relists, "cache fills": client.cache_fills() - fills}
        print(f"{len(client.acknowledged)} writes, {client.failed_writes} failed, {faults}")
        self.assertFalse(any(faults.values()), faults)

    def test_one_cell(self):
        self.install("--set image.tag=released", tree=RELEASED)
        with self.api_server("tailwater-fanout"):
            self.upgrade("image.tag=test")
            self.scale(4)
        self.helm_test()

    def test_two_cells(self):
        flags = "--set image.tag=released,fanout.kind=StatefulSet,fanout.replicas=1,'cell.releases={main,events}'"
        self.install(f"{flags},gateway.enabled=true", "main", RELEASED)
        home = self.url("main-tailwater-gateway")
        # About half of the witness's objects.
        prefixes = ",".join(f"/registry/configmaps/default/{self.namespace}-{digit}" for digit in "1357")
        self.install(f"{flags},cell.home={home},'cell.prefixes={{/registry/events,{prefixes}}}'", "events", RELEASED)
        with self.api_server("main-tailwater-gateway"):
            self.upgrade("image.tag=test", "main")
            self.upgrade("image.tag=test,fanout.kind=Deployment", "events")
            self.upgrade("fanout.replicas=2", "main")
            self.scale(2, "events-tailwater-fanout")
        metrics = self.kubectl(
            f"get --raw /api/v1/namespaces/{self.namespace}/pods/main-tailwater-gateway-0:2381/proxy/metrics"
        )
        self.assertRegex(metrics, r'tailwater_cell_up\{cell="events"\} 1')
        self.assertNotIn("not valid for", self.kubectl("logs main-tailwater-gateway-0"))
        for release in "main", "events":
            self.helm_test(release)
