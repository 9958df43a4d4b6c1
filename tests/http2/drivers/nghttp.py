"""Runs nghttp for each call, one at a time. The options are its flags. ../clients.py describes the rest."""

import base64
import json
import re
import subprocess
import sys
import tempfile

# nghttp writes the response's body and its log to the same output. An entry has a time, and then indented lines.
ENTRY = re.compile(rb"\[ *\d+\.\d{3}\] .*\n")
DETAILS = (b" " * 10, b"The negotiated protocol")


def report(number, lines):
    unread, status, is_in_entry = b"", "none", False
    for line in lines:
        if is_in_entry and line.startswith(DETAILS):
            if b"error_code" in line:
                print(line.decode().strip(), file=sys.stderr)
            continue
        entry = ENTRY.search(line)
        is_in_entry = bool(entry)
        unread += line[: entry.start()] if entry else line
        if entry and (found := re.search(rb"grpc-status: (\d+)", entry[0])):
            status = int(found[1])
        while len(unread) >= (end := 5 + int.from_bytes(unread[1:5], "big")):
            print(number, "message", unread[5:end].hex(), flush=True)
            unread = unread[end:]
    print(number, "status", status, flush=True)


def main(address, certificate, options):
    for command in map(json.loads, sys.stdin):
        request = base64.b64decode(command["request"])
        headers = {"content-type": "application/grpc", "te": "trailers", **command["metadata"]}
        flags = [*json.loads(options), *(f"--header={name}: {value}" for name, value in headers.items())]
        url = f"{'https' if certificate else 'http'}://{address}{command['path']}"
        with tempfile.NamedTemporaryFile() as body:
            body.write(len(request).to_bytes(5, "big") + request)
            body.flush()
            arguments = ["nghttp", "--verbose", "--no-verify-peer", f"--data={body.name}", *flags, url]
            with subprocess.Popen(arguments, stdout=subprocess.PIPE) as nghttp:
                report(command["id"], nghttp.stdout)


main(*sys.argv[1:])
