#!/usr/bin/env bash
# Runs the client suites (Go, etcdctl, Python, Node), each against a fresh server, and Prometheus on what members expose.
#   TAILWATER_BIN        server binary to start, or
#   TAILWATER_ENDPOINTS  address of a running server with an empty store (then all suites share it)
#   ETCDCTL              etcdctl 3.6 (default: from PATH)
#   REFERENCE=1 ETCD=…   start a real etcd instead, to check the suites themselves
#   MIRROR               an etcd; each server is then a fanout of three members that mirror it, and auth is left out
#   CELLS=1              each server is the home of three cells (tests/fixtures/cells/layout.txt). The suites that expect etcd's
#                        numbers go through tailwater-renumber, which must lie beside TAILWATER_BIN
#   GATEWAY=1            a fanout and a gateway stand in front of each server
#   TARGET_DIR           where the virtual environment and node_modules go (default: target)
# A suite whose tool is missing is named by a line "LEFT OUT: …"; with TEST_NO_SKIPS=1 that is a failure.
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
root=$(cd "$here/../.." && pwd)
source "$root/scripts/test/common.sh"
forget_settings
build=${TARGET_DIR:-$root/target}/clients
mkdir -p "$build"
build=$(cd "$build" && pwd)
work=$(mktemp -d)
servers=()
ports=
summary=()
failed=0
progress_interval=1s

stop_server() {
    local server
    for server in "${servers[@]}"; do
        kill "$server" 2>/dev/null || true
        wait "$server" 2>/dev/null || true
    done
    servers=()
}
trap 'stop_server; rm -rf "$work"' EXIT

# next_url: sets url to an unused port below those that the kernel hands out by itself.
next_url() {
    local port
    while port=$((20000 + RANDOM % 12000)) && { [[ $ports == *$port* ]] || (exec 3<>"/dev/tcp/127.0.0.1/$port") 2>/dev/null; }; do
        :
    done
    ports+=" $port"
    url=http://127.0.0.1:$port
}

# launch NAME COMMAND…: starts a node, and sets endpoint to its client address.
launch() {
    local name=$1
    shift
    next_url
    endpoint=${url#http://}
    "$@" --listen-client-urls "$url" --advertise-client-urls "$url" >"$build/server-$name.log" 2>&1 &
    servers+=($!)
}

# launch_member NAME MEMBER PEER_URL CLUSTER COMMAND…
launch_member() {
    local name=$1 member=$2 peer=$3 cluster=$4
    shift 4
    launch "$name" "$@" --name "$member" --data-dir "$work/$name" --initial-cluster "$cluster" \
        --listen-peer-urls "$peer" --initial-advertise-peer-urls "$peer"
}

# launch_mirror NAME: starts an etcd, three members and two fanouts. The last fanout has the log of NAME.
launch_mirror() {
    local peers=() cluster= at source
    next_url
    launch_member "$1-source" source "$url" "source=$url" "$MIRROR"
    source=http://$endpoint
    for at in 0 1 2; do
        next_url
        peers+=("$url")
        cluster+=${cluster:+,}m$at=$url
    done
    for at in 0 1 2; do
        launch_member "$1-m$at" "m$at" "${peers[at]}" "$cluster" "$TAILWATER_BIN" serve --follow-etcd "$source"
    done
    for at in "$1-fanout" "$1"; do
        launch "$at" "$TAILWATER_BIN" serve --name "$at" --roles fanout,gateway --upstream "$(IFS=,; echo "${peers[*]}")" \
            --watch-progress-notify-interval "$progress_interval"
    done
}

# launch_gateway NAME PEER_URL: with GATEWAY=1, starts a fanout and a gateway.
launch_gateway() {
    local roles
    for roles in ${GATEWAY:+fanout,gateway gateway}; do
        launch "$1-$roles" "$TAILWATER_BIN" serve --roles "$roles" --upstream "$2" --watch-progress-notify-interval "$progress_interval"
        await_server "$1-$roles" || return 1
    done
}

# launch_cells NAME: starts three cells. The last process has the log of NAME.
launch_cells() {
    local name words home peer
    while read -r name words; do
        next_url
        peer=${peer:-$url}
        launch_member "$1-$name" one "$url" "one=$url" "$TAILWATER_BIN" serve --watch-progress-notify-interval "$progress_interval"
        await_server "$1-$name" || return 1
        if [[ -z ${home:-} ]]; then
            home=http://$endpoint
            "$TAILWATER_BIN" cells init --endpoints "$home" >"$build/server-$1.log" || return 1
        else
            # shellcheck disable=SC2086 # the words are flags
            "$TAILWATER_BIN" cells add "$name" --cell "http://$endpoint" $words --endpoints "$home" >/dev/null || return 1
        fi
    done < <(echo home && cat "$here/../fixtures/cells/layout.txt")
    endpoint=${home#http://}
    launch_gateway "$1" "$peer" || return 1
    unproxied=$endpoint home=http://$endpoint
    if [[ $1 == go || $1 == *etcdctl ]]; then
        next_url
        endpoint=${url#http://}
        "$(dirname "$TAILWATER_BIN")/tailwater-renumber" "$endpoint" "$home" "$peer" >"$build/server-$1.log" 2>&1 &
        servers+=($!)
        await_server "$1"
    fi
}

# start_server NAME: sets endpoint to a fresh server's address.
start_server() {
    if [[ -n ${TAILWATER_ENDPOINTS:-} && ${REFERENCE:-} != 1 ]]; then
        endpoint=$TAILWATER_ENDPOINTS
        return
    fi
    local command peer
    if [[ ${REFERENCE:-} == 1 ]]; then
        command=("${ETCD:-etcd}")
    else
        command=("${TAILWATER_BIN:?set TAILWATER_BIN or TAILWATER_ENDPOINTS}" serve)
    fi
    if [[ ${CELLS:-} == 1 ]]; then
        launch_cells "$1"
        return
    elif [[ -n ${MIRROR:-} ]]; then
        launch_mirror "$1"
    else
        next_url
        peer=$url
        launch_member "$1" one "$url" "one=$url" "${command[@]}" --watch-progress-notify-interval "$progress_interval"
    fi
    await_server "$1" && launch_gateway "$1" "${peer:-}"
}

# await_server NAME: waits until the last process that was started is ready.
await_server() {
    for _ in $(seq 300); do
        if ! kill -0 "${servers[-1]}" 2>/dev/null; then
            break
        fi
        if grep -q 'ready to serve client requests' "$build/server-$1.log"; then
            return
        fi
        sleep 0.1
    done
    echo "the server did not start:" >&2
    tail -5 "$build/server-$1.log" >&2
    return 1
}

# suite NAME COMMAND…: runs the command against a fresh server and notes how it went.
suite() {
    local name=$1 started=$SECONDS
    shift
    echo "== $name"
    if start_server "$name" && TAILWATER_ENDPOINTS=$endpoint "$@"; then
        summary+=("passed: $name ($((SECONDS - started)) s)")
    else
        summary+=("FAILED: $name (server log: $build/server-$name.log)")
        failed=1
    fi
    stop_server
}

# The conditions of `if` switch off `set -e` inside a function, hence the && chains.
run_go() {
    local interval=
    # A server that is not ours has an interval of its own.
    if [[ ${#servers[@]} -gt 0 ]]; then
        interval=$progress_interval
    fi
    # The suite of TLS starts servers of its own.
    local binary=${TAILWATER_BIN:+$(realpath "$TAILWATER_BIN")}
    cd "$here/go" && TAILWATER_BIN=$binary ETCDCTL=$etcdctl TAILWATER_WATCH_PROGRESS_INTERVAL=$interval \
        go test -vet=off -count=1 ${MIRROR:+-skip ^TestAuth} . ./tls &&
        # The rules of HTTP/2 are for the server, not for a proxy in front of it.
        TAILWATER_ENDPOINTS=${unproxied:-$TAILWATER_ENDPOINTS} go test -vet=off -count=1 ./http2 &&
        # After the others, which turn auth on and off on the same server.
        go test -vet=off -count=1 ./informer ../../fixtures/watchers
}
# It starts members of its own, so it needs a server of ours or a real one, and the mixin of etcd's release.
run_metrics() {
    local binary=${TAILWATER_BIN:+$(realpath "$TAILWATER_BIN")}
    cd "$here/../metrics" && TAILWATER_BIN=$binary go test -vet=off -count=1 ./...
}
# run_etcdctl PROGRAM
run_etcdctl() { cd "$here/etcdctl" && ETCDCTL=$1 go test -vet=off -count=1 -timeout 10m ./...; }
run_python() {
    local python
    python=$("$here/python/install.sh" "$build") &&
        PYTHONDONTWRITEBYTECODE=1 "$python" "$here/python/smoke.py" &&
        PYTHONDONTWRITEBYTECODE=1 "$python" "$here/python/json_smoke.py"
}
run_node() {
    mkdir -p "$build/node" && cp "$here"/node/{package.json,smoke.js} "$build/node/" && cd "$build/node" || return 1
    # Written last, so that an installation that is cut short is not taken for a whole one.
    if ! cmp -s "$here/node/package-lock.json" installed.lock; then
        cp "$here/node/package-lock.json" . && npm ci --silent --no-audit --no-fund &&
            cp package-lock.json installed.lock || return 1
    fi
    node smoke.js
}

etcdctl=$(command -v "${ETCDCTL:-etcdctl}" || true)
# Subshells keep each suite's change of directory to itself.
in_subshell() { ("$@"); }

# The transcript goes first: it needs an empty store even when all suites share one server.
if ! command -v go >/dev/null; then
    left_out "etcdctl and go (Go is not installed)" || failed=1
else
    if [[ -n $etcdctl ]]; then
        suite etcdctl in_subshell run_etcdctl "$etcdctl"
    else
        left_out "etcdctl (no etcdctl; set ETCDCTL, or build one with tests/install/etcd/build.sh)" || failed=1
    fi
    # Tailwater's program by the name etcdctl. It needs an empty store too.
    if [[ -n ${TAILWATER_BIN:-} && -z ${TAILWATER_ENDPOINTS:-} ]]; then
        suite own-etcdctl in_subshell run_etcdctl "$(realpath "$TAILWATER_BIN")"
    fi
    suite go in_subshell run_go
    suite metrics in_subshell run_metrics
fi
if python3 -c 'import ensurepip, venv' 2>/dev/null; then
    suite python in_subshell run_python
else
    left_out "python (python3 with its venv module is not installed)" || failed=1
fi
if node --version >/dev/null 2>&1 && npm --version >/dev/null 2>&1; then
    suite node in_subshell run_node
else
    left_out "node (Node or npm is not installed)" || failed=1
fi

printf '\n'
printf '%s\n' "${summary[@]}"
exit "$failed"
