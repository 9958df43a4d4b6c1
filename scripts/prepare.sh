#!/usr/bin/env bash
# Makes sure that what a build needs is on the machine: says what is missing, installs it where it may, and otherwise says how
# to install it. Quiet when nothing is missing.
#   scripts/prepare.sh           for the build
#   scripts/prepare.sh quick     for `make run`, whose build it begins while RocksDB is compiled
#   scripts/prepare.sh release   for the build of a release
#   scripts/prepare.sh lint      for the build and `make lint`
#   scripts/prepare.sh nextest   for the build and `make test`
#   scripts/prepare.sh test      for the build and the Rust tests that compare with etcd
#   scripts/prepare.sh all       also for `make test-all`, which runs clients of other languages and a browser
set -euo pipefail
cd "$(dirname "$0")/.."

# The oldest Rust that compiles this version.
rust=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
export PATH=$HOME/.cache/tailwater/go/bin:$HOME/.cargo/bin:$PATH

has() { command -v "$1" >/dev/null; }

# at_least VERSION WANTED
at_least() { [ -n "$1" ] && [ "$(printf '%s\n' "$1" "$2" | sort -V | head -1)" = "$2" ]; }

# The version that apt would install, without what the distribution adds.
candidate() { apt-cache policy "$1" 2>/dev/null | sed -n 's/^  Candidate: \([0-9.]*\).*/\1/p'; }

# The version of libclang that apt-get would install, or that is there.
clang_version() { apt-cache depends libclang1 2>/dev/null | sed -n 's/.*Depends: libclang1-\([0-9]*\).*/\1/p'; }

# The bindings of RocksDB are generated with libclang, which reads its own header files.
has_clang() {
  if [ -n "${LIBCLANG_PATH:-}" ]; then return; fi
  local root
  for root in /usr/lib/llvm-*/lib /usr/lib64 /usr/lib; do
    if compgen -G "$root/libclang*.so*" >/dev/null && compgen -G "$root/clang/*/include/stddef.h" >/dev/null; then return; fi
  done
  # Fedora keeps the library in lib64 and its headers in lib.
  compgen -G '/usr/lib64/libclang*.so*' >/dev/null && compgen -G '/usr/lib/clang/*/include/stddef.h' >/dev/null
}

# Asks for a password at a terminal only.
as_root() {
  if [ "$(id -u)" = 0 ]; then "$@"; elif [ -t 0 ]; then sudo "$@"; else sudo -n "$@"; fi
}

installs() { has apt-get && { [ "$(id -u)" = 0 ] || { has sudo && { [ -t 0 ] || sudo -n true 2>/dev/null; }; }; }; }

# What cargo says of itself in this directory: rustup follows rust-toolchain.toml here.
cargo_version() { cargo --version 2>/dev/null | awk '{ print $2 }'; }

install_packages() {
  echo "installing $* ..." >&2
  as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$@" >/dev/null
}

packages=()
needs() { packages+=("$@"); }

has c++ || needs g++
# raft-rs compiles its .proto files with protoc.
has protoc || needs protobuf-compiler
# Without curl, scripts/tool.sh would have to compile cargo-nextest.
if [ "${1:-}" = nextest ] && ! has curl && installs; then needs curl ca-certificates; fi

if installs && { [ ${#packages[@]} -gt 0 ] || ! has_clang || ! at_least "$(cargo_version)" "$rust"; }; then
  echo 'looking for packages ...' >&2
  as_root apt-get update -qq >/dev/null
fi
has_clang || needs libclang1 "libclang-common-$(clang_version)-dev"

# A compiler that is there comes first, then the distribution's, which takes seconds, then rustup's.
from_rustup=false
if ! at_least "$(cargo_version)" "$rust"; then
  if has rustup; then
    from_rustup=true
  elif installs && at_least "$(candidate cargo-web)" "$rust"; then
    needs cargo-web
  elif installs && at_least "$(candidate cargo)" "$rust"; then
    needs cargo
  elif installs && [ -n "$(candidate rustup)" ]; then
    from_rustup=true
    needs rustup
  else
    from_rustup=true
    has curl || needs curl ca-certificates
  fi
fi

if [ ${#packages[@]} -gt 0 ]; then
  if ! installs; then
    echo "tailwater needs these packages (Debian names) to build: ${packages[*]}. Install them and run make again." >&2
    exit 1
  fi
  install_packages "${packages[@]}"
fi

if $from_rustup; then
  echo "installing Rust with rustup, for this user ..." >&2
  if has rustup; then
    rustup toolchain install
  else
    curl --proto '=https' --tlsv1.2 -sSf https://sh.rustup.rs | RUSTUP_INIT_SKIP_PATH_CHECK=yes sh -s -- -y -q --profile minimal --no-modify-path --default-toolchain none
    rustup toolchain install
  fi
fi
if ! at_least "$(cargo_version)" "$rust"; then
  found=$(cargo_version)
  echo "tailwater needs Rust $rust or later, and finds ${found:-none}. Install it with rustup (https://rustup.rs) and run make again." >&2
  exit 1
fi

# RocksDB's few units leave cores idle, so cargo meanwhile compiles the half of the crates that doesn't need it.
if [ "${1:-}" = quick ] && [ -z "${ROCKSDB_LIB_DIR:-}$(scripts/rocksdb.sh variables)" ]; then
  cargo build --locked -p tailwater-bench -p tailwater-features --bins &
  # Ctrl-C doesn't reach a job in the background.
  trap 'jobs -pr | xargs -r kill' EXIT
fi
if [ -z "${ROCKSDB_LIB_DIR:-}" ] && ! scripts/rocksdb.sh "${1:-}"; then
  echo 'cargo compiles RocksDB file by file, which takes 20 to 40 minutes on two cores.' >&2
fi
wait
case ${1:-} in lint | test | all) ;; *) exit 0 ;; esac

# A suite whose tool is missing is left out, and the end of the tests says so.
tools=()
go_version() { go env GOVERSION 2>/dev/null | sed 's/^go//'; }
# Since 1.21 Go gets the version that a module asks for by itself.
has_go() { at_least "$(go_version)" 1.21; }
has curl || tools+=(curl ca-certificates)
# scripts/go.sh unpacks with it.
has_go || has python3 || tools+=(python3)
if [ "$1" = lint ]; then
  has shellcheck || tools+=(shellcheck)
  # rustup installs these with the compiler, and Debian doesn't.
  if ! has cargo-fmt || ! has cargo-clippy; then
    if dpkg -s cargo-web >/dev/null 2>&1; then tools+=(rustfmt-web rust-web-clippy); else tools+=(rustfmt rust-clippy); fi
  fi
fi
if [ "$1" != test ]; then python3 -c 'import ensurepip, venv' 2>/dev/null || tools+=(python3-venv); fi
if [ "$1" = all ]; then
  has node && has npm || tools+=(nodejs npm)
  has chromium || has google-chrome || tools+=(chromium fonts-dejavu-core)
  # The manual makes its certificates with it.
  has openssl || tools+=(openssl)
  has nghttp || tools+=(nghttp2-client)
  has valgrind || tools+=(valgrind)
  # A release's files are tried in a network of their own.
  has ip || tools+=(iproute2)
  # Cuts the links between nodes. Debian keeps it out of the PATH of other users than root.
  has nft || has /usr/sbin/nft || tools+=(nftables)
  # Delays the syncs of an etcd, to which clients of members with a sick disk are compared.
  has strace || tools+=(strace)
  # The units and the package are tried under a real one, in namespaces.
  has systemctl || tools+=(systemd)
fi
if [ ${#tools[@]} -gt 0 ]; then
  if installs; then
    as_root apt-get update -qq >/dev/null
    install_packages "${tools[@]}"
  else
    echo "Some tests will be left out without these packages (Debian names): ${tools[*]}" >&2
  fi
fi
has_go || scripts/go.sh || echo 'Tests that need Go will be left out; get it from https://go.dev/dl.' >&2
