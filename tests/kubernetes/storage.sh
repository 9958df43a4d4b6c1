#!/usr/bin/env bash
# Runs the tests of Kubernetes' own storage library, with its `correctness` suite, on tailwater.
# They don't run on the reference etcd, because some need the RangeStream of etcd 3.7.
# Go downloads the library. Each test gets an empty store from testserver.go.
#   TAILWATER_BIN, MIRROR, GATEWAY=1, RUN=regexp, TARGET_DIR   as for run.sh
set -euo pipefail

library=k8s.io/apiserver@v0.38.0
checksum=h1:yjTre4XWyYlAbnZMgCcsTe+AjMwZ+p4ZNEqMRZsNUJo=
packages=(etcd3 cacher/delegator)
# This test allows a compaction only 100 ms, so it fails on a busy machine.
skipped='^TestCompact$'

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
root=$(cd "$here/../.." && pwd)
source "$root/scripts/test/common.sh"
forget_settings
if ! command -v go >/dev/null; then
  left_out "Kubernetes' storage library (Go is not installed)"
  exit
fi
TAILWATER_BIN=$(realpath "${TAILWATER_BIN:?set TAILWATER_BIN}")
export TAILWATER_BIN STORE=tailwater
build=$(realpath -m "${TARGET_DIR:-$root/target}/kubernetes/storage")

# Go doesn't allow changes to files in its module cache, so the tests are built in a copy.
copy_library() {
  local download
  download=$(go -C / mod download -json "$library")
  if [[ $download != *"\"$checksum\""* ]]; then
    echo "$library doesn't have the checksum $checksum: $download" >&2
    return 1
  fi
  rm -rf "$build"
  mkdir -p "$build"
  cp -R --no-preserve=mode "$(go env GOMODCACHE)/$library" "$build/library"
}

replace_testserver() {
  local package=pkg/storage/etcd3/testserver file
  local folder=$build/library/$package
  rm "$folder"/*.go
  cp -R "$root/tests/testkit" "$folder/"
  for file in testserver.go check_test.go process_test.go store_test.go; do
    sed -e '/^\/\/go:build ignore$/d' -e 's/^package kubernetes$/package testserver/' \
      -e "s|\"tailwater/tests/|\"k8s.io/apiserver/$package/|" "$here/$file" >"$folder/${file/_test/}"
  done
}

# run_tests TITLE VARIABLE=VALUE…: runs the tests of all packages. Prints the log if one fails.
run_tests() {
  local title=$1 log=$build/tests.log started=$SECONDS package passed result=passed
  shift
  echo "== Kubernetes' storage library $title"
  : >"$log"
  for package in "${packages[@]}"; do
    env -C "$build/library/pkg/storage/$package" "$@" "$build/${package##*/}.test" \
      -test.v -test.timeout=20m -test.run="${RUN:-}" -test.skip="$skipped" >>"$log" 2>&1 || result=FAILED
  done
  passed=$(grep -ac '^--- PASS' "$log") || result=FAILED
  if [[ $result == FAILED ]]; then
    grep -avE '^ *(=== |--- PASS)' "$log"
    failed=1
  fi
  echo "$result: Kubernetes' storage library $title ($passed tests passed, $((SECONDS - started)) s)"
}

echo "Kubernetes: the storage library of $library"
copy_library
replace_testserver
# Optimising the library takes longer than its tests run.
go_compile -C "$build/library" test -vet=off -c -gcflags='k8s.io/...=-dwarf=false -N -l' -o "$build/" \
  "${packages[@]/#/./pkg/storage/}"
echo "compiled in $SECONDS s"

failed=0
if [[ ${GATEWAY:-} == 1 ]]; then
  run_tests 'on a gateway' FANOUT=1
else
  run_tests 'on a member' FANOUT=0
  run_tests 'on a fanout' FANOUT=1
  # Most older revisions are then packed, or below the window.
  run_tests 'on a fanout with a tiny window' FANOUT=1 WINDOW_BYTES=4KiB
fi
exit "$failed"
