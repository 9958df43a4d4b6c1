#!/usr/bin/env bash
# Compares what four HTTP/2 clients see at Tailwater and at etcd. docs/internals/testing.md describes the cases.
# Usage: run.sh [PATTERN]   only the cases whose name, CASE/PORT/CLIENT, matches
#   TAILWATER_BIN   server binary to start
#   ETCD_BIN        the etcd to compare with (default: the one of `make reference`)
#   TARGET_DIR      where the clients are built and installed (default: target)
#   ACCEPTANCE=1    the long form
# What can't run here is named by a line "LEFT OUT: …"; with TEST_NO_SKIPS=1 that is a failure.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
root=$(cd "$here/../.." && pwd)
source "$root/scripts/test/common.sh"
forget_settings
target=$(realpath -m "${TARGET_DIR:-$root/target}")
export TAILWATER_BIN=${TAILWATER_BIN:?set TAILWATER_BIN} ETCD_BIN=${ETCD_BIN:-$target/reference/etcd}
export GO_DRIVER=$target/clients/go-driver CLIENTS=core PYTHONDONTWRITEBYTECODE=1

has() { command -v "$1" >/dev/null; }
has_python() { python3 -c 'import ensurepip, venv; from asyncio import timeout' 2>/dev/null; }

if ! has "$ETCD_BIN" || ! has openssl || ! has_python; then
  left_out 'HTTP/2 beside etcd (it needs etcd, openssl, and Python with its venv module)'
  exit
fi
for client in go node nghttp; do
  if has "$client"; then CLIENTS+=" $client"; else left_out "HTTP/2 beside etcd, with $client (it is not installed)"; fi
done
python=$("$root/tests/clients/python/install.sh" "$target/clients")
if has go; then go_compile -C "$here/drivers/go" build -o "$GO_DRIVER" .; fi
exec "$python" "$here/compare.py" "$@"
