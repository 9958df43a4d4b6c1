#!/usr/bin/env bash
# Every suite: Rust's, then the clients that nobody here wrote. What can't run on this machine is named at the end;
# with CI=true that is a failure. ACCEPTANCE=1 runs the full counts.
set -euo pipefail
cd "$(dirname "$0")/.."
target=${CARGO_TARGET_DIR:-$PWD/target}
left_out=()
if [ "${ACCEPTANCE:-}" = 1 ]; then
  export DIFF_SEEDS=${DIFF_SEEDS:-50} DIFF_OPS=${DIFF_OPS:-2000}
fi
output=$(mktemp -t tailwater-test.XXXXXX)
trap 'rm -f "$output"' EXIT

if command -v go >/dev/null; then
  tests/etcd/build.sh "$target/reference"
  export ETCD=${ETCD:-$target/reference/etcd} ETCDCTL=${ETCDCTL:-$target/reference/etcdctl}
  export ETCDUTL=${ETCDUTL:-$target/reference/etcdutl}
else
  left_out+=("the comparison with a real etcd (Go is not installed)")
fi

# Without it, the tests that need it say so.
if python3 -c 'import ensurepip, venv' 2>/dev/null; then
  tests/s3/install.sh "$target/s3"
  export MOTO_SERVER=${MOTO_SERVER:-$target/s3/bin/moto_server}
fi

# Of all targets, as the tests below want it: another selection would compile RocksDB a second time.
cargo build --workspace --all-targets
if [ "${ACCEPTANCE:-}" = 1 ]; then
  # The full counts measure too, so they take what users run.
  cargo build --release -p tailwater -p tailwater-bench
  export TAILWATER=${TAILWATER:-$target/release/tailwater} TAILWATER_BENCH=${TAILWATER_BENCH:-$target/release/tailwater-bench}
fi
export TAILWATER=${TAILWATER:-$target/debug/tailwater}

# The test of upgrades runs the first release too. It does nothing where the history isn't there that this is built from.
if [ -z "${TAILWATER_RELEASED:-}" ]; then
  TAILWATER_RELEASED=$(tests/upgrade/build.sh "$target/released") || [ $? = 3 ]
  export TAILWATER_RELEASED
fi

# Runs a suite, and notes what it says that it left out.
suite() {
  "$@" 2>&1 | tee "$output"
  while IFS= read -r line; do left_out+=("${line#LEFT OUT: }"); done < <(grep -h '^LEFT OUT: ' "$output" | sort -u || true)
}

suite cargo test --workspace --no-fail-fast
# These leave out by themselves what they have no tools for.
export TAILWATER_BIN=$TAILWATER ETCD_BIN=${ETCD:-} TARGET_DIR=$target
suite tests/clients/run.sh
suite tests/deploy/run.sh
if [ "${ACCEPTANCE:-}" = 1 ]; then
  suite cargo test --release -p tailwater --test serve -- --ignored
  suite cargo test --release -p tailwater-tests --test mirror rounds
  suite tests/ui/run.sh
  suite env FULL=1 tests/kubernetes/run.sh
  suite tests/integrations/run.sh
  suite scripts/instructions.sh
else
  # A second is for a release build on a machine that has time.
  suite env LOAD_MAX_MS=3000 tests/ui/run.sh
  suite env SHORT=1 tests/kubernetes/run.sh
fi

if [ ${#left_out[@]} -gt 0 ]; then
  printf '\nLeft out on this machine:\n'
  printf '  - %s\n' "${left_out[@]}"
  if [ "${CI:-}" = true ]; then
    echo 'CI=true: nothing may be left out.' >&2
    exit 1
  fi
fi
echo 'make test: all suites that ran passed'
