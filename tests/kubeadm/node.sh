#!/usr/bin/env bash
# A machine for kubeadm: containerd in new network, mount, PID and cgroup namespaces. Node N is cpN at 10.0.0.N.
# Its only link leads to node 1. Its /etc, /var/lib and /var/log are in $WORK/cpN, and its programs in $WORK/bin.
#   node.sh N up                    start it
#   node.sh N run COMMAND...        run a command inside
#   node.sh N start NAME COMMAND... start a daemon inside, which logs to /var/log/NAME.log
#   node.sh N down                  end its processes, and delete all its files but the logs
set -euo pipefail
self=$(realpath "${BASH_SOURCE[0]}")
number=$1
state=${WORK:?}/cp$number
address=10.0.0.$number pods=10.244.$number.0/24
group=kubeadm-$(cksum <<<"$state" | cut -d' ' -f1)
path=$WORK/bin:/usr/sbin:/usr/bin:/sbin:/bin

fail() {
  echo "node.sh: $*" >&2
  exit 1
}

# wait_for WHAT COMMAND...
wait_for() {
  local what=$1 end=$((SECONDS + 300))
  shift
  until "$@" >/dev/null 2>&1; do
    ((SECONDS < end)) || fail "gave up waiting for $what; see $state/log"
    sleep 0.5
  done
}

# The ID of the node's first process, if that still runs.
first_process() {
  local pid
  pid=$(cat "$state/pid" 2>/dev/null) && grep -qs "/$group\$" "/proc/$pid/cgroup" && echo "$pid"
}

run() {
  local pid
  pid=$(first_process) || fail "no node runs in $state"
  # No proxy settings and no ETCD_* variables get in.
  nsenter --target "$pid" --mount --net --pid --uts --ipc --cgroup --wdns="$PWD" \
    env -i PATH="$path" HOME="$state/home" TERM="${TERM:-dumb}" KUBECONFIG=/etc/kubernetes/admin.conf "$@"
}

# One new cgroup in each hierarchy, below the caller's, so that the caller's limits still hold.
make_cgroups() {
  local controller own folder
  while IFS=: read -r _ controller own; do
    controller=${controller#name=}
    folder=/sys/fs/cgroup/${controller:-unified}${own%/}/$group
    mkdir "$folder"
    echo "$folder" >>"$state/cgroups"
    case $controller in
      cpuset) cat "$folder/../cpuset.cpus" >"$folder/cpuset.cpus" && cat "$folder/../cpuset.mems" >"$folder/cpuset.mems" ;;
      cpu | cpu,cpuacct) echo 2048 >"$folder/cpu.shares" ;;
    esac
  done </proc/self/cgroup
}

join_cgroups() {
  local folder
  while read -r folder; do echo $BASHPID >"$folder/cgroup.procs"; done <"$state/cgroups"
}

# start NAME COMMAND...: a daemon inside, in the node's cgroups.
start() {
  local name=$1
  shift
  (join_cgroups && run setsid --fork "$@") </dev/null >>"$state/log/$name.log" 2>&1
}

up() {
  mkdir -p "$state"/{log,home,lib,etc,etc-work}
  make_cgroups
  (
    join_cgroups
    exec setsid unshare --mount --net --pid --uts --ipc --cgroup --fork --kill-child \
      env -i PATH="$path" WORK="$WORK" bash "$self" "$number" init
  ) </dev/null >"$state/log/init.log" 2>&1 &
  wait_for 'the namespaces' test -e "$state/ready"
  connect
  start containerd containerd --config /etc/containerd/config.toml
  wait_for containerd run ctr version
}

# Node 1's eth0 is a bridge, with a port for each other node.
connect() {
  if ((number == 1)); then
    run ip link add eth0 address 02:00:00:00:00:01 type bridge
  else
    nsenter --target "$(<"$WORK/cp1/pid")" --net env PATH="$path" \
      ip link add "cp$number" up master eth0 type veth peer name eth0 netns "$(first_process)"
  fi
  run ip address add "$address/24" dev eth0
  run ip link set lo up
  run ip link set eth0 up
  # kubeadm requires a default route.
  run ip route add default dev eth0
}

down() {
  local pid folder
  [ -e "$state/cgroups" ] || return 0
  # With the first process of a PID namespace all others end, and their mounts and links go.
  if pid=$(first_process); then
    kill -KILL "$pid"
    wait_for 'the processes to end' test ! -e "/proc/$pid/ns/mnt"
  fi
  while read -r folder; do
    [ ! -d "$folder" ] || wait_for "$folder to empty" find "$folder" -depth -type d -delete
  done <"$state/cgroups"
  rm -rf --one-file-system "${state:?}"/{home,lib,etc,etc-work,cgroups}
}

private_mounts() {
  local setting folder controller
  mount -t proc proc /proc
  mount -t tmpfs -o mode=755 tmpfs /run
  mount --bind "$state/lib" /var/lib
  mount --bind "$state/log" /var/log
  mount -t overlay -o "lowerdir=/etc,upperdir=$state/etc,workdir=$state/etc-work" overlay /etc

  # Of the kernel's settings only those of this network can be written. The kubelet insists on six others: it gets copies.
  mount --bind /proc/sys /proc/sys
  mount --bind /proc/sys/net /proc/sys/net
  mount -o remount,bind,ro /proc/sys
  for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    mkdir -p "$(dirname "/run/settings/${setting%=*}")"
    echo "${setting#*=}" >"/run/settings/${setting%=*}"
    mount --bind "/run/settings/${setting%=*}" "/proc/sys/${setting%=*}"
  done

  # The roots of these cgroup mounts are the node's own cgroups.
  umount --recursive --lazy /sys
  mount -t sysfs -o ro sysfs /sys
  mount -t tmpfs -o mode=755 tmpfs /sys/fs/cgroup
  while IFS=: read -r _ controller _; do
    folder=/sys/fs/cgroup/${controller#name=}
    case $controller in
      '') mkdir "${folder}unified" && mount -t cgroup2 cgroup2 "${folder}unified" ;;
      name=*) mkdir "$folder" && mount -t cgroup -o "none,$controller" cgroup "$folder" ;;
      *) mkdir "$folder" && mount -t cgroup -o "$controller" cgroup "$folder" ;;
    esac
  done </proc/self/cgroup
  mount --make-rshared /
}

configure_node() {
  hostname "cp$number"
  rm -f /etc/hosts /etc/resolv.conf /etc/machine-id
  printf '127.0.0.1 localhost\n%s cp%s\n' "$address" "$number" >/etc/hosts
  echo 'nameserver 127.0.0.1' >/etc/resolv.conf
  tr -d - </proc/sys/kernel/random/uuid >/etc/machine-id
  mkdir -p /etc/containerd /etc/cni/net.d /etc/kubernetes
  cat >/etc/containerd/config.toml <<END
version = 2
[plugins."io.containerd.internal.v1.opt"]
path = "/var/lib/containerd/opt"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "docker.io/library/pause:local"
restrict_oom_score_adj = true
disable_apparmor = true
disable_hugetlb_controller = true
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "/usr/lib/cni"
END
  cat >/etc/cni/net.d/10-pods.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "cni0", "isDefaultGateway": true,
  "hairpinMode": true, "ipam": {"type": "host-local", "subnet": "$pods"}}]}
END
}

init() {
  local outer
  read -r outer _ </proc/self/stat
  echo "$outer" >"$state/pid"
  private_mounts
  configure_node
  touch "$state/ready"
  # As the first process, bash collects the orphans.
  while :; do sleep 3600 & wait; done
}

case $2 in
  up) up ;;
  run) run "${@:3}" ;;
  start) start "${@:3}" ;;
  down) down ;;
  init) [ $$ = 1 ] && init ;;
  *) fail "$2 is not up, run, start or down" ;;
esac
