#!/usr/bin/env bash
# Runs the tests, for the Makefile. docs/internals/testing.md describes the tiers.
# Usage: test.sh [PART…]
#   quick  `make test`: the tests that the default filter of .config/nextest.toml selects
#   rest   `make test-rest`: all others
#   some   the tests of the crate CRATE (default: the system tests) whose names contain ONLY
# The default is `quick rest`. ACCEPTANCE=1 runs the full counts, with fresh seeds.
set -euo pipefail
cd "$(dirname "$0")/.."
source scripts/test/steps.sh
source scripts/test/packaged.sh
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
  tests/install/s3/install.sh "$target/s3" && mkdir -p "$reference" && ln -sf "$target/s3/bin/moto_server" "$reference/"
}
install_azurite() {
  command -v npm >/dev/null || return 0
  tests/install/azurite/install.sh "$target/azurite" && mkdir -p "$reference" &&
    ln -sf "$target/azurite/node_modules/.bin/azurite-blob" "$reference/"
}
install_kubernetes() {
  local programs
  command -v micromamba >/dev/null || return 0
  programs=$(packaged_kubernetes) && mkdir -p "$reference" && ln -sf "$programs"/{kube-apiserver,kubectl} "$reference/"
}

# The full counts measure too, so they take what users run.
use_release_build() {
  step 'build: release' 0 cargo build --release -p tailwater -p tailwater-bench
  export TAILWATER=${TAILWATER:-$target/release/tailwater} TAILWATER_BENCH=${TAILWATER_BENCH:-$target/release/tailwater-bench}
}

# Fails if a call fails or its count differs from etcd's, but never for a timing.
compare_features() {
  make bench-tools && "$TAILWATER_BENCH" features --pin --tailwater "$TAILWATER" --etcd "$target/bench-reference/etcd"
}

build_released() { step 'build: the last release' 600 tests/upgrade/build.sh "$reference"; }

# nextest ARGUMENTS…: runs Rust tests, and then prints the seconds of each suite.
nextest() {
  local profile=default status=0
  if is_acceptance; then profile=acceptance; fi
  # nextest keeps its reports here, whatever CARGO_TARGET_DIR says.
  local report=target/nextest/$profile/junit.xml
  rm -f "$report"
  in_memory cargo nextest run --cargo-quiet --profile "$profile" "$@" || status=$?
  if [[ -f $report ]]; then awk -f scripts/test/suites.awk "$report"; fi
  return "$status"
}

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

run_quick() {
  # The filter leaves out the same packages.
  local selection=(--locked --workspace --tests --exclude=tailwater-{bench,micro,tests})
  step 'build: the tests of the crates' 600 cargo build "${selection[@]}"
  check 'test: Rust, quick' 150 nextest "${selection[@]}"
}

run_some() {
  local folder=crates/${CRATE:-tests} selection names
  if [[ $folder == crates/tests ]]; then folder=tests; fi
  if [[ ! -f $folder/Cargo.toml ]]; then
    echo "CRATE=$CRATE is not a folder of crates/" >&2
    exit 2
  fi
  selection=("${shared[@]}" -p "$(package_in "$folder")" --tests)
  if [[ $folder == tests || $folder == crates/snapshot ]]; then step 'build: etcd and the Go helpers' 150 build_reference; fi
  if [[ $folder == tests ]]; then
    step 'build: Rust' 600 cargo build --locked --workspace --bins --examples --test system
    if is_acceptance; then use_release_build; fi
  else
    step 'build: Rust' 600 cargo build "${selection[@]}"
  fi
  selection+=(--ignore-default-filter -- ${ONLY:+"$ONLY"})
  if [[ $folder == tests ]]; then
    names=$(cargo nextest list --cargo-quiet "${selection[@]}")
    if [[ $names == *cluster::disaster::* ]]; then step 'install: S3 server' 90 install_s3; fi
    if [[ $names == *_in_azurite* ]]; then step 'install: Azurite' 120 install_azurite; fi
    if [[ $names == *_with_kubernetes* ]]; then step 'install: Kubernetes' 120 install_kubernetes; fi
    if [[ $names == *' upgrade::'* ]]; then build_released; fi
  fi
  check "test: $folder ${ONLY:-}" 360 nextest --status-level pass "${selection[@]}"
}

run_rest_of_rust() {
  local filter='not default()'
  step 'build: etcd and the Go helpers' 150 build_reference
  step 'build: Rust' 600 cargo build --locked --workspace --bins --examples --tests
  step 'install: S3 server' 90 install_s3
  build_released
  if is_acceptance; then
    use_release_build
    step 'install: Azurite' 0 install_azurite
    step 'install: Kubernetes' 0 install_kubernetes
  else
    # Azurite takes over a minute to install, and Kubernetes needs micromamba.
    filter+=' and not test(/_(in_azurite|with_kubernetes)$/)'
  fi
  check 'test: Rust, the rest' 1080 nextest --workspace --ignore-default-filter -E "$filter"
  check 'test: examples in the documentation' 30 doctests
}

run_rest() {
  run_rest_of_rust
  export TAILWATER_BIN=${TAILWATER:-$target/debug/tailwater} TARGET_DIR=$target
  if has_go; then export ETCD_BIN=${ETCD:-$reference/etcd} ETCDCTL=${ETCDCTL:-$reference/etcdctl}; fi
  if is_acceptance; then
    export FULL=1
    check 'test: limits of a release build' 0 cargo test --release -p tailwater --test serve -- --ignored
    check 'test: moves at full speed' 0 cargo test --release -p tailwater-tests --test system mirror::rounds
    check 'test: instruction counts' 0 scripts/instructions.sh
    check 'test: every feature beside etcd' 0 compare_features
    check "test: the client's API" 0 tests/upgrade/client.sh
    check 'test: differential, through a gateway' 0 \
      env GATEWAY=1 cargo nextest run --profile acceptance --workspace --ignore-default-filter differential::
    check 'test: clients, through a gateway' 0 env GATEWAY=1 tests/clients/run.sh
    check 'test: Kubernetes, through a gateway' 0 env GATEWAY=1 FULL= tests/kubernetes/run.sh
    check 'test: machines' 0 tests/machines/run.sh
    check 'test: chart' 0 tests/chart/run.sh
    check 'test: integrations' 0 tests/integrations/run.sh
  else
    # The page's limit of a second is for a release build.
    export SHORT=1 LOAD_MAX_MS=3000
    leave_kubernetes_unoptimised
  fi
  if has_go; then
    check 'build: Go suites' 270 go_compile -C tests list -export -test -deps -f '{{""}}' ./...
  fi
  beside 'test: clients' 180 tests/clients/run.sh
  beside 'test: deploy' 180 tests/deploy/run.sh
  beside 'test: Kubernetes' 180 tests/kubernetes/run.sh
  join_steps
  # It shares the Python packages of the clients, so it runs after them.
  check 'test: HTTP/2 beside etcd' 90 tests/http2/run.sh
  # These limit wall-clock time, so each runs alone.
  check 'test: cut links' 240 in_memory tests/cuts/run.sh
  check 'test: guards' 90 in_memory tests/guards/run.sh
  check 'test: browser' 60 tests/ui/run.sh
}

scripts/tool.sh cargo-nextest
if is_acceptance; then
  export PROPTEST_RNG_SEED=${PROPTEST_RNG_SEED:-$RANDOM$RANDOM}
  echo "Property tests ran with PROPTEST_RNG_SEED=$PROPTEST_RNG_SEED" >>"$TEST_REPORT"
fi
(($#)) || set -- quick rest
if [[ $* == quick ]]; then closing_line="These were the quick tests. 'make test-all' runs every suite, and compares with etcd."; fi
for part; do
  case $part in
    quick) run_quick ;;
    rest) run_rest ;;
    some) run_some ;;
    *) echo "$0: $part is not quick, rest or some" >&2 && exit 2 ;;
  esac
done
