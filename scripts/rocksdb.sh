#!/usr/bin/env bash
# Compiles RocksDB once for all builds on this machine, from the sources that Cargo.lock names. The crate compiles 342 files
# one by one, for each profile and selection of packages, and most of that time goes into the same headers: a few units that
# include all files take less than a third of it.
#   scripts/rocksdb.sh             makes sure that it is there
#   scripts/rocksdb.sh variables   prints what makes cargo link it; nothing when it is not there, and cargo compiles its own
# With `release` as the last word, the library is the one for releases. The other one is smaller and optimised less, so it is
# compiled sooner; builds that take it are content with the release's if that is there already.
# MACHINE=aarch64 (or x86_64) does the same for the other machine type, with Debian's cross compiler for it.
set -euo pipefail
cd "$(dirname "$0")/.."

version=$(awk '/^name = "librocksdb-sys"/ { getline; gsub(/version = |"/, ""); print }' Cargo.lock)
machine=${MACHINE:-$(uname -m)}
# A library is for one machine type and one C library; a home directory may be shared by several systems.
system=$(. /etc/os-release 2>/dev/null && echo "${ID:-linux}${VERSION_ID:-}")
# The number grows with each change of how it is compiled.
release=${XDG_CACHE_HOME:-$HOME/.cache}/tailwater/rocksdb-$version-$system-$machine-2
quick=$release-quick
if [ "${!#}" = release ] || { [ -f "$release/librocksdb.a" ] && [ ! -f "$quick/librocksdb.a" ]; }; then
  out=$release level=-O2 minutes=10
else
  # xxHash demands inlining that GCC doesn't do at this level.
  out=$quick level='-Og -DXXH_NO_INLINE_HINTS' minutes=5
fi

case "$(uname -s) $machine" in
  'Linux x86_64') instructions=(-msse2) ;;
  # As RocksDB's Makefile has it: the code for these instructions runs only where the processor has them.
  'Linux aarch64') instructions=(-march=armv8-a+crc+crypto) ;;
  *) exit 0 ;;
esac
if [ "${1:-}" = variables ]; then
  [ ! -f "$out/librocksdb.a" ] || echo "ROCKSDB_STATIC=1 ROCKSDB_LIB_DIR='$out'"
  exit
fi
if [ -f "$out/librocksdb.a" ]; then exit 0; fi
debian=$machine-linux-gnu
if [ "$machine" != "$(uname -m)" ]; then
  export CXX=$debian-g++ AR=$debian-ar
elif [ "$out" = "$release" ] && command -v "$debian-g++" >/dev/null; then
  # A release is linked with Debian's libstdc++, which may be older than that of `c++`.
  export CXX=${CXX:-$debian-g++} AR=${AR:-ar}
else
  export CXX=${CXX:-c++} AR=${AR:-ar}
fi

# Where cargo has unpacked a crate of Cargo.lock.
crate() {
  cargo metadata --locked --format-version 1 --filter-platform "$(rustc -vV | sed -n 's/^host: //p')" | grep -o "\"manifest_path\":\"[^\"]*/$1-[0-9][^\"/]*/Cargo.toml\"" | head -1 | sed 's/.*:"//; s|/Cargo.toml"$||'
}
source=$(crate librocksdb-sys)
lz4=$(crate lz4-sys)/liblz4/lib
mkdir -p "$(dirname "$out")"
work=$(mktemp -d "$out.XXXXXX")
trap 'rm -rf "$work"' EXIT

# As the crate's build.rs has it.
flags=(-std=c++20 $level -w -fPIC -ffunction-sections -fdata-sections "${instructions[@]}" -include cstdint
  # Log lines and assertions name source files: by the same paths on every machine.
  "-ffile-prefix-map=$source=/librocksdb-sys" "-ffile-prefix-map=$lz4=/lz4" "-ffile-prefix-map=$work=/units"
  "-I$source/rocksdb/include" "-I$source/rocksdb" "-I$source" "-I$lz4"
  -DNDEBUG=1 -DLZ4=1 -DHAVE_ALIGNED_NEW -DHAVE_UINT128_EXTENSION -DOS_LINUX -DROCKSDB_PLATFORM_POSIX -DROCKSDB_LIB_IO_POSIX
  -DROCKSDB_SCHED_GETCPU_PRESENT -DROCKSDB_AUXV_GETAUXVAL_PRESENT -DROCKSDB_FALLOCATE_PRESENT -DROCKSDB_RANGESYNC_PRESENT)
sed 's/\\$//' "$source/rocksdb_lib_sources.txt" | awk 'NF && $1 != "util/build_version.cc" { print $1 }' >"$work/files"
free_gb=$(awk '/^MemAvailable/ { print int($2 / 1000000) }' /proc/meminfo)
units=4 unit_gb=2
if [ "$out" = "$quick" ]; then
  # Tailwater calls none of these, so the linker would drop them.
  unused='^(utilities/(backup|blob_db|persistent_cache|simulator_cache|transactions)/|test_util/transaction|tools/)'
  sed -i -E "/snapshot_checker/b; \\,$unused,d" "$work/files"
  # Each unit compiles its own copy of the templates, so fewer take less time, but more memory.
  if [ "$free_gb" -ge 8 ]; then units=2 unit_gb=3; fi
fi
for unit in $(seq "$units"); do
  split -n "l/$unit/$units" "$work/files" | sed "s|.*|#include \"$source/rocksdb/&\"|" >"$work/$unit.cc"
done
units=$((units + 1))
cp "$source/build_version.cc" "$work/$units.cc"

free=$((free_gb / unit_gb))
jobs=$(nproc)
if [ "$free" -lt "$jobs" ]; then jobs=$((free > 0 ? free : 1)); fi
echo "compiling RocksDB for $machine, once on this machine: about $minutes minutes of one processor, $jobs at a time ..." >&2
printf '"%s"\n' "${flags[@]}" >"$work/flags"
compile='"$CXX" "@$0/flags" "-frandom-seed=$2" -c "$0/$2.cc" -o "$0/$2.o" && echo "  $2 of $1 is compiled" >&2'
if ! seq "$units" | xargs -P "$jobs" -n 1 sh -c "$compile" "$work" "$units"; then
  echo "RocksDB can't be compiled in units here." >&2
  exit 1
fi
"$AR" crsD "$work/librocksdb.a" "$work"/*.o
rm "$work"/*.o "$work"/*.cc "$work/files" "$work/flags"
# Another build may have been faster.
mv -T "$work" "$out" 2>/dev/null || [ -f "$out/librocksdb.a" ]
chmod 755 "$out"
