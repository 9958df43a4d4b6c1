#!/usr/bin/env bash
# Prints what clients can see of the data that record.sh writes. It starts with the migration guide's own comparison.
set -euo pipefail
export ETCDCTL_USER=root:secret
bash -c "$(sed -n '/^set -eo pipefail/,/^```/{/^```/!p}' "$(dirname "$0")/../../../docs/operating/moving.md")"
etcdctl get --prefix app/ --rev 9
etcdctl get --prefix app/ -w fields | grep -E '^"(Key|Value|CreateRevision|ModRevision|Version|Lease)"'
etcdctl lease timetolive --keys "$(etcdctl lease list | tail -1)" | sed -E 's/, remaining\([0-9]+s\)//'
etcdctl role get reader
ETCDCTL_USER=app:other etcdctl get app/1
