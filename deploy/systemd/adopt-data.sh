#!/bin/sh
# Runs as root before tailwater.service starts, if a unit of 0.3.0 or earlier has kept its data in /var/lib/private.
# systemd moves the data back only if its link is still there and the directory can be renamed. Otherwise it creates an
# empty one, so this moves or mounts the data in its place.
set -e
old=/var/lib/private/tailwater new=/var/lib/tailwater

# Leave the unit's own mounts.
[ "${1:-}" = --outside ] || exec nsenter --target=1 --mount "$0" --outside

if [ "$(stat -L -c %d:%i $old)" = "$(stat -L -c %d:%i $new)" ]; then
  exit 0
elif mountpoint -q $new || [ -n "$(ls -A $new)" ]; then
  [ -e $old/IDENTITY ] || exit 0
  echo "$old holds the data of a member, but $new is in use too; keep the right data in $new, and move the rest away"
  exit 1
elif ! mountpoint -q $old && [ "$(stat -c %m $old)" = "$(stat -c %m $new)" ]; then
  mv -vT $old $new
else
  mount -v --bind $old $new
fi
