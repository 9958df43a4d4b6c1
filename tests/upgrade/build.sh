#!/usr/bin/env bash
# Builds each program of releases.txt that OUTDIR lacks from this repository's history, as OUTDIR/release-COMMIT. A
# release whose commit isn't there is not built, and its test reports that it was skipped.
# Usage: build.sh OUTDIR
set -euo pipefail

out=$(realpath -m "${1:?usage: build.sh OUTDIR}")
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
mapfile -t releases < <(awk '/^[^#]/ { print $2 }' tests/upgrade/releases.txt)
# The first release has no profile of this name.
profile=('inherits="release"' opt-level=1 debug=false 'lto="off"')

for release in "${releases[@]}"; do
    program=$out/release-${release::7}
    if [[ -x $program ]]; then continue; fi
    if ! git cat-file -e "$release^{commit}" 2>/dev/null; then
        echo "the release ${release::7} can't be built: its commit isn't here (a shallow clone, or sources without .git)" >&2
        continue
    fi
    echo "building the release ${release::7}, once: up to 8 minutes on two cores ..." >&2
    rm -rf "$out/source"
    mkdir -p "$out/source"
    # The releases share their compiled dependencies. New file times tell cargo that the rest has changed.
    git archive "$release" | tar -x --touch -C "$out/source"
    (
        cd "$out/source/crates/server"
        CARGO_TARGET_DIR=$out/target cargo build --locked --profile quick "${profile[@]/#/--config=profile.quick.}"
    )
    mv "$out/target/quick/tailwater" "$program"
done
rm -rf "$out/source" "$out/target"
