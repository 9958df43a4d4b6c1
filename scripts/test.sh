#!/usr/bin/env bash
# Runs the tests, for the Makefile. docs/internals/testing.md describes the tiers.
# Usage: test.sh [PART…]
#   rust   `make test`: the Rust tests that need at most a real etcd
#   rest   what `make test-all` adds
#   some   the tests of the crate CRATE (default: the system tests) whose names contain ONLY
# The default is `rust rest`. ACCEPTANCE=1 runs the full counts, with fresh seeds.
set -euo pipefail
cd "$(dirname "$0")/.."
source scripts/test/steps.sh
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
reference=$target/reference
# See crates/features.
shared=(--locked -p tailwater-features)

is_acceptance() { [[ ${ACCEPTANCE:-} == 1 ]]; }
has_go() { command -v go >/dev/null; }

# A test that lacks one of the following programs reports that itself.
build_reference() { if has_go; then scripts/test/reference.sh "$reference"; fi; }
install_s3() {
  python3 -c 'import ensurepip, venv' 2>/dev/null || return 0
  tests/s3/install.sh "$target/s3" && mkdir -p "$reference" && ln -sf "$target/s3/bin/moto_server" "$reference/"
}
install_azurite() {
  command -v npm >/dev/null || return 0
  tests/azurite/install.sh "$target/azurite" && mkdir -p "$reference" &&
    ln -sf "$target/azurite/node_modules/.bin/azurite-blob" "$reference/"
}

build() {
  step 'build: etcd and the Go helpers' 150 build_reference
  step 'build: Rust' 600 cargo build --locked --workspace --bins --examples --tests
}

build_released() { step 'build: released programs' 900 tests/upgrade/build.sh "$reference"; }

# nextest PROFILE ARGUMENTS…
nextest() { cargo nextest run --cargo-quiet --profile "$@"; }

# in_memory COMMAND…: keeps the command's temporary files in memory, where there is room and TMPDIR isn't set. Dozens of
# servers would otherwise wait for each other's syncs. The suites about durability stay on the disk, in DISK_TMPDIR.
in_memory() {
  local free options
  if [[ -z ${TMPDIR:-} ]] && ! is_acceptance && read -r free options < <(findmnt -bno AVAIL,OPTIONS /dev/shm) &&
    ((free > 3 << 30)) && [[ $options != *noexec* ]]; then
    DISK_TMPDIR=/tmp TMPDIR=/dev/shm "$@"
  else
    "$@"
  fi
}

# nextest doesn't run the examples in documentation. Crates without a code block aren't read.
doctests() {
  local name packages=()
  for name in crates/* tests; do
    if grep -rqsE '^ *//[/!] +```' "$name/src" "$name/system/support"; then packages+=(-p "$(package_in "$name")"); fi
  done
  cargo test -q --doc "${shared[@]}" "${packages[@]}" | sed -E '/^(running 0 tests)?$|ok. 0 passed/d'
}

package_in() { sed -n '0,/^name/s/^name = "\(.*\)"/\1/p' "$1/Cargo.toml"; }

run_rust() {
  build
  if is_acceptance; then
    step 'install: S3 server' 0 install_s3
    step 'install: Azurite' 0 install_azurite
    build_released
    check 'test: Rust, full counts' 0 nextest acceptance --workspace
  else
    check 'test: Rust' 540 in_memory nextest default --workspace
  fi
  check 'test: examples in the documentation' 30 doctests
}

run_some() {
  local folder=crates/${CRATE:-tests} selection
  if [[ $folder == crates/tests ]]; then folder=tests; fi
  if [[ ! -f $folder/Cargo.toml ]]; then
    echo "CRATE=$CRATE is not a folder of crates/" >&2
    exit 2
  fi
  selection=("${shared[@]}" -p "$(package_in "$folder")" --tests)
  if [[ $folder == tests || $folder == crates/snapshot ]]; then step 'build: etcd and the Go helpers' 150 build_reference; fi
  if [[ $folder == tests ]]; then
    step 'build: Rust' 600 cargo build --locked --workspace --bins --examples --test system
  else
    step 'build: Rust' 600 cargo build "${selection[@]}"
  fi
  if [[ ${ONLY:-} == *disaster* ]]; then step 'install: S3 server' 90 install_s3; fi
  if [[ ${ONLY:-} == *azurite* ]]; then step 'install: Azurite' 120 install_azurite; fi
  local profile=default
  if is_acceptance; then profile=acceptance; fi
  check "test: $folder ${ONLY:-}" 360 in_memory nextest "$profile" "${selection[@]}" --ignore-default-filter --status-level pass -- ${ONLY:+"$ONLY"}
}

run_rest() {
  export TAILWATER_BIN=${TAILWATER:-$target/debug/tailwater} TARGET_DIR=$target
  if has_go; then export ETCD_BIN=${ETCD:-$reference/etcd} ETCDCTL=${ETCDCTL:-$reference/etcdctl}; fi
  if is_acceptance; then
    export FULL=1
    check 'test: limits of a release build' 0 cargo test --release -p tailwater --test serve -- --ignored
    check 'test: moves at full speed' 0 cargo test --release -p tailwater-tests --test system mirror::rounds
    check 'test: instruction counts' 0 scripts/instructions.sh
    check 'test: released items of the crates' 0 tests/upgrade/api.py
    check 'test: differential, through a gateway' 0 env GATEWAY=1 cargo nextest run --profile acceptance --workspace differential::
    check 'test: clients, through a gateway' 0 env GATEWAY=1 tests/clients/run.sh
    check 'test: Kubernetes, through a gateway' 0 env GATEWAY=1 FULL= tests/kubernetes/run.sh
    check 'test: chart' 0 tests/chart/run.sh
    check 'test: integrations' 0 tests/integrations/run.sh
  else
    # The page's limit of a second is for a release build.
    export SHORT=1 LOAD_MAX_MS=3000
    build
    build_released
    leave_kubernetes_unoptimised
    check 'test: upgrades' 30 nextest upgrade --workspace
  fi
  if has_go; then
    check 'build: Go suites' 270 go_compile -C tests list -export -test -deps -f '{{""}}' ./...
  fi
  beside 'test: clients' 180 tests/clients/run.sh
  beside 'test: deploy' 180 tests/deploy/run.sh
  beside 'test: Kubernetes' 180 tests/kubernetes/run.sh
  join_steps
  # This limits wall-clock time, so it runs alone.
  check 'test: browser' 60 tests/ui/run.sh
}

scripts/tool.sh cargo-nextest
if [[ -n ${TAILWATER_RELEASED:-} ]]; then export RELEASE_8AD819A=$TAILWATER_RELEASED; fi
if is_acceptance; then
  export PROPTEST_RNG_SEED=${PROPTEST_RNG_SEED:-$RANDOM$RANDOM}
  echo "Property tests ran with PROPTEST_RNG_SEED=$PROPTEST_RNG_SEED" >>"$TEST_REPORT"
  # The full counts measure too, so they take what users run.
  step 'build: release' 0 cargo build --release -p tailwater -p tailwater-bench
  export TAILWATER=${TAILWATER:-$target/release/tailwater} TAILWATER_BENCH=${TAILWATER_BENCH:-$target/release/tailwater-bench}
fi
(($#)) || set -- rust rest
for part; do
  case $part in
    rust) run_rust ;;
    rest) run_rest ;;
    some) run_some ;;
    *) echo "$0: $part is not rust, rest or some" >&2 && exit 2 ;;
  esac
done
