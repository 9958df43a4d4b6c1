#!/usr/bin/env bash
# Builds the last release of releases.txt from this repository's history, as OUTDIR/release-COMMIT, unless that exists.
# If its commit isn't there, nothing is built, and the tests report that they were skipped.
# Usage: build.sh OUTDIR
set -euo pipefail

out=$(realpath -m "${1:?usage: build.sh OUTDIR}")
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
read -r version commit < <(tail -n 1 tests/upgrade/releases.txt)
program=$out/release-${commit::7}

if [[ -x $program ]]; then exit; fi
if ! git cat-file -e "$commit^{commit}" 2>/dev/null; then
    echo "the release $version can't be built: its commit isn't here (a shallow clone, or sources without .git)" >&2
    exit
fi
echo "building the release $version, once: up to 8 minutes on two cores ..." >&2
rm -rf "$out/source"
mkdir -p "$out/source"
git archive "$commit" | tar -x --touch -C "$out/source"
(
    cd "$out/source/crates/server"
    CARGO_TARGET_DIR=$out/target cargo build --locked --profile quick
)
mv "$out/target/quick/tailwater" "$program"
rm -rf "$out/source" "$out/target"
