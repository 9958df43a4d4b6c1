#!/usr/bin/env bash
# Follows the manual's recovery steps, in the shells that installing.sh leaves behind. It takes the same arguments.
# shellcheck source=tests/system/manual/installing.sh
source "$(dirname "$0")/installing.sh"

# step PAGE HEADING NUMBER: prints the commands of a numbered step, with the addresses that the reader must fill in.
# Step 0 is the text before the first one.
step() {
  awk -v heading="$2" -v wanted="$3" '
    /^ *```/ { is_code = !is_code; is_shell = /```sh$/; next }
    !is_code && sub(/^#+ /, "") { is_inside = $0 == heading; number = 0 }
    !is_code && /^[0-9]+\. / { number = $1 + 0 }
    is_inside && is_shell && number == wanted { print; is_found = 1 }
    END { if (!is_found) print "echo this step has no commands; false" }' "$project/docs/operating/$1" |
    sed -E 's#=(SURVIVORS?|127.0.0.1:2379)#=https://10.0.0.1:2379#; s#FANOUT#https://10.0.0.4:2379#'
}

# expect KEY VALUE: waits until the fanout serves this value.
expect() {
  run "until [[ \$(tailwater get $1 --print-value-only) == $2 ]]; do sleep 0.2; done" workstation
}

expect_three_voters() {
  # shellcheck disable=SC2016
  run 'until [[ $(tailwater member list | grep -c " started, .*false$") == 3 ]]; do sleep 0.2; done' workstation
}

empty_data_directories() { run "$(step installing.md 'Empty a data directory' 0)" "$@"; }

undo_a_delete() {
  local section=(undo-a-delete.md "From the cluster's history") number
  # The installation has written revision 2, so these get the revisions of the page's example.
  run 'tailwater put /app/colour blue; tailwater del --prefix /app/' workstation
  for number in 1 2 3 4; do run "$(step "${section[@]}" $number)" workstation; done
  run "$(step "${section[@]}" 4 | sed 's/--dry-run//')" workstation
  expect /app/colour blue
}

take_a_snapshot() {
  local number
  for number in 1 2 3; do run "$(step backup.md 'Take a snapshot' $number)" workstation; done
}

replace_a_disk() {
  empty_data_directories m3
  run "$(step runbook.md 'Let a member replace itself' 1)" m3
  expect_three_voters
}

# Afterwards only m1 is left, and only the fanout has the last write.
lose_a_majority() {
  ip link set m1 nomaster
  run 'until tailwater put /app/colour green; do sleep 0.2; done' workstation
  expect /app/colour green
  ip link set m2 nomaster
  ip link set m3 nomaster
  run 'stop_unit KILL' m2 m3
  # If m1 still led, it would append the write once the network delivers that again.
  run 'until curl -s http://10.0.0.1:2381/metrics | grep -x "etcd_server_has_leader 0"; do sleep 0.2; done' m1
  ip link set m1 master network
}

continue_with_a_survivor() {
  local section=(runbook.md 'Loss of a majority') number
  for number in 2 3; do run "$(step "${section[@]}" $number)" workstation; done
  for number in 4 5 6; do run "$(step "${section[@]}" $number)" m1; done
  run "$(step runbook.md 'A fanout keeps lost writes' 2)" f1
  expect /app/colour blue
  run "$(step "${section[@]}" 7)" workstation
  run "$(step "${section[@]}" 7 | sed 's/--dry-run//')" workstation
  expect /app/colour green
}

# example COMMAND: prints the runbook's first example of `tailwater COMMAND`.
example() { grep -m 1 -oP "[$] \\Ktailwater $1 .*" "$project/docs/operating/runbook.md"; }

# add_a_member NAME ADDRESS
add_a_member() {
  local add promote id
  empty_data_directories "$1"
  ip link set "$1" master network

  add=$(example 'member add' | sed "s/m4/$1/; s/10.0.0.9/$2/")
  run "until $add --command-timeout=60s >added; do sleep 0.5; done" workstation
  sed -n 's/^ETCD_/TAILWATER_/p' workstation/added | tr -d '"' >>"$1/etc/tailwater/tailwater.env"
  run 'sudo systemctl start tailwater' "$1"

  read -r _ id _ <workstation/added
  promote=$(example 'member promote' | sed -E "s/[0-9a-f]{16}/$id/")
  run "until $promote --command-timeout=60s; do sleep 0.2; done" workstation
}

# restore_each_member HEADING: runs step 2 of that section on each member, with its own name and peer URL.
restore_each_member() {
  local number
  for number in 1 2 3; do
    run "$(step backup.md "$1" 2 | sed "/--name/ { s/m1/m$number/; s/0\.1:/0.$number:/ }")" "m$number"
  done
}

restore_the_snapshot() {
  local number
  empty_data_directories m1 m2 m3
  for number in 1 2 3; do cp workstation/backup.db "m$number/"; done
  restore_each_member 'Restore a snapshot'
  run 'sudo systemctl start tailwater' m1 m2 m3
  expect /app/colour blue
  expect_three_voters
}

# etcdutl leaves the snapshot's database in the folder `member`.
convert_the_folder_of_etcdutl() {
  local number
  run 'tailwater put /app/colour red' workstation
  for number in 1 2 3; do install -D workstation/backup.db "m$number/lib/tailwater/member/snap/db"; done
  empty_data_directories m1 m2 m3
  restore_each_member 'A restore with etcdutl'
  run 'sudo systemctl start tailwater' m1 m2 m3
  expect /app/colour blue
  expect_three_voters
}

undo_a_delete
take_a_snapshot
replace_a_disk
lose_a_majority
continue_with_a_survivor
add_a_member m2 10.0.0.2
add_a_member m3 10.0.0.3
expect_three_voters
restore_the_snapshot
convert_the_folder_of_etcdutl
