#!/usr/bin/env bash
# `/ui` in a headless Chromium, on three members and four fanouts under load: is it there within a second, does it show them all,
# and the next leader when one is killed? Then the key browser, `/ui/keys`: its text by itself, and on one member. Leaves pictures in TARGET_DIR/ui.
#   tests/ui/run.sh             all tests
#   tests/ui/run.sh NAME…       only these: values, page, health, keys, usage, certificates, sites
#   tests/ui/run.sh picture     draws TARGET_DIR/ui/ui.png anew, which docs/ui.png is a copy of
#   tests/ui/run.sh manual      the site that `make docs` has built in TARGET_DIR/manual, or the one in MANUAL; needs no server
#   TAILWATER_BIN   server binary to start
#   CHROMIUM        the browser (default: chromium or google-chrome from PATH)
#   TARGET_DIR      where the pictures go (default: target)
#   FANOUTS         how many fanouts `health` starts (default: 24)
#   LOAD_MAX_MS     what the page may take (default: 1000), for a machine that is busy with other work
# Where a tool is missing, a line "LEFT OUT: …" says so; with TEST_NO_SKIPS=1 that is a failure.
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
root=$(cd "$here/../.." && pwd)
source "$root/scripts/test/common.sh"
forget_settings
pictures=${TARGET_DIR:-$root/target}/ui
mkdir -p "$pictures"

node --version >/dev/null 2>&1 || { left_out 'the page /ui in a browser (Node is not installed)'; exit; }
for name in "${CHROMIUM:-}" chromium chromium-browser google-chrome; do
    if [[ -n $name ]] && chromium=$(command -v "$name"); then break; fi
done
[[ -n ${chromium:-} ]] || { left_out 'the page /ui in a browser (Chromium is not installed; set CHROMIUM, or install the package chromium)'; exit; }

[[ $* == manual ]] || TAILWATER_BIN=$(realpath "${TAILWATER_BIN:?set TAILWATER_BIN}")
MANUAL=$(realpath -m "${MANUAL:-$pictures/../manual}")
PICTURES=$(realpath "$pictures")
export TAILWATER_BIN MANUAL PICTURES CHROMIUM=$chromium
(($#)) || set -- values page health keys usage certificates sites
for name; do node "$here/$name.js"; done
