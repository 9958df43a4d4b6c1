"""Makes calls with gRPC's C core. The options are its channel arguments. ../clients.py describes the rest."""

import base64
import json
import os
import sys
import threading
from pathlib import Path

import grpc

output = threading.Lock()


def say(*words):
    with output:
        print(*words, flush=True)


def requests(command):
    yield base64.b64decode(command["request"])
    if command["path"].endswith("/Watch"):
        threading.Event().wait()


def call(channel, command):
    answers = channel.stream_stream(command["path"])(requests(command), metadata=list(command["metadata"].items()))
    try:
        for message in answers:
            say(command["id"], "message", message.hex())
    except grpc.RpcError:
        print(answers.details(), file=sys.stderr)
    say(command["id"], "status", answers.code().value[0])


def main(address, certificate, options):
    arguments = [("grpc.enable_http_proxy", 0), *json.loads(options).items()]
    if certificate:
        channel = grpc.secure_channel(address, grpc.ssl_channel_credentials(Path(certificate).read_bytes()), arguments)
    else:
        channel = grpc.insecure_channel(address, arguments)
    for line in sys.stdin:
        threading.Thread(target=call, args=(channel, json.loads(line))).start()
    # A watch would keep the process alive.
    os._exit(0)


main(*sys.argv[1:])
