"""Writes and watches ConfigMaps through one API server, and fails if anything is lost.

Usage: witness.py ADDRESS NAME [--undisturbed]

It creates the file NAME.running, and works until that is deleted. With --undisturbed, it also fails if a write fails,
if its watch ends, or if the API server lists any resource again to fill its watch cache.
"""

import http.client
import itertools
import json
import ssl
import sys
import threading
import time
import urllib.request
from pathlib import Path

PKI = "/etc/kubernetes/pki"
PORT = 6443
CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"
CALL_ERRORS = (OSError, http.client.HTTPException, json.JSONDecodeError)


def name_and_version(item):
    return item["metadata"]["name"], int(item["metadata"]["resourceVersion"])


class Witness:
    def __init__(self, address, name):
        self.address, self.name = address, name
        self.selection = f"{CONFIG_MAPS}?labelSelector=witness%3D{name}"
        self.tls = ssl.create_default_context(cafile=f"{PKI}/ca.crt")
        # kubeadm puts this certificate into the administrators' group.
        self.tls.load_cert_chain(f"{PKI}/apiserver-kubelet-client.crt", f"{PKI}/apiserver-kubelet-client.key")
        self.acknowledged = {}
        self.seen, self.version = self.list()
        self.failed_writes = self.ended_watches = self.relists = self.wrong_events = 0
        self.longest_gap = 0

    def call(self, path, body=None, timeout=30):
        data = body and json.dumps(body).encode()
        request = urllib.request.Request(
            f"https://{self.address}:{PORT}{path}", data, {"Content-Type": "application/json"}
        )
        return urllib.request.urlopen(request, context=self.tls, timeout=timeout)

    def list(self):
        answer = json.load(self.call(self.selection))
        return dict(map(name_and_version, answer["items"])), int(answer["metadata"]["resourceVersion"])

    def cache_fills(self):
        lines = [
            line for line in self.call("/metrics") if line.startswith(b"apiserver_watch_cache_initializations_total")
        ]
        assert lines, "the API server doesn't count how often it fills its watch caches"
        return sum(int(line.split()[-1]) for line in lines)

    def watch(self):
        while True:
            try:
                self.watch_once()
            except CALL_ERRORS:
                time.sleep(0.5)
            self.ended_watches += 1

    def watch_once(self):
        for line in self.call(f"{self.selection}&watch=1&resourceVersion={self.version}", timeout=None):
            event = json.loads(line)
            if event["type"] == "ERROR":
                if event["object"]["code"] == 410:
                    self.seen, self.version = self.list()
                    self.relists += 1
                    print(f"{self.name}: relisted")
                return
            name, version = name_and_version(event["object"])
            if event["type"] != "ADDED" or name in self.seen or version <= self.version:
                self.wrong_events += 1
            self.seen[name] = self.version = version

    def write(self):
        running = Path(f"{self.name}.running")
        running.touch()
        last = time.monotonic()
        for number in itertools.count():
            time.sleep(0.1)
            body = {"metadata": {"name": f"{self.name}-{number}", "labels": {"witness": self.name}}}
            try:
                name, version = name_and_version(json.load(self.call(CONFIG_MAPS, body)))
            except CALL_ERRORS:
                self.failed_writes += 1
                if time.monotonic() - last > 600:
                    raise
                continue
            self.acknowledged[name] = version
            gap, last = time.monotonic() - last, time.monotonic()
            self.longest_gap = max(self.longest_gap, gap)
            if gap > 2:
                print(f"{self.name}: no write for {gap:.0f} s")
            if not running.exists():
                return

    def losses(self):
        stored, _ = self.list()
        deadline = time.monotonic() + 30
        while self.seen != stored and time.monotonic() < deadline:
            time.sleep(0.1)
        return {
            "lost writes": len(self.acknowledged.items() - stored.items()),
            "lost events": len(stored.items() ^ self.seen.items()),
            "wrong events": self.wrong_events,
        }


def main():
    address, name, *options = sys.argv[1:]
    witness = Witness(address, name)
    fills = witness.cache_fills()
    threading.Thread(target=witness.watch, daemon=True).start()
    witness.write()
    faults = witness.losses()
    if "--undisturbed" in options:
        faults |= {
            "failed writes": witness.failed_writes,
            "ended watches": witness.ended_watches,
            "relists": witness.relists,
            "relists by the API server": witness.cache_fills() - fills,
        }
    counts = ", ".join(f"{count} {what}" for what, count in faults.items())
    print(f"{name}: {len(witness.acknowledged)} writes, at most {witness.longest_gap:.2f} s apart; {counts}")
    sys.exit(any(faults.values()))


if __name__ == "__main__":
    main()
