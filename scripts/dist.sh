#!/usr/bin/env bash
# Makes the files of a release in $CARGO_TARGET_DIR/dist: for each architecture an archive, a Debian package, an image, a
# list of what is linked and the compiler's profile, then their checksums. Times, paths and names of this machine stay out of them.
#   scripts/dist.sh [amd64] [arm64]   both when none is named
# PGO=0 builds without a profile. PROFILES may name a directory with the profiles of a release, to build that release again.
set -euo pipefail
cd "$(dirname "$0")/.."
CARGO_TARGET_DIR=$(realpath -m "${CARGO_TARGET_DIR:-target}")
export CARGO_TARGET_DIR
# All files are as old as the commit.
SOURCE_DATE_EPOCH=$(git log -1 --format=%ct)
export SOURCE_DATE_EPOCH PYTHONDONTWRITEBYTECODE=1
if [ -n "$(git status --porcelain)" ]; then
  echo "careful: these files won't be those of commit $(git rev-parse --short=12 HEAD), since the work tree has changes" >&2
fi

if [ $# = 0 ]; then set -- amd64 arm64; fi
version=$(sed -n '/^\[workspace.package\]/,/^$/s/^version = "\(.*\)"/\1/p' Cargo.toml)
profile_name() { echo "tailwater-$version-linux-$1.profdata.gz"; }
profiles=$(mktemp -d)
trap 'rm -rf "$profiles"' EXIT

# A build takes long, so look for all that is needed first. The manual's links must not depend on who builds it.
SOURCE_URL='' make --no-print-directory docs
for architecture in "$@"; do
  case $architecture in
    amd64) machine=x86_64 ;;
    arm64) machine=aarch64 ;;
    *) echo "there is no release for '$architecture': choose amd64 or arm64" >&2; exit 2 ;;
  esac
  if ! command -v "$machine-linux-gnu-g++" >/dev/null; then
    echo "compiling for $architecture takes $machine-linux-gnu-g++: on Debian the package g++-${machine/_/-}-linux-gnu." \
      'To leave it out, name the other architecture in ARCHITECTURES.' >&2
    exit 1
  fi
  if [ -n "${PROFILES:-}" ]; then
    gzip --decompress --stdout -- "$PROFILES/$(profile_name "$architecture")" >"$profiles/$architecture"
  fi
done

out=$CARGO_TARGET_DIR/dist
rm -rf "$out"
mkdir -p "$out"
for architecture in "$@"; do
  work=$CARGO_TARGET_DIR/dist-$architecture
  PROFILE=${PROFILES:+$profiles/$architecture} scripts/dist/build.sh "$architecture" "$work"
  scripts/dist/pack.py "$architecture" "$work/tailwater" "$work/link" "$out" "$CARGO_TARGET_DIR/manual"
  if [ -f "$work/tailwater.profdata" ]; then
    gzip --no-name --stdout "$work/tailwater.profdata" >"$out/$(profile_name "$architecture")"
  fi
done
cd "$out"
sha256sum -- * >SHA256SUMS
ls -lh "$out"
