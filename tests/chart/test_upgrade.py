"""Upgrades that meet a member that is down."""

import re

from harness import RELEASED, VALUES, Case, until


class Upgrade(Case):
    def change(self, values):
        """Doesn't wait, because Helm 4 gives up as soon as it sees a pod that can't start."""
        self.sh(
            f"helm upgrade tailwater deploy/helm/tailwater -n {self.namespace} --reuse-values {VALUES} --set {values}"
        )

    def member(self, number, path):
        return self.kubectl(f"get pod tailwater-{number} -o jsonpath={{{path}}}")

    def test_a_member_is_down(self):
        self.install("--set image.tag=released,fanout.enabled=false", tree=RELEASED)
        serving = [self.member(number, ".metadata.uid") for number in (1, 2)]
        self.kubectl("set image pod/tailwater-0 tailwater=tailwater:missing")
        self.kubectl("wait pod/tailwater-0 --for=condition=Ready=false --timeout=2m")
        # First with the StatefulSet of the released chart, and then with that of this one.
        for _ in range(2):
            self.assertRaisesRegex(AssertionError, "tailwater-0 is not ready", self.change, "image.tag=test")
            self.change("members.clusterState=existing")
        self.assertEqual([self.member(number, ".metadata.uid") for number in (1, 2)], serving)
        with self.assertRaises(AssertionError) as refusal:
            self.change("image.tag=test")
        self.change("image.tag=test," + re.search(r"members.forceRevision=\d+", str(refusal.exception))[0])
        self.kubectl("rollout status statefulset/tailwater --timeout=8m")

        # Both ways back from a template with which no member starts.
        serving = [self.member(number, ".metadata.uid") for number in (0, 1)]
        for rolls_back in True, False:
            self.change("image.tag=missing")
            until("the last member has that image", lambda: "missing" in self.member(2, ".spec.containers[0].image"))
            if rolls_back:
                self.follow("kubernetes.md", "Undo a bad upgrade")
            else:
                self.change("image.tag=test")
            until("it has its old image", lambda: "test" in self.member(2, ".spec.containers[0].image"))
            self.kubectl("wait pod/tailwater-2 --for=condition=Ready --timeout=3m")
        self.assertEqual([self.member(number, ".metadata.uid") for number in (0, 1)], serving)
        self.follow("kubernetes.md", "Upgrade without that check")
