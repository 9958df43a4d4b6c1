#!/usr/bin/env bash
# Runs programs that expect an etcd on tailwater: a controller with envtest and the real kube-apiserver, a cluster of kwok's,
# CoreDNS, and Patroni. It needs micromamba.
#   TAILWATER_BIN   program to try
#   RUN=regexp      only these tests
#   TARGET_DIR      where the other programs go (default: target)
# What can't run here is named by a line "LEFT OUT: …"; with TEST_NO_SKIPS=1 that is a failure.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
root=$(cd "$here/../.." && pwd)
source "$root/scripts/test/common.sh"
forget_settings
source "$root/scripts/test/packaged.sh"
export TAILWATER_BIN
TAILWATER_BIN=$(realpath "${TAILWATER_BIN:?set TAILWATER_BIN}")
mkdir -p "${TARGET_DIR:-$root/target}/integrations"
build=$(cd "${TARGET_DIR:-$root/target}/integrations" && pwd)
kwok=v0.8.0
patroni='patroni[etcd3,psycopg3]==4.1.6'

if ! command -v go >/dev/null; then
  left_out 'controllers, CoreDNS and Patroni (Go is not installed)'
  exit 0
fi

work=$(mktemp -d)
server=
clean_up() {
  if [ -n "$server" ]; then kill "$server" 2>/dev/null && wait "$server" || true; fi
  rm -rf "$work"
}
trap clean_up EXIT

echo '== programs'
cd "$here"
programs=$(packaged_kubernetes)
GOBIN=$build go install -ldflags='-s -w' "sigs.k8s.io/kwok/cmd/kwok@$kwok" "sigs.k8s.io/kwok/cmd/kwokctl@$kwok"
# By this name the program takes etcd's command line.
ln -s "$TAILWATER_BIN" "$work/etcd"
export TEST_ASSET_ETCD=$work/etcd TEST_ASSET_KUBE_APISERVER=$programs/kube-apiserver TEST_ASSET_KUBECTL=$programs/kubectl
export COREDNS=$programs/coredns KWOK=$build/kwok KWOKCTL=$build/kwokctl

POSTGRES_BIN=$(find /usr/lib/postgresql/*/bin -maxdepth 0 2>/dev/null | sort -V | tail -1)
if [ -n "$POSTGRES_BIN" ] && /usr/bin/python3 -c 'import ensurepip, venv' 2>/dev/null; then
  # PostgreSQL's user has to reach it, and its Python: the system's.
  chmod 755 "$work"
  /usr/bin/python3 -m venv "$work/patroni"
  "$work/patroni/bin/pip" -q --disable-pip-version-check install "$patroni"
  export POSTGRES_BIN PATRONI=$work/patroni/bin/patroni
else
  left_out 'Patroni (PostgreSQL or the venv module of Python is not installed)'
fi

echo '== integrations'
port=$((20000 + RANDOM % 12000))
export TAILWATER_ENDPOINTS=127.0.0.1:$port
"$TAILWATER_BIN" serve --data-dir "$work/data" --listen-client-urls "http://$TAILWATER_ENDPOINTS" --advertise-client-urls "http://$TAILWATER_ENDPOINTS" \
  --listen-peer-urls "http://127.0.0.1:$((port + 1))" --initial-advertise-peer-urls "http://127.0.0.1:$((port + 1))" \
  --initial-cluster "default=http://127.0.0.1:$((port + 1))" >"$work/log" 2>&1 &
server=$!
go test -count=1 -timeout 20m ${RUN:+-run="$RUN"} -v .
