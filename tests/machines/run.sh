#!/usr/bin/env bash
# Follows the manual on Debian machines with a real systemd. See docs/internals/testing.md.
# Usage: run.sh [TEST…], with the names of classes or methods in test_manual.py
#   TAILWATER_BIN   the program to pack
#   TARGET_DIR      where the last release is built (default: target)
#   SUITES          the releases of Debian (default: bookworm trixie)
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
root=$(cd "$here/../.." && pwd)
source "$root/scripts/test/common.sh"
forget_settings

if ! missing=$("$root/tests/deploy/units/machine.sh" --check); then
  left_out "the manual on machines (they need $missing)"
  exit
fi
if ! command -v systemd-nspawn debootstrap | wc -l | grep -qx 2; then
  left_out 'the manual on machines (they need debootstrap and systemd-container)'
  exit
fi

TAILWATER_BIN=$(realpath "${TAILWATER_BIN:?set TAILWATER_BIN}")
RELEASED=$(realpath -m "${TARGET_DIR:-$root/target}/reference")
"$root/tests/upgrade/build.sh" "$RELEASED"

WORK=$(mktemp -d /var/tmp/tailwater-machines.XXXXXX)
own_cgroup=$(findmnt --noheadings --first-only --types cgroup2 --output TARGET)$(sed -n 's/^0:://p' /proc/self/cgroup)
cgroup=$(mktemp -d "$own_cgroup/tailwater-test-XXXXXX")
chmod 755 "$cgroup"
# shellcheck disable=SC2317  # The trap calls it.
clean_up() {
  echo 1 >"$cgroup/cgroup.kill"
  while grep -q 'populated 1' "$cgroup/cgroup.events"; do sleep 0.1; done
  find "$cgroup" -type d -delete
  rm -rf "$WORK"
}
trap clean_up EXIT
export TAILWATER_BIN RELEASED WORK SYSTEM PYTHONDONTWRITEBYTECODE=1

failed=0
for suite in ${SUITES:-bookworm trixie}; do
  echo "== Debian $suite"
  SYSTEM=$HOME/.cache/tailwater/machines/$suite
  if [[ ! -e $SYSTEM/bootstrapped ]]; then
    rm -rf --one-file-system "$SYSTEM"
    mkdir -p "$SYSTEM"
    debootstrap --variant=minbase --include=systemd-sysv,libnss-systemd,dbus,sudo,openssh-server,openssl,curl,iproute2,adduser \
      "$suite" "$SYSTEM" >/dev/null
    touch "$SYSTEM/bootstrapped"
  fi
  # All links, mounts and processes of the machines end with these namespaces.
  (
    mkdir "$cgroup/$suite"
    echo 0 >"$cgroup/$suite/cgroup.procs"
    exec unshare --mount --net --cgroup --pid --fork --kill-child --mount-proc python3 "$here/test_manual.py" -v "$@"
  ) || failed=1
done
exit "$failed"
