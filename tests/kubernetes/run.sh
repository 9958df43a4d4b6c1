#!/usr/bin/env bash
# Runs a real Kubernetes API server on tailwater and then, with the same assertions, on etcd.
# Then it runs storage.sh, unless SHORT, OLDER or RUN is set.
#   TAILWATER_BIN  server binary to start
#   ETCD_BIN       a real etcd, to check the tests themselves; without it only tailwater is run
#   MIRROR         the absolute path of an etcd; every tailwater is then a mirror of such an etcd
#   GATEWAY=1      API servers reach the fanouts through a gateway
#   WINDOW_BYTES=n the --window-bytes of every node
#   SHORT=1        only requests of each kind, a killed fanout and a killed leader, on tailwater
#   OBJECTS=n ROUNDS=n SECONDS_OF_LOAD=n   how much: 2000, 1 and 15; in full 50000, 20 and 120 (FULL=1)
#   OLDER=1        with the older minor of Kubernetes (older.mod) instead of the newest
#   RUN=regexp     only these tests
#   KUBERNETES_DIR directory with kube-apiserver, for TestMoves and TestTenant*; FULL=1 installs it with micromamba
#   TARGET_DIR     where the compiled tests go (default: target)
# Where Go is missing it says so by a line "LEFT OUT: …"; with TEST_NO_SKIPS=1 that is a failure.
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
root=$(cd "$here/../.." && pwd)
source "$root/scripts/test/common.sh"
forget_settings
source "$root/scripts/test/packaged.sh"
if ! command -v go >/dev/null; then
    left_out 'Kubernetes (Go is not installed)'
    exit
fi
tailwater=$(realpath "${TAILWATER_BIN:?set TAILWATER_BIN}")
etcd=${ETCD_BIN:+$(realpath "$ETCD_BIN")}
mkdir -p "${TARGET_DIR:-$root/target}/kubernetes"
build=$(cd "${TARGET_DIR:-$root/target}/kubernetes" && pwd)
if [[ ${FULL:-} == 1 ]]; then
    export OBJECTS=${OBJECTS:-50000} ROUNDS=${ROUNDS:-20} SECONDS_OF_LOAD=${SECONDS_OF_LOAD:-120}
    KUBERNETES_DIR=${KUBERNETES_DIR:-$(packaged_kubernetes)}
fi
if [[ -n ${KUBERNETES_DIR:-} ]]; then
    KUBERNETES_DIR=$(realpath -e "$KUBERNETES_DIR")
    export KUBERNETES_DIR
fi
minutes=$((10 + 2 * ${ROUNDS:-1} + ${OBJECTS:-2000} / 500))
if [[ -n ${KUBERNETES_DIR:-} ]]; then
    minutes=$((minutes + 20))
fi

mod=$root/tests/go.mod
tags=
if [[ ${OLDER:-} == 1 ]]; then
    mod=$here/older.mod
    tags=older
fi
cd "$here"
printf 'Kubernetes: the API server of %s\n' "$(grep -oE 'k8s.io/apiserver v[0-9.]+' "$mod")"
started=$SECONDS
go_compile test -vet=off -c -modfile="$mod" -tags="$tags" -o "$build/kubernetes.test" .
echo "compiled in $((SECONDS - started)) s"

stores=(tailwater)
if [[ -n $etcd && ${SHORT:-} != 1 ]]; then
    stores+=(etcd)
fi
failed=0
summary=()
for store in "${stores[@]}"; do
    started=$SECONDS
    echo "== Kubernetes on $store"
    if STORE=$store TAILWATER_BIN=$tailwater ETCD_BIN=$etcd "$build/kubernetes.test" \
        -test.v -test.count=1 -test.failfast -test.timeout="${minutes}m" ${RUN:+-test.run="$RUN"}; then
        summary+=("passed: Kubernetes on $store ($((SECONDS - started)) s)")
    else
        summary+=("FAILED: Kubernetes on $store")
        failed=1
    fi
done
if [[ ${SHORT:-} != 1 && ${OLDER:-} != 1 && -z ${RUN:-} ]]; then
    started=$SECONDS
    if TAILWATER_BIN=$tailwater TARGET_DIR=$(dirname "$build") "$here/storage.sh"; then
        summary+=("passed: Kubernetes' storage library ($((SECONDS - started)) s)")
    else
        summary+=("FAILED: Kubernetes' storage library")
        failed=1
    fi
fi
printf '\n'
printf '%s\n' "${summary[@]}"
exit "$failed"
