#!/usr/bin/env bash
# Runs the commands of docs/operating/installing.md for three members and a fanout without bundles, and prints what they print.
# Each machine is one bash with its own network, /etc, /var/lib and home.
# The comment that begins a block says where it runs.
# Usage, in an empty directory: unshare -rnmpf --kill-child --mount-proc installing.sh PROJECT PROGRAM
set -euo pipefail
project=$1 work=$PWD
mkdir bin
ln -s "$2" bin/tailwater
export PATH=$work/bin:$PATH:/usr/sbin:/sbin
declare -A first_line=(
  [m1]='name=m1 address=10.0.0.1 unit=tailwater'
  [m2]='name=m2 address=10.0.0.2 unit=tailwater'
  [m3]='name=m3 address=10.0.0.3 unit=tailwater'
  [f1]=$(grep '^name=f1 ' "$project/docs/operating/installing.md")
)

# A user namespace has only one user, and no systemd.
sudo() { "$@"; }
useradd() { echo "${!#}:x:0:" >>/etc/group; }
systemctl() {
  case $1 in
    enable | start) start_unit "${!#}" ;;
    stop) stop_unit TERM ;;
    restart) stop_unit TERM && start_unit "$2" ;;
  esac
}
start_unit() {
  local file=/etc/systemd/system/$1.service settings command
  settings=$(sed -n 's/^EnvironmentFile=-\?//p' "$file")
  command=$(sed -n 's|^ExecStart=/usr/bin/||p' "$file")
  # shellcheck disable=SC2046,SC2086
  env $(sed -n 's/^Environment=//p' "$file") $(cat "$settings") $command 2>>log &
  unit_process=$!
  # A learner tells systemd that it has started, although it fails this one check.
  until curl -sf -o /dev/null "http://${address:?}:2381/readyz?exclude=non_learner"; do
    kill -0 "$unit_process" || { cat log && return 1; }
    sleep 0.1
  done
}
# stop_unit SIGNAL
stop_unit() {
  [[ $unit_process ]] || return 0
  kill -s "$1" "$unit_process"
  wait "$unit_process" || [[ $1 == KILL ]] || return
  unit_process=
}
export -f sudo useradd systemctl start_unit stop_unit

# boot MACHINE ADDRESS: starts a shell that runs each file whose name is written to MACHINE/todo.
boot() {
  mkdir -p "$1"/{etc,lib}
  cp -rL /etc/{passwd,group,hosts} "$1/etc/"
  cp -r /etc/{alternatives,ssl} "$1/etc/" 2>/dev/null || true
  mkfifo "$1/todo" "$1/done"
  # shellcheck disable=SC2016
  (cd "$1" && exec unshare -nm bash -ec '
    exec 3<>todo 4<>done
    trap "echo failed >&4" EXIT
    mount --bind etc /etc
    mount --bind lib /var/lib
    echo ok >&4
    while read -ru 3 block; do source "$block"; echo ok >&4; done') &
  local shell=$!
  finish "$1"
  ip link add "$1" type veth peer name eth0 netns "$shell"
  ip link set "$1" master network up
  run "ip address add $2/24 dev eth0; ip link set eth0 up; ip link set lo up" "$1"
}

finish() {
  local result
  read -r -t 100 result <>"$1/done" && [[ $result == ok ]] && return
  echo "a block failed on $1" && tail -n 5 ./*/log && exit 1
}

# run COMMANDS MACHINE…: runs them on all these machines at once.
run() {
  local machine
  for machine in "${@:2}"; do
    # shellcheck disable=SC2001
    sed "s/^name=m1 .*/${first_line[$machine]:-}/" <<<"$1" >"$machine/block"
    echo ./block >"$machine/todo"
  done
  for machine in "${@:2}"; do finish "$machine"; done
}

ip link add network type bridge
ip link set network up
boot workstation 10.0.0.9
boot m1 10.0.0.1
boot m2 10.0.0.2
boot m3 10.0.0.3
boot f1 10.0.0.4

# shellcheck disable=SC2016
while IFS= read -r -d '' block; do
  case $block in
    '# On your workstation'*) run "$block" workstation ;;
    '# On each member'*) run "$block" m1 m2 m3 ;;
    '# On the fanout'*) run "$block" f1 ;;
    '# On each node'*)
      for node in m1 m2 m3 f1; do cp -r "workstation/$node" "$project/deploy/systemd" "$node/"; done
      run "$block" m1 m2 m3 f1
      ;;
  esac
done < <(sed -n '/^```sh$/,/^```$/ { /^```sh$/d; s/^```$/\x00/; p }' "$project/docs/operating/installing.md" | sed -z 's/^\n//')

# The peer port does let a node in, so the refusal above came from the authority.
run 'curl -sS --cacert f1/peer-ca.crt --cert f1/peer.crt --key f1/peer.key https://10.0.0.1:2380/version' f1
