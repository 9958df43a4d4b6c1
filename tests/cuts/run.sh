#!/usr/bin/env bash
# Cuts the links between running nodes, and checks that each client is served or told. README.md has the options.
# Usage: run.sh [PATTERN]   only the tests and rows that match, as for `go test -run`
#   TAILWATER_BIN   server binary to start
#   TARGET_DIR      where the test is built, and where reference/ has the releases (default: target)
#   FULL=1          the long form
# What can't run here is named by a line "LEFT OUT: …"; with TEST_NO_SKIPS=1 that is a failure.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
root=$(cd "$here/../.." && pwd)
source "$root/scripts/test/common.sh"
forget_settings
TAILWATER_BIN=$(realpath "${TAILWATER_BIN:?set TAILWATER_BIN}")
TARGET_DIR=$(realpath -m "${TARGET_DIR:-$root/target}")
# Debian keeps nft out of the PATH of other users than root.
export TAILWATER_BIN TARGET_DIR PATH=$PATH:/usr/sbin:/sbin

if ! command -v go >/dev/null; then
  left_out 'cut links (Go is not installed)'
  exit
fi
mkdir -p "$TARGET_DIR/cuts"
cd "$here"
go_compile test -vet=off -c -o "$TARGET_DIR/cuts/cuts.test" .
exec "$TARGET_DIR/cuts/cuts.test" -test.v -test.timeout 2h -test.run "${1:-}"
