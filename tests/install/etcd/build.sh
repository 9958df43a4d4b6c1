#!/usr/bin/env bash
# Builds the unmodified reference programs (etcd, etcdctl, etcdutl) that the tests compare with.
# Usage: build.sh OUTDIR. Versions come from go.mod beside this file; nothing is done when OUTDIR already
# holds a build of exactly these versions by this Go.
# `build.sh OUTDIR bench` builds only the newer etcd that the benchmarks compare with, from bench/go.mod.
set -euo pipefail

if [[ $# -ne 1 && ! ($# -eq 2 && $2 == bench) ]]; then
    echo "usage: $0 OUTDIR [bench]" >&2
    exit 2
fi
if ! command -v go >/dev/null; then
    echo "$0: Go is needed to build etcd; install it from https://go.dev/dl" >&2
    exit 1
fi

source "$(dirname "${BASH_SOURCE[0]}")/../../../scripts/test/common.sh"
mkdir -p "$1"
out=$(cd "$1" && pwd)
cd "$(dirname "${BASH_SOURCE[0]}")"
programs=(etcd etcdctl etcdutl)
if [[ $# -eq 2 ]]; then
    cd bench
    programs=(etcd)
fi

stamp=$({ cat go.mod go.sum; go version; } | cksum)
for program in "${programs[@]}"; do
    [[ -x $out/$program ]] || rm -f "$out/etcd.stamp"
done
if [[ -f $out/etcd.stamp && $(<"$out/etcd.stamp") == "$stamp" ]]; then
    exit 0
fi

# The stamp goes first, so that a build that is cut short is not taken for a whole one.
rm -f "$out/etcd.stamp"
for program in "${programs[@]}"; do
    module=$program
    [[ $program != etcd ]] || module=server
    go_compile build -o "$out/$program" "go.etcd.io/etcd/$module/v3"
done
echo "$stamp" >"$out/etcd.stamp"
