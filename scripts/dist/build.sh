#!/usr/bin/env bash
# Compiles the program of a release. glibc is linked into it, so it runs on every Linux of its machine type; and it comes out
# the same from one commit in any directory, given the same compilers and the same profile.
#   scripts/dist/build.sh amd64|arm64 DIRECTORY   writes the program there, and to DIRECTORY/link what it is linked with
# It is built with profile-guided optimisation, unless PGO is 0. PROFILE may name the profile of an earlier build of this
# commit; without it, this machine trains the program. The profile is written to DIRECTORY too.
# LIBC_ROOT may name a directory with an unpacked libc6-dev of the other machine type, where that package isn't installed.
set -euo pipefail
cd "$(dirname "$0")/../.."
case ${1:-} in
  amd64) machine=x86_64 ;;
  arm64) machine=aarch64 ;;
  *) sed -n '4s/^# *//p' "$0" >&2; exit 2 ;;
esac
out=$(realpath -m "$2")
target=$machine-unknown-linux-gnu
tools=$machine-linux-gnu
CARGO_TARGET_DIR=$(realpath -m "${CARGO_TARGET_DIR:-target}")
export CARGO_TARGET_DIR DIST_SOURCE=$PWD DIST_LINK=$out/link DIST_TARGET_ALIAS=/target

if [ ! -d "$(rustc --print sysroot)/lib/rustlib/$target" ]; then
  rustup target add "$target"
fi
MACHINE=$machine scripts/rocksdb.sh release
unset ROCKSDB_LIB_DIR
eval "export $(MACHINE=$machine scripts/rocksdb.sh variables release)"
: "${ROCKSDB_LIB_DIR:?}"

# What the linker looks at first. Beside libstdc++.so it would never take libstdc++.a.
rm -rf "$out"
mkdir -p "$DIST_LINK"
ln -s "$("$tools-g++" -print-file-name=libstdc++.a)" "$DIST_LINK/"
# libc6-dev gets security updates. What a cross compiler brings is older, and taken where there is nothing else.
libc=/usr/lib/$tools
if [ "$machine" != "$(uname -m)" ]; then libc=${LIBC_ROOT:-}$libc; fi
if [ ! -e "$libc/libc.a" ]; then
  libc=$(dirname "$("$tools-gcc" -print-file-name=libc.a)")
  echo "careful: $libc/libc.a gets no security updates; install libc6-dev:$1, or name its directory by LIBC_ROOT" >&2
fi
ln -s "$libc"/*crt*.o "$libc"/lib{c,m,dl,pthread,rt,util}.a "$DIST_LINK/"
"$tools-gcc" -O2 -c scripts/dist/names.c -o "$DIST_LINK/names.o"

variable=${target//-/_}
export "CARGO_TARGET_${variable^^}_LINKER=$tools-gcc" "CC_$variable=$tools-gcc" "AR_$variable=$tools-ar"
# RocksDB's header is read for the machine type that the program is for.
export "BINDGEN_EXTRA_CLANG_ARGS_$variable=-I/usr/$tools/include -I/usr/include/$tools"
# Nobody's own flags. A static program can't look for getrandom() when it runs, so it is told that there is one; else it
# would read /dev/urandom.
CARGO_ENCODED_RUSTFLAGS=$(printf '%s\037%s\037%s' -Ctarget-feature=+crt-static --cfg 'getrandom_backend="linux_getrandom"')
export CARGO_ENCODED_RUSTFLAGS CARGO_PROFILE_RELEASE_DEBUG=0 CARGO_INCREMENTAL=0
export RUSTC_WRAPPER=$PWD/scripts/dist/rustc.sh
# Cargo would hash the path of the wrapper in .cargo/config.toml into each symbol, and a profile finds functions by those.
export RUSTC_WORKSPACE_WRAPPER=
unset RUSTFLAGS CFLAGS CXXFLAGS TAILWATER_COMMIT
built=$CARGO_TARGET_DIR/$target/release
if [ "${PGO:-1}" != 0 ] && { [ -n "${PROFILE:-}" ] || [ "$machine" = "$(uname -m)" ]; }; then
  scripts/pgo.py "$target" ${PROFILE:+"$PROFILE"}
  cp "$built/tailwater.profdata" "$out/"
else
  if [ "${PGO:-1}" != 0 ]; then echo "careful: $1 is built without PGO, since this machine can't run its training" >&2; fi
  cargo build --release --locked -p tailwater --target "$target"
fi

program=$out/tailwater
"$tools-strip" --strip-debug -o "$program" "$built/tailwater"
if "$tools-readelf" --dynamic --program-headers "$program" | grep -E 'NEEDED|INTERP'; then
  echo "$program needs libraries of the machine that it runs on" >&2
  exit 1
fi
