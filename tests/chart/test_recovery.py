"""Runs the commands of docs/operating/kubernetes-recovery.md."""

import json
import time
from unittest import mock

from harness import ENVIRONMENT, Case, until


class Recovery(Case):
    def recover(self, *headings):
        return self.follow("kubernetes-recovery.md", "Set up your shell", *headings)

    def stop(self):
        self.sh(
            f"{self.helm} upgrade tailwater deploy/helm/tailwater -n {self.namespace} --reuse-values --set recovery.mode=stop"
        )
        self.kubectl("wait statefulset/tailwater --for=jsonpath={.status.replicas}=0 --timeout=5m")

    def write(self, value):
        return json.loads(self.tailwater(f"put key {value} -w json"))["header"]["revision"]

    def lose(self, *members):
        self.upgrade("members.clusterState=existing")
        self.kubectl("delete --wait=false " + " ".join(f"pvc/data-tailwater-{number}" for number in members))
        self.kubectl("delete " + " ".join(f"pod/tailwater-{number}" for number in members))

    def expect(self, value, revision):
        self.assertEqual(self.tailwater("get key --print-value-only"), value)
        self.assertGreater(self.write("after"), revision)
        with self.witness():
            until("three members vote", lambda: self.tailwater("member list").count("false") == 3)

    def test_snapshot_with_helm_4(self):
        self.install("--set snapshot.enabled=true,members.persistence.whenScaled=Delete")
        self.write("saved")
        self.recover("Take a snapshot now", "Fetch a snapshot")
        revision = self.write("later")
        self.assertRaisesRegex(AssertionError, "recovery.mode=stop", self.upgrade, "members.directory=other")
        self.recover("Restore a snapshot")
        self.expect("saved", revision)
        self.stop()
        forgotten = "recovery.mode=,members.directory=data"
        self.assertRaisesRegex(AssertionError, "members.directory: restored-1", self.upgrade, forgotten)
        self.recover("Undo a restore")
        self.expect("later", revision)

    def test_snapshot_after_losing_all_volumes_with_helm_3(self):
        self.helm = "helm3"
        self.install("--set snapshot.enabled=true")
        revision = self.write("saved")
        self.recover("Take a snapshot now")
        self.lose(0, 1, 2)
        self.recover("Fetch a snapshot", "Restore a snapshot")
        self.expect("saved", revision)

    def test_archive(self):
        self.start(
            "store", ["sh", "-c", "mkdir -p /tmp/data/backups; HOME=/tmp MINIO_UPDATE=off minio server /tmp/data"], 9000
        )
        self.kubectl("create secret generic store --from-literal=AWS_{ACCESS_KEY_ID,SECRET_ACCESS_KEY}=minioadmin")
        archive = "--set=archive.{url=s3://backups/main,endpoint=http://store:9000,credentialsSecret=store}"
        self.install(f"{archive} --set allowUnsafe.plainArchive=true")
        revision = self.write("archived")
        check = "exec tailwater-0 -- tailwater archive check --archive=s3://backups/main --archive-endpoint=http://store:9000"
        until("the write is archived", lambda: f"revision {revision} " in self.kubectl(f"{check} 2>&1"))
        self.lose(0, 1, 2)
        self.recover("Restore from the archive")
        self.expect("archived", revision)

    def test_survivor(self):
        self.install()
        self.tailwater("put /rescued value")
        revision = self.write("kept")
        time.sleep(1)
        self.lose(0, 2)
        access = {"ETCDCTL_CACERT": "ca.crt", "ETCDCTL_CERT": "client.crt", "ETCDCTL_KEY": "client.key"}
        self.enterContext(mock.patch.dict(ENVIRONMENT, access, pod=min(self.pods())))
        self.recover("Save a fanout's keys")
        self.assertRegex(self.recover("Continue with one survivor"), f'pod/tailwater-fanout-.* "Revision" : {revision}')
        self.tailwater("del /rescued")
        self.assertIn("+ /rescued", self.recover("Put a fanout's keys back"))
        self.expect("kept", revision)

    def test_a_missing_claim_is_named_also_after_kubectl_scale(self):
        self.install()
        self.kubectl("scale statefulset/tailwater --replicas=2")
        self.stop()
        self.kubectl("delete pvc/data-tailwater-2")
        self.assertRaisesRegex(AssertionError, "data-tailwater-2 is missing", self.recover, "Restore a snapshot")
