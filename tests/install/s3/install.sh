#!/usr/bin/env bash
# Installs moto, the S3-compatible server that the tests of the archive use, as OUTDIR/bin/moto_server.
# Usage: install.sh OUTDIR. Nothing is done when OUTDIR already holds these versions for this Python.
set -euo pipefail

if [[ $# -ne 1 ]]; then
    echo "usage: $0 OUTDIR" >&2
    exit 2
fi
requirements=$(dirname "${BASH_SOURCE[0]}")/requirements.txt
stamp=$({ cat "$requirements"; python3 --version; } | cksum)
if [[ -f $1/stamp && $(<"$1/stamp") == "$stamp" ]]; then
    exit 0
fi
python3 -m venv --clear "$1"
"$1/bin/pip" -q --disable-pip-version-check install -r "$requirements"
echo "$stamp" >"$1/stamp"
