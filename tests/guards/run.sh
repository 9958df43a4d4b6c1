#!/usr/bin/env bash
# Checks that every node refuses what its members refuse. README.md describes the table.
# Usage: run.sh [PATTERN]   only the tests and rows that match, as for `go test -run`
#   TAILWATER_BIN   server binary to start
#   TARGET_DIR      where the test is built (default: target)
# What can't run here is named by a line "LEFT OUT: …"; with TEST_NO_SKIPS=1 that is a failure.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
root=$(cd "$here/../.." && pwd)
source "$root/scripts/test/common.sh"
forget_settings
TAILWATER_BIN=$(realpath "${TAILWATER_BIN:?set TAILWATER_BIN}")
TARGET_DIR=$(realpath -m "${TARGET_DIR:-$root/target}")
export TAILWATER_BIN

if ! command -v go >/dev/null; then
  left_out 'the table of guards (Go is not installed)'
  exit
fi
mkdir -p "$TARGET_DIR/guards"
cd "$here"
go_compile test -vet=off -c -o "$TARGET_DIR/guards/guards.test" .
# The clusters mostly wait, so more of them run at once than a small machine has cores.
exec "$TARGET_DIR/guards/guards.test" -test.v -test.parallel 4 -test.timeout 20m -test.run "${1:-}"
