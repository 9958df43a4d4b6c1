#!/usr/bin/env bash
# Installs Azurite, Microsoft's emulator of Azure Storage, as OUTDIR/node_modules/.bin/azurite-blob.
# Usage: install.sh OUTDIR. Nothing is done when OUTDIR already holds these versions.
set -euo pipefail
here=$(dirname "${BASH_SOURCE[0]}")
out=${1:?usage: install.sh OUTDIR}
if cmp -s "$here/package-lock.json" "$out/stamp"; then exit 0; fi
mkdir -p "$out"
cp "$here"/package{,-lock}.json "$out"
cd "$out"
npm ci --loglevel=error --ignore-scripts --no-audit --no-fund
cp package-lock.json stamp
