#!/usr/bin/env bash
# Boots a throwaway machine with a real systemd, which has its own processes, network and mounts. It has none of this
# machine's units or packages, and its changes to /etc, /usr and /var end with it.
#   machine.sh FILES PROGRAM   runs until its standard input ends; FILES is then /run/files, PROGRAM /run/program
#   machine.sh --check         fails, and prints what is missing, if it can't run here
set -euo pipefail
namespaces=(unshare --mount --net --ipc --uts --cgroup --pid --fork --kill-child --mount-proc)
cgroups=$(findmnt --noheadings --first-only --types cgroup2 --output TARGET || true)
own_cgroup=$cgroups$(sed -n 's/^0:://p' /proc/self/cgroup)

check() {
  lacks() { echo "$1" && exit 1; }
  [ "$(id -u)" = 0 ] || lacks root
  [ -x /usr/lib/systemd/systemd ] || lacks systemd
  command -v deb-systemd-helper >/dev/null || lacks Debian
  grep -qw overlay /proc/filesystems || lacks overlayfs
  "${namespaces[@]}" true 2>/dev/null || lacks namespaces
  [[ $cgroups && -w $own_cgroup ]] || lacks 'a writable cgroup of version 2'
}

# Opens the files first, because they may lie in a directory that a mount covers.
mount_files() {
  local top device
  exec 3<"$2"
  tar -C "$1" -c . | { mount -t tmpfs -o mode=755 run /run && mkdir /run/files && tar -C /run/files -x; }
  touch /run/program
  mount --no-canonicalize --bind -o ro /proc/self/fd/3 /run/program
  exec 3<&-
  for top in etc usr; do
    mkdir /run/$top /run/$top.work
    mount -t overlay -o lowerdir=/$top,upperdir=/run/$top,workdir=/run/$top.work $top /$top
  done
  mount -t tmpfs -o mode=755 var /var
  mount -t tmpfs tmp /tmp
  mkdir -p /var/{tmp,log,lib/dpkg/{info,updates}} /run/dev/{pts,shm}
  for device in null zero full random urandom tty; do cp -a /dev/$device /run/dev/; done
  ln -s pts/ptmx /run/dev/ptmx
  touch /run/dev/console
  mount --bind /run/dev /dev
  mount --bind -o ro /proc/sys /proc/sys
  mount -t sysfs -o ro sys /sys
  mount -t cgroup2 cgroup /sys/fs/cgroup
}

remove_what_is_installed() {
  rm -rf /{etc,usr/lib}/systemd/system{,-generators} /etc/tailwater /usr/bin/tailwater /usr/sbin/policy-rc.d
  sed -i '/^tailwater/d' /etc/{passwd,group,shadow,gshadow}
}

boot() {
  local units=/usr/lib/systemd/system target
  mkdir -p /etc/systemd/system $units/service.d
  for target in sysinit basic multi-user; do echo '[Unit]' >$units/$target.target; done
  printf '[Service]\nStandardOutput=append:/run/units.log\nRestartSec=100ms\n' >$units/service.d/test.conf
  exec setpriv --bounding-set=-sys_time,-sys_module,-sys_boot env -i container=test \
    /usr/lib/systemd/systemd --unit=multi-user.target --log-target=console
}

case $1 in
  --check) check ;;
  --inside)
    mount_files "$2" "$3"
    remove_what_is_installed
    boot
    ;;
  *)
    cgroup=$(mktemp -d "$own_cgroup/tailwater-test-XXXXXX")
    chmod 755 "$cgroup"
    (echo 0 >"$cgroup/cgroup.procs" && exec "${namespaces[@]}" "$0" --inside "$1" "$2" >&2) &
    echo $!
    cat >/dev/null
    kill -KILL $! || true
    wait $! 2>/dev/null || true
    while grep -q 'populated 1' "$cgroup/cgroup.events"; do sleep 0.05; done
    find "$cgroup" -type d -delete
    ;;
esac
