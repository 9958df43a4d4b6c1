#!/usr/bin/env bash
# Runs a real control plane on several stores at once, and prints the report. README.md says what to install.
# Usage: run.sh [FLAG…], with the flags of run.py
#   TAILWATER_BIN   server binary
#   ETCD_BIN        the etcd to compare with
#   KUBERNETES_DIR  directory with the control plane's programs
#   SHAPES          the stores (default: etcd single tiers)
#   RECORD          instead, run only on etcd, and record its history in this new file
#   TARGET_DIR      where the Python packages and the results go (default: target)
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
: "${TAILWATER_BIN:?}" "${ETCD_BIN:?}" "${KUBERNETES_DIR:?name the directory with kube-apiserver; see $here/README.md}"
work=${TARGET_DIR:-$here/../../../target}/control-plane
python=$work/venv/bin/python
export PYTHONDONTWRITEBYTECODE=1

if ! cmp -s "$here/requirements.txt" "$work/venv/requirements.txt"; then
  python3 -m venv --clear "$work/venv"
  "$python" -m pip -q --disable-pip-version-check install -r "$here/requirements.txt"
  cp "$here/requirements.txt" "$work/venv/"
fi
out=$(mktemp -d "$work/$(date +%F-%H%M)-XXX")
echo "The logs and results are in $out."

if [[ -n ${RECORD:-} ]]; then
  "$python" "$here/run.py" etcd "$ETCD_BIN" "$out/etcd" --kubernetes="$KUBERNETES_DIR" \
    --record="$RECORD" --recorder="$TAILWATER_BIN" "$@"
  echo "Recorded $RECORD."
  exit
fi

runs=() folders=() failed=0
# Background jobs ignore Ctrl-C.
trap 'kill "${runs[@]}" 2>/dev/null || true; wait; exit 1' INT TERM
for shape in ${SHAPES:-etcd single tiers}; do
  program=$TAILWATER_BIN
  if [[ $shape == etcd* ]]; then program=$ETCD_BIN; fi
  "$python" "$here/run.py" "$shape" "$program" "$out/$shape" --kubernetes="$KUBERNETES_DIR" "$@" &
  runs+=($!) folders+=("$out/$shape")
done
for run in "${runs[@]}"; do
  wait "$run" || failed=1
done
"$python" "$here/report.py" "${folders[@]}"
exit "$failed"
