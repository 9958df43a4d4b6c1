#!/usr/bin/env bash
# Runs the commands of docs/operating/moving-kubeadm.md on a kubeadm control plane that was set up on real etcd, while
# clients write and watch through the API server. docs/internals/testing.md says what to install.
# Usage: run.sh [PART…]
#   back      move, undo, and return to etcd
#   forward   move, and hand Tailwater to kubeadm
#   upgrade   after forward: kubeadm upgrade
#   join      after forward: kubeadm join
# The default is all four, on one cluster.
#   TAILWATER_BIN   server binary
#   ETCD_DIR        directory with etcd and etcdutl
#   KUBERNETES_DIR  directory with kubeadm, kubelet, kubectl and the control plane's programs
#   UPGRADE_DIR     the same for the version to upgrade to (default: KUBERNETES_DIR)
#   NODES           number of control-plane nodes (default: 1)
#   KEEP=1          leave the nodes running; end each with node.sh
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
root=$(cd "$here/../.." && pwd)
source "$root/scripts/test/common.sh"
forget_settings
source "$root/tests/kubeadm/cluster.sh"
guide=$root/docs/operating/moving-kubeadm.md
TAILWATER_BIN=$(realpath -e "${TAILWATER_BIN:?}") ETCD_DIR=$(realpath -e "${ETCD_DIR:?}")
KUBERNETES_DIR=$(realpath -e "${KUBERNETES_DIR:?}") UPGRADE_DIR=$(realpath -e "${UPGRADE_DIR:-$KUBERNETES_DIR}")
NODES=${NODES:-1}

fail() {
  echo "FAILED: $*" >&2
  exit 1
}

# blocks HEADING: prints the shell blocks of a section of the guide, each ended by a NUL.
blocks() {
  awk -v heading="$1" '
    /^```/ { if (inside && wanted) printf "%c", 0; inside = $0 == "```sh"; next }
    !inside && /^#/ { sub(/^#+ ([0-9]+\. )?/, ""); wanted = $0 == heading }
    inside && wanted' "$guide"
}

# run_block N BLOCK: runs it in a new shell, which is set up as the guide says.
run_block() {
  on "$1" timeout 600 bash -euo pipefail -c "$shell_setup"$'\n'"$2" </dev/null 2>&1 | sed -u "s/^/cp$1: /"
}

# follow HEADING [PLACEHOLDER VALUE]: runs each block of a section on the nodes that its first line names.
follow() {
  local all block node job jobs
  echo "== $1 ($SECONDS s)"
  mapfile -d '' all < <(blocks "$1")
  ((${#all[@]})) || fail "the guide has no commands under '$1'"
  for block in "${all[@]}"; do
    if (($# > 1)); then block=${block//"$2"/"$3"}; fi
    case ${block%%$'\n'*} in
      '# On the first node.') run_block 1 "$block" ;;
      '# On the new node.') run_block "$NODES" "$block" ;;
      '# On one node at a time.') for node in $(seq "$NODES"); do run_block "$node" "$block"; done ;;
      '# On the other nodes, one at a time.') for node in $(seq 2 "$NODES"); do run_block "$node" "$block"; done ;;
      '# On all nodes at once.')
        jobs=()
        for node in $(seq "$NODES"); do
          run_block "$node" "$block" &
          jobs+=($!)
        done
        for job in "${jobs[@]}"; do wait "$job"; done
        ;;
      *) fail "this block doesn't say where it runs: $block" ;;
    esac
  done
}

# start_witness N NAME [--undisturbed]
declare -A witnesses
start_witness() {
  on "$1" python3 -u "$here/witness.py" "10.0.0.$1" "${@:2}" &
  witnesses[$2]=$!
  until [[ -e $2.running ]]; do kill -0 $! || fail "witness $2 didn't start"; sleep 0.2; done
}

stop_witness() {
  rm "$1.running"
  wait "${witnesses[$1]}" || fail "witness $1"
}

# undisturbed HEADING: follows a section, during which no API server or client may fail a write, end a watch or relist.
undisturbed() {
  local node name=step-$SECONDS
  for node in $(seq "$NODES"); do start_witness "$node" "$name-cp$node" --undisturbed; done
  follow "$@"
  # Longer than the interval of progress notifications, and than the API server's lease.
  sleep 16
  for node in $(seq "$NODES"); do stop_witness "$name-cp$node"; done
}

expect() { [[ $2 == "$3" ]] || fail "$1: got '$2', expected '$3'"; }
probe() { on 1 curl -s -o /dev/null -w '%{http_code}' "http://127.0.0.1:2381/$1"; }

expect_fenced_pod() {
  expect "etcd's /livez" "$(probe livez)" 200
  expect "etcd's /readyz" "$(probe readyz)" 503
  expect "etcd's /health" "$(probe 'health?exclude=NOSPACE&serializable=true')" 503
  on 1 kubectl -n kube-system wait --for=condition=Ready=false pod/etcd-cp1 --timeout=2m
}

# expect_store etcd|tailwater: every node has only kubeadm's own pods, and a voting member of that store on its ports.
expect_store() {
  local node store members pki=/etc/kubernetes/pki/etcd
  members=$(on 1 tailwater member list --endpoints=https://127.0.0.1:2379 --cacert=$pki/ca.crt --cert=$pki/peer.crt --key=$pki/peer.key)
  expect members "$(wc -l <<<"$members")" "$NODES"
  for node in $(seq "$NODES"); do
    grep "started, cp$node, https://10.0.0.$node:2380, https://10.0.0.$node:2379, false" <<<"$members" || fail "members: $members"
    store=etcd
    if [[ $(on "$node" curl -sf http://127.0.0.1:2381/metrics) == *tailwater_* ]]; then store=tailwater; fi
    expect "the store of cp$node" $store "$1"
    expect "static pods of cp$node" "$(on "$node" ls /etc/kubernetes/manifests | wc -l)" 4
    on "$node" grep -q -e '--etcd-servers=https://127.0.0.1:2379$' /etc/kubernetes/manifests/kube-apiserver.yaml
  done
}

move() {
  shell_setup='' follow Prepare
  follow 'Start the mirror'
  follow 'Point the clients at the mirror'
  follow 'Start a standby'
  # The plan still sees the API servers' last writes at etcd, and there is no terminal to confirm that.
  undisturbed Move $'at 12379 move\n' $'at 12379 move --yes\n'
  expect_fenced_pod
}

back() {
  move
  undisturbed 'Undo the move'
  follow 'Hand the standby to kubeadm'
  follow 'Remove the mirror'
  expect_store etcd
}

forward() {
  move
  undisturbed Finish
  follow 'Hand Tailwater to kubeadm'
  expect_store tailwater
}

upgrade() {
  local version
  version=$(version_in "$UPGRADE_DIR")
  ln -sf "$UPGRADE_DIR/kubeadm" bin/
  # kubeadm gives its Job only 15 s, and the controllers may still be restarting after the API server.
  on 1 kubectl taint node cp1 node-role.kubernetes.io/control-plane-
  on 1 kubectl create job ready --image=pause:local -- sleep 0
  on 1 kubectl wait --for=condition=Complete job/ready --timeout=6m
  # This cluster has no CoreDNS.
  shell_setup='' follow 'kubeadm upgrade' VERSION "$version --yes --ignore-preflight-errors=CoreDNSUnsupportedPlugins,CoreDNSMigration"
  on 1 kubectl version | grep -Fx "Server Version: $version"
  expect_store tailwater
}

join() {
  NODES=$((NODES + 1))
  boot $NODES
  shell_setup='' follow 'kubeadm join' 'kubeadm join …' "$(join_command $NODES)"
  expect_store tailwater
}

clean_up() {
  local node
  echo "set-up.log and the nodes' logs are in $WORK"
  [[ ${KEEP:-} != 1 ]] || return 0
  for node in $(seq "$NODES"); do "$here/node.sh" "$node" down; done
  rm -rf "${WORK:?}"/{bin,images,*.db}
}

(($#)) || set -- back forward upgrade join
for part; do [[ $part =~ ^(back|forward|upgrade|join)$ ]] || fail "$part is not back, forward, upgrade or join"; done
[[ $EUID == 0 && -d /sys/fs/cgroup/memory ]] || fail 'this needs root and cgroup v1'
for program in containerd runc iptables ip pgrep curl openssl python3 /usr/lib/cni/bridge; do
  PATH=/usr/sbin:/usr/bin command -v $program >/dev/null || fail "this needs $program; see docs/internals/testing.md"
done

# All nodes work in this directory, which stands in for copying files between them.
WORK=$(mktemp -d /var/tmp/tailwater-kubeadm.XXXXXX)
export WORK
trap clean_up EXIT
cd "$WORK"
mkdir bin
ln -s "$root/deploy" .
ln -s "$KUBERNETES_DIR"/{kubeadm,kubelet,kubectl} "$ETCD_DIR/etcdutl" bin/
strip -o bin/tailwater "$TAILWATER_BIN"
shell_setup=$(blocks 'Set up your shell' | tr -d '\0')

echo "== kubeadm on etcd, in $WORK"
pack_images "$(sed -n 's/^image=//p' <<<"$shell_setup")"
set_up_cluster >set-up.log 2>&1
expect_store etcd
start_witness 1 throughout
for part; do "$part"; done
stop_witness throughout
echo "passed: $* ($SECONDS s)"
