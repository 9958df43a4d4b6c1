#!/usr/bin/env bash
# Builds the Go programs that the Rust tests run: etcd with its tools, and four helpers.
# Usage: reference.sh OUTDIR
set -euo pipefail
out=$(realpath -m "${1:?usage: reference.sh OUTDIR}")
cd "$(dirname "$0")/../.."
source scripts/test/common.sh

tests/install/etcd/build.sh "$out"
go_compile -C tests build -o "$out/linearizability-checker" ./fixtures/checker
go_compile -C tests build -o "$out/snapshot-helper" ./snapshot
go_compile -C tests build -o "$out/tier-watchers" ./fixtures/watchers
go_compile -C tests build -o "$out/quiet-client" ./fixtures/quiet-client
