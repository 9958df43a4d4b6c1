#!/usr/bin/env bash
# Whether deploy/ works: the chart, kustomize, kubeadm's files, units, rules and dashboards are read by those who would read
# them, and what they start is started; the image's root filesystem is made and tried.
#   TAILWATER_BIN   server binary to start
#   TARGET_DIR      where the test is built (default: target)
#   VALUES          more values for each rendering of the chart, as NAME=VALUE with spaces between them
# What can't run here is named by a line "LEFT OUT: …"; with TEST_NO_SKIPS=1 that is a failure.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
root=$(cd "$here/../.." && pwd)
source "$root/scripts/test/common.sh"
forget_settings
binary=$(realpath "${TAILWATER_BIN:?set TAILWATER_BIN}")
build=${TARGET_DIR:-$root/target}/deploy
mkdir -p "$build"
build=$(cd "$build" && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
failed=0

echo '== the root filesystem'
if [ "$(id -u)" = 0 ] || unshare --user --map-root-user true 2>/dev/null; then
  # As the Dockerfile does it.
  strip --strip-debug -o "$work/tailwater" "$binary"
  "$root/deploy/rootfs.sh" make "$work/tailwater" "$work/rootfs"
  "$root/deploy/rootfs.sh" try "$work/rootfs"
else
  left_out "the image's root filesystem (it takes root or user namespaces)" || failed=1
fi

echo '== the files of a release'
if command -v dpkg-deb >/dev/null && [ "$(id -u)" = 0 ]; then
  # As scripts/dist.sh packs them, around the program that is there.
  mkdir "$work/link"
  debian_cxx=$(uname -m)-linux-gnu-g++
  ln -s "$("$debian_cxx" -print-file-name=libstdc++.a)" "$("$debian_cxx" -print-file-name=libc.a)" "$work/link/"
  SOURCE_DATE_EPOCH=0 DIST_GZIP_LEVEL=1 PYTHONDONTWRITEBYTECODE=1 \
    "$root/scripts/dist/pack.py" "$(dpkg --print-architecture)" "$work/tailwater" "$work/link" "$work/dist"
  (cd "$work/dist" && sha256sum -- * >SHA256SUMS)
  "$root/scripts/dist-try.sh" "$work/dist"
else
  left_out 'the files of a release (they are packed on Debian, and tried by root)' || failed=1
fi

echo '== the units and the package'
if missing=$("$here/units/machine.sh" --check); then
  TAILWATER_BIN=$binary PYTHONDONTWRITEBYTECODE=1 python3 "$here/units/test_units.py" || failed=1
else
  left_out "the units under systemd (they need $missing)" || failed=1
fi

echo '== deploy'
if command -v go >/dev/null; then
  cd "$here"
  go_compile test -vet=off -c -o "$build/deploy.test" .
  TAILWATER_BIN=$binary "$build/deploy.test" -test.timeout 10m || failed=1
else
  left_out "deploy (Go is not installed)" || failed=1
fi
exit "$failed"
