#!/usr/bin/env bash
# Runs the Helm chart on a real Kubernetes. docs/internals/testing.md says what it needs.
# Usage: run.sh [PART OF A TEST'S NAME…]
#   TAILWATER_BIN    server binary
#   TARGET_DIR       where the last release is built (default: target)
#   FAMILIES         addresses of pods and Services: IPv4 (default), IPv6, or both in order, as IPv6,IPv4
#   VALUES           more values for each install and upgrade of this tree's chart, as NAME=VALUE with spaces between them
#   TEST_KUBECONFIG  a cluster to use instead of starting a node
#   TEST_LOAD_IMAGE  with it: a command that loads the image archive in its last argument, such as `kind load image-archive`
#   KEEP=1           leave the node running; end it with tests/kubeadm/node.sh
set -euo pipefail
# The tests destroy volumes, so they must never find a cluster by accident.
unset KUBECONFIG "${!HELM_@}"
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
source "$root/scripts/test/common.sh"
forget_settings
source "$root/scripts/test/packaged.sh"
source "$root/tests/kubeadm/images.sh"
source "$root/tests/chart/cluster.sh"
TAILWATER_BIN=$(realpath -e "${TAILWATER_BIN:?}")
reference=$(realpath -m "${TARGET_DIR:-$root/target}/reference")
read -r _ release < <(tail -n 1 "$root/tests/upgrade/releases.txt")

pack_all() {
  local applet
  strip -o bin/tailwater "$TAILWATER_BIN"
  pack_tailwater tailwater:test bin/tailwater
  strip -o bin/released "$reference/release-${release::7}"
  pack_tailwater tailwater:released bin/released
  pack_program pause:local /bin/sleep inf
  install -D -t root/usr/bin "$kubernetes/kube-apiserver" "$others/minio"
  install -d -m 1777 root/tmp
  go_compile -C "$root/tests" build -o "$WORK/root/usr/bin/" ./chart/witness ./chart/metrics
  for applet in sh sleep cat ls mkdir tar touch; do ln -s busybox "root/usr/bin/$applet"; done
  pack_program tailwater-tools:test "$(command -v busybox)"
}

load_elsewhere() { cat >image.tar && $TEST_LOAD_IMAGE "$WORK/image.tar"; }

clean_up() {
  echo "the node's logs are in $WORK"
  [[ ${KEEP:-} != 1 ]] || return 0
  node down
  rm -rf "${WORK:?}"/{bin,image*,released}
}

if [[ -n ${TEST_KUBECONFIG:-} ]]; then
  TEST_KUBECONFIG=$(realpath -e "$TEST_KUBECONFIG")
  : "${TEST_LOAD_IMAGE:?name a command that loads an image archive into that cluster}"
  install_packages busybox-static
elif [[ $EUID == 0 && -d /sys/fs/cgroup/memory ]]; then
  install_packages busybox-static containerd runc containernetworking-plugins iptables conntrack iproute2
else
  left_out 'the chart on Kubernetes (it takes root and cgroup v1, or TEST_KUBECONFIG)'
  exit
fi
kubernetes=$(packaged_kubernetes)
others=$(packaged chart kubernetes-helm=4 minio-server)
helm3=$(packaged helm3 kubernetes-helm=3)
"$root/tests/upgrade/build.sh" "$reference"

WORK=$(mktemp -d /var/tmp/tailwater-chart.XXXXXX)
export WORK
trap clean_up EXIT
cd "$WORK"
mkdir bin images released
ln -s "$kubernetes"/{kube*,coredns} "$others/helm" bin/
ln -s "$helm3/helm" bin/helm3
git -C "$root" archive "$release" deploy/helm | tar -xC released
pack_all
tests=(RELEASED="$WORK/released" VALUES="${VALUES:-}" python3 -Bu -m unittest discover -v -s "$root/tests/chart" "${@/#/-k}")
if [[ -n ${TEST_KUBECONFIG:-} ]]; then
  load_images load_elsewhere
  env PATH="$WORK/bin:$PATH" "${tests[@]}"
else
  start_cluster >set-up.log
  node run env TEST_KUBECONFIG="$admin" "${tests[@]}"
fi
