"""The first minutes of a release."""

import re
import time

from harness import Case, until


class Install(Case):
    def test_a_deployment_with_tls_behind_gateways(self):
        self.restart_behind_gateways("", progress=True)

    def test_progress_on_close_behind_gateways(self):
        self.restart_behind_gateways("--set fanout.progressOnClose=true", progress=False)

    def restart_behind_gateways(self, flags, progress):
        notes = self.install(f"--set gateway.enabled=true,members.replicas=1 {flags}")
        status = self.sh(re.search(r"kubectl .* status .*", notes)[0])
        self.assertEqual(len(re.findall(r" fanout +ready", status)), 2, status)
        with self.witness(service="tailwater-gateway", progress=progress):
            until(
                "a fanout has the watches",
                lambda: re.search(r" fanout +ready( +\S+){3} +[1-9]", self.tailwater("status")),
                20,
            )
            until("the quiet watches' revision is compacted", lambda: "compacted" in self.kubectl("logs witness"))
            for tier in "fanout", "gateway":
                old = self.pods(tier)
                self.kubectl(f"rollout restart deployment tailwater-{tier}")
                self.kubectl(f"wait --for=delete {' '.join(old)} --timeout=3m")

    def test_helm_test_fails_if_a_fanout_does_not_answer(self):
        self.install("--set members.replicas=1")
        self.helm_test()
        self.upgrade("'fanout.extraArgs={--advertise-client-urls=https://$(POD_IP):9}'")
        self.assertRaises(AssertionError, self.helm_test)
        self.assertIn("no answer", self.kubectl("logs tailwater-test -c status"))

    def test_auth_with_the_manuals_certificates(self):
        self.follow("kubernetes.md", "Your own certificates")
        self.enable_auth("--set=tls.secrets.{server=tailwater-server,peer=tailwater-peer,client=tailwater-client}")

    def test_auth_with_one_authority(self):
        self.enable_auth("--set tls.secrets.peer=server")

    def test_auth_in_an_open_store(self):
        self.enable_auth("--set tls.enabled=false,allowUnsafe.openStore=true")

    def enable_auth(self, flags):
        """New fanouts must still get the keys from a relay, and the relay from the member."""
        notes = self.install(f"--set members.replicas=1,fanout.replicas=1,relay.enabled=true,relay.replicas=1 {flags}")
        status = re.search(r"kubectl .* status .*", notes)[0]
        for line in "user add root:secret", "user grant-role root root", "auth enable":
            self.sh(status.replace(" status ", f" {line} "))
        for tier in "statefulset/tailwater-relay", "deployment/tailwater-fanout":
            self.kubectl(f"rollout restart {tier}")
            self.kubectl(f"rollout status {tier} --timeout=2m")
        until("a write passes", lambda: self.sh(status.replace(" status ", " put a b --user=root:secret ")), 30)

    def test_kustomize_founds_no_second_cluster(self):
        manifests = self.sh("kubectl kustomize deploy/kustomize/overlays/open")
        manifests = re.sub(r"image: .*", "image: tailwater:test", manifests)
        self.kubectl("apply -f -", manifests.replace('cpu: "1"', "cpu: 10m").replace("memory: 2Gi", "memory: 64Mi"))
        self.kubectl("rollout status deployment tailwater-fanout --timeout=5m")
        self.follow("kubernetes.md", "Record that the cluster exists")
        self.kubectl("scale statefulset tailwater --replicas=0")
        self.kubectl("delete pvc --all")
        self.kubectl("scale statefulset tailwater --replicas=3")
        until("all members run", lambda: all(self.kubectl(f"logs tailwater-{number}") for number in range(3)))
        time.sleep(20)
        self.assertEqual(self.kubectl("get statefulset tailwater -o jsonpath={.status.readyReplicas}"), "")
        self.assertIn("--initial-cluster-state", self.kubectl("logs tailwater-0"))
        # A member that waits must not use up its grace period.
        self.kubectl("delete pod tailwater-0 --timeout=30s")
