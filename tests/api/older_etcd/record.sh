#!/usr/bin/env bash
# Fills an etcd with history, a lease and users. Saves its snapshot and the output of read.sh in this folder.
# Usage: record.sh ETCD, with the reference etcdctl in PATH.
set -euo pipefail
here=$(dirname "$0")
out=$here/$("$1" --version | sed -n 's/^etcd Version: //p')
data=$(mktemp -d)
export ETCDCTL_ENDPOINTS=http://127.0.0.1:23791
"$1" --data-dir "$data" --listen-client-urls $ETCDCTL_ENDPOINTS --advertise-client-urls $ETCDCTL_ENDPOINTS \
  --listen-peer-urls http://127.0.0.1:23801 --bcrypt-cost 4 2>/dev/null &
trap 'kill $!; wait; rm -rf "$data"' EXIT

for at in {1..12}; do etcdctl put "app/$((at % 4))" "value $at"; done
etcdctl del app/2
etcdctl compact --physical 7
etcdctl put app/leased x --lease "$(etcdctl lease grant 3600 | cut -d' ' -f2)"
etcdctl role add reader
etcdctl role grant-permission reader read app/ --prefix
etcdctl user add app:other
etcdctl user grant-role app reader
etcdctl user add root:secret
etcdctl auth enable
etcdctl --user root:secret snapshot save "$out.db"
"$here/read.sh" >"$out.txt"
