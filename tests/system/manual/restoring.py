"""Restores a snapshot twice under a running kube-apiserver, and checks a client's watch.

usage: restoring.py TAILWATER KUBE_APISERVER CLIENT_PORT PEER_PORT API_PORT

Run it in an empty directory, which gets the data and the logs.
"""

import json
import secrets
import ssl
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, suppress
from http.client import HTTPException
from pathlib import Path
from urllib.request import Request, urlopen

TAILWATER, KUBE_APISERVER, CLIENT_PORT, PEER_PORT, API_PORT = sys.argv[1:]
CLIENT_URL, PEER_URL = f"http://127.0.0.1:{CLIENT_PORT}", f"http://127.0.0.1:{PEER_PORT}"
MEMBER = [f"--initial-advertise-peer-urls={PEER_URL}", f"--initial-cluster=default={PEER_URL}"]
OBJECTS = "/api/v1/namespaces/default/configmaps"
TOKEN = secrets.token_hex()
PATIENCE_SECONDS = 120


def call(path, method="GET", body=None):
    headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": "application/json"}
    request = Request(f"https://127.0.0.1:{API_PORT}{path}", body and json.dumps(body).encode(), headers, method=method)
    return urlopen(request, context=ssl.create_default_context(cafile="apiserver.crt"))


def create(name):
    call(OBJECTS, "POST", {"metadata": {"name": name}}).close()


def until(what, is_done):
    deadline = time.monotonic() + PATIENCE_SECONDS
    while time.monotonic() < deadline:
        with suppress(OSError):
            if is_done():
                return
        time.sleep(0.1)
    sys.exit(f"timed out until {what}:\n{Path('kube-apiserver.log').read_text()[-4000:]}")


class Informer(threading.Thread):
    """Keeps the objects' names. Like client-go, it resumes its watch, and lists again only if that has expired."""

    def __init__(self):
        super().__init__(daemon=True)
        self.names, self.version = set(), None

    def run(self):
        while True:
            with suppress(OSError, HTTPException):
                self.watch() if self.version else self.list()
            time.sleep(0.1)

    def list(self):
        with call(OBJECTS) as answer:
            listed = json.load(answer)
        self.names = {item["metadata"]["name"] for item in listed["items"]}
        self.version = listed["metadata"]["resourceVersion"]

    def watch(self):
        with call(f"{OBJECTS}?watch=true&resourceVersion={self.version}") as answer:
            for event in map(json.loads, answer):
                if event["type"] == "ERROR":
                    self.version = None if event["object"]["code"] == 410 else self.version
                    return
                name, self.version = (event["object"]["metadata"][field] for field in ("name", "resourceVersion"))
                self.names = self.names - {name} if event["type"] == "DELETED" else self.names | {name}

    def expect(self, *names):
        until(f"the client has {names}", lambda: self.names == set(names))


def start(processes, log, *command):
    with open(log, "a") as output:
        process = processes.enter_context(subprocess.Popen(command, stdout=output, stderr=output))
    processes.callback(process.kill)
    return process


def start_member(processes, data_dir):
    urls = [f"--listen-client-urls={CLIENT_URL}", f"--advertise-client-urls={CLIENT_URL}"]
    flags = [f"--data-dir={data_dir}", f"--listen-peer-urls={PEER_URL}", *urls, *MEMBER]
    return start(processes, "tailwater.log", TAILWATER, "serve", *flags)


def start_api_server(processes):
    subprocess.run(["openssl", "genrsa", "-out", "accounts.key", "2048"], check=True)
    Path("tokens.csv").write_text(f"{TOKEN},admin,admin,system:masters\n")
    flags = f"""--etcd-servers={CLIENT_URL} --secure-port={API_PORT} --cert-dir=. --token-auth-file=tokens.csv
        --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --endpoint-reconciler-type=none
        --service-cluster-ip-range=10.96.0.0/24 --service-account-issuer=https://kubernetes.default.svc
        --service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key"""
    server = start(processes, "kube-apiserver.log", KUBE_APISERVER, *flags.split())
    for path in ("/readyz", "/api/v1/namespaces/default"):
        until(f"the API server serves {path}", lambda path=path: call(path).read())
    return server


with ExitStack() as processes:
    member = start_member(processes, "original")
    api_server = start_api_server(processes)
    client = Informer()
    client.start()
    create("kept")
    create("deleted")
    subprocess.run([TAILWATER, "snapshot", "save", "backup.db", f"--endpoints={CLIENT_URL}"], check=True)

    for data_dir in ("restored", "restored-again"):
        call(f"{OBJECTS}/deleted", "DELETE").close()
        create(f"lost-before-{data_dir}")
        client.expect("kept", f"lost-before-{data_dir}")
        member.kill()
        member.wait()
        subprocess.run([TAILWATER, "snapshot", "restore", "backup.db", f"--data-dir={data_dir}", *MEMBER], check=True)
        member = start_member(processes, data_dir)
        client.expect("kept", "deleted")

    create("new")
    client.expect("kept", "deleted", "new")
    assert api_server.poll() is None, "the API server has ended"
